//! Gateways as peers. The first pod runs on this node, and the second one on the other node.

use super::*;

const OTHER_NODE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
const OTHER_GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 244, 9, 0));

fn input(rules: Value) -> PolicyInput {
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules});
    let pods = vec![("x", json!({}), json!([])); 2];
    let node = |cidr: &str, address| GatewayNode {
        pod_cidr: cidr.parse().unwrap(),
        address: Some(address),
    };
    let gateways = Gateways {
        local: Some(node(
            "10.244.8.0/24",
            IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        )),
        remote: vec![node("10.244.9.0/24", OTHER_NODE)],
        endpoints: [(address(0), 80).into(), (address(1), 80).into()].into(),
    };
    PolicyInput {
        gateways,
        ..Cluster::new(vec![json!({}); 3], pods, vec![("x", spec)]).input()
    }
}

#[test]
fn gateways_of_all_nodes_get_the_same_result() {
    let labels = json!({"matchLabels": {GATEWAY_LABEL.0: GATEWAY_LABEL.1}});
    let block = |cidr: &str| json!({"ipBlock": {"cidr": cidr}});
    // Whether the gateways are allowed, need their identity, and whether the rest of their nodes is
    // allowed.
    for (peer, expected) in [
        (json!({"namespaceSelector": {}}), (true, true, false)),
        (
            json!({"namespaceSelector": {}, "podSelector": labels}),
            (true, true, false),
        ),
        (block("10.244.0.0/16"), (true, true, false)),
        (block("192.0.2.0/24"), (true, true, true)),
        (
            json!({"ipBlock": {"cidr": "10.244.8.0/23", "except": ["10.244.8.0/32", "10.244.9.0/32"]}}),
            (true, true, false),
        ),
        (block("0.0.0.0/0"), (true, false, true)),
        (block("198.51.100.0/24"), (false, false, false)),
        (json!({"podSelector": {}}), (false, false, false)),
        (
            json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"a": "b"}}}),
            (false, false, false),
        ),
    ] {
        let input = input(json!([{"from": [peer]}]));
        let ruleset = compile(&input);
        let is_allowed = reaches_first_pod(&input, OTHER_GATEWAY);
        let is_translated = ruleset
            .gateway_source
            .as_ref()
            .is_some_and(|source| source.destinations == [address(1)].into());
        assert_eq!(
            (
                is_allowed,
                is_translated,
                reaches_first_pod(&input, OTHER_NODE)
            ),
            expected,
            "{peer}"
        );
        assert_eq!(
            policies_blocking_gateway(&ruleset, &input).is_empty(),
            is_allowed,
            "{peer}"
        );
        assert_eq!(departed_peers(&ruleset, &input), BTreeSet::new());
    }
}

#[test]
fn policy_is_reported_only_if_it_blocks_an_endpoint() {
    let allowing = |port| input(json!([{"ports": [{"protocol": "TCP", "port": port}]}]));
    let blocking = |input: &PolicyInput| policies_blocking_gateway(&compile(input), input);
    assert_eq!(blocking(&allowing(80)), BTreeSet::new());
    assert_eq!(
        blocking(&allowing(81)),
        [(ObjectKey::new("x", "n0"), 80)].into()
    );
    let mut unused = allowing(81);
    unused.gateways.endpoints.clear();
    assert_eq!(blocking(&unused), BTreeSet::new());
}
