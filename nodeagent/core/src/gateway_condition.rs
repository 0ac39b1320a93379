//! Condition of a Node whose gateway does not serve all listeners of Ingresses and Gateways.

use api_typed::condition::HasConditions as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;

use crate::node_status;

/// Type of the condition.
const CONDITION: &str = "GatewayUnavailable";

/// Returns a strategic merge patch for the status of `node`, or `None` if its condition needs no
/// change. `failures` has a message for each listener that is not served. A node gets the condition
/// with its first failure.
pub fn patch(node: &Node, failures: &[String], now: Timestamp) -> Option<Value> {
    if failures.is_empty() && node.condition(CONDITION).is_none() {
        return None;
    }

    let (status, reason, message) = if failures.is_empty() {
        ("False", "Listening", "all listeners are served".to_owned())
    } else {
        ("True", "FailedListen", failures.join("; "))
    };
    let condition = node_status::new_condition(CONDITION, status, reason, &message, now);
    node_status::condition_patch(node, condition, now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn condition_lasts_as_long_as_the_failure_and_is_written_only_on_change() {
        let now = Timestamp::UNIX_EPOCH;
        let failures = ["cannot listen on 10.0.0.1:80".to_owned()];
        let mut node = Node::default();
        assert_eq!(patch(&node, &[], now), None);
        for (current, is_true) in [(&failures[..], true), (&failures[..0], false)] {
            node = serde_json::from_value(patch(&node, current, now).unwrap()).unwrap();
            assert_eq!(node.true_condition(CONDITION).is_some(), is_true);
            assert_eq!(patch(&node, current, now), None);
        }
    }
}
