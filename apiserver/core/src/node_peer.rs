//! The peer view of Nodes: the fields that other nodes need, as a form of lists and watches (ADR
//! 062).
//!
//! Every node watches all Nodes. Status updates change their heartbeat times, images and
//! annotations all the time, but rarely these fields, and a watch of the view has no event for the
//! rest.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store_core::{KvChange, KvEvent};

/// Types of the conditions in the view.
const CONDITIONS: [&str; 2] = ["Ready", "PodNetworkUnreachable"];

#[derive(Default, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct Node {
    api_version: String,
    kind: String,
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    #[serde(skip_serializing_if = "Option::is_none")]
    creation_timestamp: Option<String>,
    name: String,
    resource_version: String,
    uid: String,
}

#[derive(Default, Deserialize, PartialEq, Serialize)]
struct Spec {
    #[serde(rename = "podCIDR", skip_serializing_if = "Option::is_none")]
    pod_cidr: Option<String>,
    #[serde(rename = "podCIDRs", skip_serializing_if = "Option::is_none")]
    pod_cidrs: Option<Vec<String>>,
}

#[derive(Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
struct Status {
    addresses: Vec<Address>,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
struct Address {
    address: String,
    r#type: String,
}

#[derive(Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
struct Condition {
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    status: String,
    r#type: String,
}

/// Returns the view of a stored Node, as JSON. A Node that cannot be decoded is returned whole.
pub fn encode_view(stored: &Bytes) -> Bytes {
    if let Some(view) = decode_view(stored)
        && let Ok(json) = serde_json::to_vec(&view)
    {
        return json.into();
    }
    stored.clone()
}

/// Returns whether an event of a Node changes more of its view than the resource version.
pub fn is_changed_by(event: &KvEvent) -> bool {
    let KvChange::Put {
        value,
        previous: Some(previous),
    } = &event.change
    else {
        return true;
    };
    let (Some(new_view), Some(mut old_view)) = (decode_view(value), decode_view(previous)) else {
        return true;
    };

    old_view
        .metadata
        .resource_version
        .clone_from(&new_view.metadata.resource_version);
    new_view != old_view
}

fn decode_view(stored: &[u8]) -> Option<Node> {
    // Error ignored: the API server has validated the Node.
    let mut node: Node = serde_json::from_slice(stored).ok()?;
    node.status
        .addresses
        .retain(|address| address.r#type == "InternalIP");
    node.status
        .conditions
        .retain(|condition| CONDITIONS.contains(&condition.r#type.as_str()));
    Some(node)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node() -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": "a", "uid": "u", "resourceVersion": "7", "creationTimestamp": "2026-01-01T00:00:00Z",
                "labels": {"zone": "z"}},
            "spec": {"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24"], "unschedulable": false},
            "status": {
                "addresses": [{"type": "InternalIP", "address": "10.0.0.1"}, {"type": "Hostname", "address": "a"}],
                "conditions": [
                    {"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"},
                    {"type": "PodNetworkUnreachable", "status": "False", "reason": "PeersReachable", "message": "m"},
                    {"type": "DiskPressure", "status": "False"},
                ],
                "images": [],
            },
        })
    }

    #[test]
    fn has_only_what_other_nodes_need() {
        let expected = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": "a", "uid": "u", "resourceVersion": "7", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24"]},
            "status": {
                "addresses": [{"type": "InternalIP", "address": "10.0.0.1"}],
                "conditions": [
                    {"type": "Ready", "status": "True"},
                    {"type": "PodNetworkUnreachable", "status": "False", "reason": "PeersReachable"},
                ],
            },
        });
        assert_eq!(
            serde_json::from_slice::<Value>(&encode_view(&node().to_string().into())).unwrap(),
            expected
        );
    }

    #[test]
    fn changes_only_with_its_fields() {
        for (pointer, expected) in [
            ("/metadata/resourceVersion", false),
            ("/metadata/labels/zone", false),
            ("/status/addresses/1/address", false),
            ("/status/conditions/0/lastHeartbeatTime", false),
            ("/status/conditions/1/message", false),
            ("/status/conditions/2/status", false),
            ("/spec/podCIDR", true),
            ("/spec/podCIDRs/0", true),
            ("/status/addresses/0/address", true),
            ("/status/conditions/0/status", true),
            ("/status/conditions/1/reason", true),
            // A Node without a view must not be hidden.
            ("/status", true),
        ] {
            let mut changed = node();
            *changed.pointer_mut(pointer).unwrap() = "other".into();
            let value = changed.to_string().into();
            let previous = Some(node().to_string().into());
            let event = KvEvent::for_tests(8, "/core/nodes/a", KvChange::Put { value, previous });
            assert_eq!(is_changed_by(&event), expected, "{pointer}");
        }
    }
}
