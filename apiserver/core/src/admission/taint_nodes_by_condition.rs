//! TaintNodesByCondition: taints a new node as not ready, so that it gets no pods before it reports ready.

use api::component::taints::NOT_READY;

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::NODE),
    mutate,
    ..Plugin::NO_OP
};

fn mutate(_: &mut Admission<'_>, node: &mut Value) -> PlanResult<()> {
    let present = items(&node["spec"]["taints"])
        .iter()
        .any(|t| t["key"] == NOT_READY && t["effect"] == "NoSchedule");
    if !present {
        let taint = json!({"key": NOT_READY, "effect": "NoSchedule"});
        object::append(object::object_field_mut(node, "spec"), "taints", [taint]);
    }
    Ok(())
}
