//! DefaultTolerationSeconds: keeps pods on a node for five minutes after it becomes not ready or unreachable.

use super::plugin::prelude::*;

pub const PLUGIN: Plugin =
    Plugin { handles: |admission| admission.writes(kinds::POD), mutate, ..Plugin::NO_OP };

const TOLERATION_SECONDS: i64 = 300;

fn mutate(_: &mut Admission<'_>, pod: &mut Value) -> PlanResult<()> {
    for key in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
        let tolerated = items(&pod["spec"]["tolerations"]).iter().any(|toleration| {
            let matches_key =
                matches!(toleration["key"].as_str(), None | Some("")) || toleration["key"] == key;
            matches_key && matches!(toleration["effect"].as_str(), None | Some("" | "NoExecute"))
        });
        if tolerated {
            continue;
        }
        let tolerations =
            object::object_field_mut(pod, "spec").entry("tolerations").or_insert_with(|| json!([]));
        if let Value::Array(tolerations) = tolerations {
            tolerations.push(json!({"key": key, "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": TOLERATION_SECONDS}));
        }
    }
    Ok(())
}
