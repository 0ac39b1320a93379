//! ReplicatedClaim: warns about an invalid setting for the replica of a claim. Kubernetes has no
//! such plugin.

use api_typed::replication::{FAILOVER, REPLICATE, Settings};

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.writes(kinds::PERSISTENT_VOLUME_CLAIM),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, claim: &Value) -> PlanResult<()> {
    let annotations = &claim["metadata"]["annotations"];
    if let Err(error) = Settings::parse(
        annotations[REPLICATE].as_str(),
        annotations[FAILOVER].as_str(),
    ) {
        admission.warnings.push(format!(
            "annotations {REPLICATE} and {FAILOVER} are ignored: {error}"
        ));
    }
    Ok(())
}
