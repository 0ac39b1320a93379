//! Reads the pod CIDRs and addresses that Node objects claim. [`pod_network_core`] decides which of
//! these claims count.

pub mod probes;

use k8s_openapi::api::core::v1::Node;
use pod_network_core::peers::NodeClaim;

/// Returns the pod CIDRs and internal addresses of a node, without invalid ones.
pub fn node_claim(node: &Node) -> NodeClaim {
    let cidrs = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten()));
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    let internal = addresses.filter(|address| address.type_ == "InternalIP");

    NodeClaim {
        name: node.metadata.name.clone().unwrap_or_default(),
        created_at: node.metadata.creation_timestamp.as_ref().map(|time| time.0),
        ips: internal
            .filter_map(|address| address.address.parse().ok())
            .collect(),
        pod_cidrs: cidrs.filter_map(|cidr| cidr.parse().ok()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claim_has_the_pod_cidrs_and_internal_addresses_of_both_families() {
        let node = json!({
            "metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"podCIDR": "10.244.1.0/24", "podCIDRs": ["invalid", "fd00::/64"]},
            "status": {"addresses": [
                {"type": "ExternalIP", "address": "192.0.2.1"},
                {"type": "InternalIP", "address": "2001:db8::11"},
                {"type": "InternalIP", "address": "10.89.0.11"},
            ]},
        });
        let expected = NodeClaim {
            name: "a".to_owned(),
            created_at: Some("2026-01-01T00:00:00Z".parse().unwrap()),
            ips: vec![
                "2001:db8::11".parse().unwrap(),
                "10.89.0.11".parse().unwrap(),
            ],
            pod_cidrs: vec![
                "10.244.1.0/24".parse().unwrap(),
                "fd00::/64".parse().unwrap(),
            ],
        };
        assert_eq!(node_claim(&serde_json::from_value(node).unwrap()), expected);
    }
}
