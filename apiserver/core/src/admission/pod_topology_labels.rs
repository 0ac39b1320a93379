//! PodTopologyLabels: copies the zone and region labels of a node to the pods that are assigned to
//! it (KEP-4742).

use super::plugin::prelude::*;
use crate::json_scan;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        admission.creates(kinds::POD)
            || admission.is(AdmissionOperation::Create, kinds::POD, "binding")
    },
    mutate,
    ..Plugin::NO_OP
};

const LABELS: &[&str] = &[
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

/// Labels a pod or a Binding. The labels of a Binding are later copied to its pod.
fn mutate(admission: &mut Admission<'_>, new: &mut Value) -> PlanResult<()> {
    let name = if admission.creates(kinds::POD) {
        new["spec"]["nodeName"].as_str()
    } else if new["target"]["kind"] == kinds::NODE.names.kind {
        new["target"]["name"].as_str()
    } else {
        None
    };
    let Some(node) = name.and_then(|name| admission.stored(kinds::NODE, name)) else {
        return Ok(());
    };

    for (key, value) in json_scan::strings(&node, &["metadata", "labels"]) {
        if LABELS.contains(&&*key) {
            object::map_field_mut(object::meta_mut(new), "labels")
                .insert(key.into_owned(), value.into());
        }
    }
    Ok(())
}
