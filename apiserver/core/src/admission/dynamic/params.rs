//! Parameters of a policy: the objects that its bindings refer to.

use api::json::fields::text;
use api::selector::LabelSelector;
use serde_json::Value;

use crate::cluster_state::admission_policies::{AdmissionPolicy, PolicyBinding};
use crate::request_context::RequestContext;
use crate::{object, storage_keys};

/// Returns the parameters for which a policy is evaluated, one after the other. A null entry stands for no
/// parameters: the policy has no `paramKind`, or the binding has no `paramRef`. Errors have the wording of Kubernetes.
pub(crate) fn collect(
    call: &RequestContext<'_>,
    policy: &AdmissionPolicy,
    binding: &PolicyBinding,
) -> Result<Vec<Value>, String> {
    let kind = &policy.spec["paramKind"];
    let reference = &binding.spec["paramRef"];
    if kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let api_version = text(&kind["apiVersion"]);
    let kind = text(&kind["kind"]);
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let mut resources = call.state.of_version(group, version);
    let unknown = || {
        let api_version = api::registry::api_version(group, version);
        format!("failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'")
    };
    let resource = resources
        .find(|resource| *resource.kind == *kind && resource.is_stored())
        .ok_or_else(unknown)?;
    let mut namespace = text(&reference["namespace"]);
    if resource.namespaced() && namespace.is_empty() {
        namespace = call.namespace();
        if namespace.is_empty() {
            let why = "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
            return Err(why.into());
        }
    } else if !resource.namespaced() && !namespace.is_empty() {
        return Err(
            "paramRef.namespace must not be provided for a cluster-scoped `paramKind`".into(),
        );
    }
    let group = resource.storage_group();
    let snapshot = call.state.snapshot;
    let found: Vec<Value> = match reference["name"].as_str().filter(|name| !name.is_empty()) {
        Some(name) => Vec::from_iter(object::find(
            snapshot,
            group,
            &resource.plural,
            namespace,
            name,
        )),
        None => {
            let selector = LabelSelector::from_object(&reference["selector"])
                .map_err(|error| format!("invalid paramRef.selector: {error}"))?;
            let prefix = storage_keys::namespace_prefix(group, &resource.plural, namespace);
            let entries = snapshot.prefix(prefix.as_bytes());
            let objects = entries.filter_map(|(_, entry)| object::parse(&entry.value()));
            objects
                .filter(|object| selector.matches(&object["metadata"]["labels"]))
                .collect()
        }
    };
    if found.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
        return Err(
            "no params found for policy binding with `Deny` parameterNotFoundAction".into(),
        );
    }
    Ok(found)
}
