//! Decides whether a node that was started accepts pods yet.

use k8s_openapi::api::core::v1::Node;

/// Taints of nodes that are new or were unreachable. They are removed shortly after the node
/// reports Ready.
const NOT_READY_TAINTS: [&str; 2] = [
    "node.kubernetes.io/not-ready",
    "node.kubernetes.io/unreachable",
];

/// Whether a node is Ready and accepts pods.
pub fn is_ready(node: &Node) -> bool {
    is_ready_since(node, 0)
}

/// Whether a node accepts pods and is Ready, with a heartbeat at `since` (Unix time in seconds) or
/// later.
pub fn is_ready_since(node: &Node, since: i64) -> bool {
    let mut taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    if taints.any(|taint| NOT_READY_TAINTS.contains(&taint.key.as_str())) {
        return false;
    }

    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| {
        let heartbeat = condition
            .last_heartbeat_time
            .as_ref()
            .map_or(0, |time| time.0.as_second());
        condition.type_ == "Ready" && condition.status == "True" && heartbeat >= since
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn node_with_not_ready_taint_is_not_ready() {
        let node = |taints: Value| -> Node {
            let conditions = json!([{"type": "Ready", "status": "True"}]);
            let node = json!({
                "metadata": {"name": "node-1"},
                "spec": {"taints": taints},
                "status": {"conditions": conditions},
            });
            serde_json::from_value(node).unwrap()
        };
        let taint = |key: &str| json!([{"key": key, "effect": "NoSchedule"}]);
        assert!(!is_ready(&node(taint("node.kubernetes.io/not-ready"))));
        assert!(is_ready(&node(taint("example.com/mine"))));
        assert!(is_ready(&node(json!([]))));
    }
}
