//! DefaultTolerationSeconds: keeps pods on a node for some time after it becomes not ready or
//! unreachable.

use api::component::taints::{NOT_READY, UNREACHABLE};

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.writes(kinds::POD),
    mutate,
    ..Plugin::NO_OP
};

fn mutate(admission: &mut Admission<'_>, pod: &mut Value) -> PlanResult<()> {
    let config = &admission.call.state.config;
    for (key, seconds) in [
        (NOT_READY, config.default_not_ready_toleration_seconds),
        (UNREACHABLE, config.default_unreachable_toleration_seconds),
    ] {
        let tolerated = items(&pod["spec"]["tolerations"]).iter().any(|toleration| {
            let matches_key =
                matches!(toleration["key"].as_str(), None | Some("")) || toleration["key"] == key;
            matches_key && matches!(toleration["effect"].as_str(), None | Some("" | "NoExecute"))
        });
        if !tolerated {
            let toleration = json!({
                "key": key,
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": seconds,
            });
            object::append(
                object::object_field_mut(pod, "spec"),
                "tolerations",
                [toleration],
            );
        }
    }
    Ok(())
}
