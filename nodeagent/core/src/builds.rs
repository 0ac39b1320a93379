//! Computes how much memory the builds of a node may use.

use api::component::resources::ResourceKind;
use k8s_openapi::api::core::v1::Pod;

use crate::eviction::{Observation, Signal, Thresholds};
use crate::qos;

/// Memory above the eviction threshold that builds leave free, so that a build at its limit causes
/// no node pressure.
const MARGIN_BYTES: u64 = 32 << 20;

/// Returns the bytes that the builds of a node may use in addition to what they use now.
pub fn spare_memory(memory: Observation, thresholds: &Thresholds) -> u64 {
    let threshold = thresholds.amount(Signal::MemoryAvailable, memory.capacity);
    memory
        .available
        .saturating_sub(threshold)
        .saturating_sub(MARGIN_BYTES)
}

/// Returns which limit has killed a command of a build, and what to do. `shared_limit` is the joint
/// limit of all builds of the node in bytes, or 0 if they have none.
pub fn memory_advice(pod: &Pod, node: &str, shared_limit: u64) -> String {
    let own_limit = qos::pod_total(pod, ResourceKind::Limits, "memory").unsigned_abs();
    if own_limit > 0 && (shared_limit == 0 || own_limit <= shared_limit) {
        return format!("its limit is {}Mi; raise it with --memory", own_limit >> 20);
    }

    let amount = if shared_limit > 0 {
        format!("only {}Mi", shared_limit >> 20)
    } else {
        "too little".into()
    };
    format!(
        "node {node} has {amount} free for builds; free memory there, or choose another node \
         with --node"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn builds_leave_more_than_the_eviction_threshold_free() {
        let spare = |available: u64| {
            let memory = Observation {
                capacity: 1 << 30,
                available: available << 20,
            };
            spare_memory(memory, &Thresholds::default()) >> 20
        };
        assert_eq!([400, 120, 0].map(spare), [268, 0, 0]);
    }

    #[test]
    fn advice_names_the_lower_limit() {
        for (own, shared, expected) in [
            ("64Mi", 300, "its limit is 64Mi; raise it with --memory"),
            ("64Mi", 0, "its limit is 64Mi"),
            ("1Gi", 300, "node a has only 300Mi free"),
            ("0", 300, "node a has only 300Mi free"),
            ("0", 0, "node a has too little free"),
        ] {
            let container = json!({"name": "build", "resources": {"limits": {"memory": own}}});
            let pod = serde_json::from_value(
                json!({"metadata": {}, "spec": {"containers": [container]}}),
            );
            let advice = memory_advice(&pod.unwrap(), "a", shared << 20);
            assert!(advice.starts_with(expected), "{advice}");
        }
    }
}
