//! Scopes of the identities that a node watches.

use api::selector::LabelSelector;

use super::*;
use crate::network_policy::scopes::MAX_SCOPES;

/// Returns the input of a node with a gateway.
fn input(cluster: &Cluster) -> PolicyInput {
    let local = Some(GatewayNode {
        pod_cidr: "10.244.8.0/24".parse().unwrap(),
        address: None,
    });
    PolicyInput {
        gateways: Gateways {
            local,
            ..Gateways::default()
        },
        ..cluster.input()
    }
}

/// Returns the input with the pods of this node and those in `scopes`.
fn scoped(input: &PolicyInput, scopes: &BTreeSet<IdentityScope>) -> PolicyInput {
    let is_in = |pod: &PodIdentity, scope: &IdentityScope| match scope {
        IdentityScope::All => true,
        IdentityScope::Namespace(name) => pod.namespace() == name,
        IdentityScope::Labels(labels) => LabelSelector::parse(labels)
            .unwrap()
            .matches(&pod.metadata.labels),
    };
    let pods = input.pods.iter().filter(|pod| {
        pod.spec.node_name.as_deref() == Some("here")
            || scopes.iter().any(|scope| is_in(pod, scope))
    });
    PolicyInput {
        pods: pods.cloned().collect(),
        ..input.clone()
    }
}

fn scopes(input: &PolicyInput) -> BTreeSet<IdentityScope> {
    identity_scopes(&[scoped(input, &BTreeSet::new())])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases * 8, ..ProptestConfig::default() })]

    #[test]
    fn pods_of_the_scopes_give_the_same_filter_as_all_pods(cluster in any_cluster()) {
        let input = input(&cluster);
        prop_assert_eq!(compile(&scoped(&input, &scopes(&input))), compile(&input));
    }
}

/// Checks the scopes for a policy with one rule. The only pod of the node is in `x`. There are
/// `teams` more namespaces with the label `team`.
#[track_caller]
fn check(namespace: &str, direction: &str, rule: Value, teams: usize, expected: &[IdentityScope]) {
    let spec =
        json!({"podSelector": {}, "policyTypes": [direction], direction.to_lowercase(): [rule]});
    let labels = vec![json!({}), json!({"app": "y"}), json!({})];
    let mut cluster = Cluster::new(
        labels,
        vec![("x", json!({}), json!([]))],
        vec![(namespace, spec)],
    );
    let team =
        |number| json!({"metadata": {"name": format!("team-{number}"), "labels": {"team": "yes"}}});
    cluster.namespaces.extend((0..teams).map(team));
    assert_eq!(Vec::from_iter(scopes(&input(&cluster))), expected);
}

fn namespace(name: &str) -> IdentityScope {
    IdentityScope::Namespace(name.to_owned())
}

fn with_label(key: &str, value: &str) -> Value {
    json!({"matchLabels": {key: value}})
}

#[test]
fn node_watches_the_peers_of_its_own_pods_and_the_backends_of_its_gateway() {
    let from = |peer| json!({"from": [peer]});
    check(
        "x",
        "Ingress",
        from(json!({"podSelector": {}})),
        0,
        &[namespace("x")],
    );
    check(
        "x",
        "Ingress",
        from(json!({"namespaceSelector": with_label("app", "y")})),
        0,
        &[namespace("y")],
    );
    check("x", "Ingress", json!({"ports": [{"port": "web"}]}), 0, &[]);
    check("y", "Ingress", from(json!({"podSelector": {}})), 0, &[]);
    check(
        "y",
        "Ingress",
        from(json!({"namespaceSelector": {}})),
        0,
        &[namespace("y")],
    );
}

#[test]
fn peer_in_many_namespaces_is_watched_by_its_labels() {
    let to = |namespaces| json!({"to": [{"namespaceSelector": namespaces, "podSelector": with_label("app", "a")}]});
    let labels = [IdentityScope::Labels("app=a".to_owned())];
    check("x", "Egress", to(json!({})), 0, &labels);
    check("x", "Egress", to(with_label("team", "yes")), 9, &labels);
    check(
        "x",
        "Egress",
        to(with_label("team", "yes")),
        1,
        &[namespace("team-0")],
    );
}

#[test]
fn node_watches_all_pods_if_no_narrower_scopes_will_do() {
    let values = Vec::from_iter((0..1000).map(|number| number.to_string()));
    let long = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": values}]});
    for rule in [
        json!({"to": [{"namespaceSelector": {}}]}),
        json!({"to": [{"namespaceSelector": {}, "podSelector": long}]}),
        json!({"to": [{"namespaceSelector": with_label("team", "yes")}]}),
        json!({"ports": [{"port": "web"}]}),
    ] {
        check("x", "Egress", rule, MAX_SCOPES + 1, &[IdentityScope::All]);
    }
}
