//! TaintNodesByCondition: taints a new node as not ready, so that it gets no pods before it reports ready.

use super::plugin::prelude::*;

pub const PLUGIN: Plugin =
    Plugin { handles: |admission| admission.creates(kinds::NODE), mutate, ..Plugin::NO_OP };

const NOT_READY: &str = "node.kubernetes.io/not-ready";

fn mutate(_: &mut Admission<'_>, node: &mut Value) -> PlanResult<()> {
    let present =
        items(&node["spec"]["taints"]).iter().any(|t| t["key"] == NOT_READY && t["effect"] == "NoSchedule");
    if present {
        return Ok(());
    }
    let taints = object::object_field_mut(node, "spec").entry("taints").or_insert_with(|| json!([]));
    if let Value::Array(taints) = taints {
        taints.push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
    }
    Ok(())
}
