//! TaintNodesByCondition: taints a new node as not ready, so that it gets no pods before it reports
//! ready.

use api::component::taints::NOT_READY;

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::NODE),
    mutate,
    ..Plugin::NO_OP
};

fn mutate(_: &mut Admission<'_>, node: &mut Value) -> PlanResult<()> {
    let is_tainted = items(&node["spec"]["taints"])
        .iter()
        .any(|taint| taint["key"] == NOT_READY && taint["effect"] == "NoSchedule");
    if !is_tainted {
        let taint = json!({"key": NOT_READY, "effect": "NoSchedule"});
        object::append(object::object_field_mut(node, "spec"), "taints", [taint]);
    }
    Ok(())
}
