//! SharedClaims: warns about a Deployment or DaemonSet that runs several pods on one ReadWriteOnce
//! claim. The warning goes to the client that writes the workload, or creates the claim after it.
//! Kubernetes has no such plugin.

use api::component::shared_claims::warning;
use api::component::storage::is_read_write_once;
use api::kind::Kind;

use super::plugin::prelude::*;
use crate::storage_keys;

const WORKLOADS: [&Kind; 2] = [kinds::DEPLOYMENT, kinds::DAEMON_SET];

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        admission.creates(kinds::PERSISTENT_VOLUME_CLAIM)
            || WORKLOADS.iter().any(|kind| admission.writes(kind))
    },
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let call = admission.call;
    if call.is(kinds::PERSISTENT_VOLUME_CLAIM) {
        if is_for_one_node(new) {
            admission
                .warnings
                .extend(workload_warnings(call, meta(new, "name")));
        }
    } else if new["spec"] != admission.attributes.old["spec"] {
        let names = &kinds::PERSISTENT_VOLUME_CLAIM.names;
        admission.warnings.extend(warning(new, |claim| {
            let stored = object::find(
                call.state.snapshot,
                names.group,
                names.plural,
                call.namespace(),
                claim,
            );
            stored.is_some_and(|claim| is_for_one_node(&claim))
        }));
    }
    Ok(())
}

fn is_for_one_node(claim: &Value) -> bool {
    is_read_write_once(items(&claim["spec"]["accessModes"]))
}

/// Returns the warnings about the workloads that use a new claim.
fn workload_warnings(call: &RequestContext<'_>, claim: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    let reference = format!("\"claimName\":\"{claim}\"");
    for kind in WORKLOADS {
        let prefix =
            storage_keys::namespace_prefix(kind.names.group, kind.names.plural, call.namespace());
        for (_, entry) in call.state.snapshot.prefix(prefix.as_bytes()) {
            // Searching is much faster than parsing each workload.
            if memchr::memmem::find(&entry.value(), reference.as_bytes()).is_none() {
                continue;
            }
            if let Some(workload) = object::parse(&entry.value())
                && let Some(text) = warning(&workload, |name| name == claim)
            {
                let name = meta(&workload, "name");
                warnings.push(format!("{}/{name}: {text}", kind.names.plural));
            }
        }
    }
    warnings
}
