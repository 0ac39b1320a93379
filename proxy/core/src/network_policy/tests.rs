//! Compares compiled filters with a model that evaluates the policies for each connection.

mod gateway;
mod scopes;

use std::net::Ipv4Addr;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

const DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10));
const NAMESPACES: [&str; 3] = ["x", "y", "kube-system"];
const PROTOCOLS: [(Protocol, &str); 3] = [
    (Protocol::Tcp, "TCP"),
    (Protocol::Udp, "UDP"),
    (Protocol::Sctp, "SCTP"),
];

#[derive(Clone, Copy, Debug)]
struct Connection {
    source: IpAddr,
    destination: IpAddr,
    /// `None` for a protocol without ports.
    port: Option<(Protocol, u16)>,
}

/// Objects as JSON. Pod number N has the address 10.244.0.N; those with even numbers run on this
/// node.
#[derive(Clone, Debug)]
struct Cluster {
    namespaces: Vec<Value>,
    pods: Vec<Value>,
    policies: Vec<Value>,
}

fn address(number: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 244, 0, number as u8))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn indexer<T: client_core::reflector::CacheObject + DeserializeOwned>(
    objects: &[Value],
) -> Indexer<T> {
    objects
        .iter()
        .map(|object| serde_json::from_value(object.clone()).unwrap())
        .collect()
}

impl Cluster {
    /// `pods` are namespace, labels and ports; `policies` are namespace and spec.
    fn new(
        namespace_labels: Vec<Value>,
        pods: Vec<(&str, Value, Value)>,
        policies: Vec<(&str, Value)>,
    ) -> Cluster {
        let metadata = |number: usize, namespace: &str, labels: Value| {
            let name = format!("n{number}");
            json!({"name": name, "uid": name, "namespace": namespace, "labels": labels})
        };
        let namespaces = NAMESPACES.iter().zip(namespace_labels);
        let pods = pods.into_iter().enumerate().map(|(number, (namespace, labels, ports))| {
            let node = ["here", "there"][number % 2];
            json!({"metadata": metadata(number, namespace, labels), "nodeName": node, "ip": address(number), "ports": ports})
        });
        let policies = policies.into_iter().enumerate();
        Cluster {
            namespaces: namespaces.map(|(name, labels)| json!({"metadata": {"name": name, "labels": labels}})).collect(),
            pods: pods.collect(),
            policies: policies
                .map(|(number, (namespace, spec))| json!({"metadata": metadata(number, namespace, json!({})), "spec": spec}))
                .collect(),
        }
    }

    fn input(&self) -> PolicyInput {
        let pods: Indexer<PodIdentity> = indexer(&self.pods);
        let local = pods
            .iter()
            .filter(|pod| pod.spec.node_name.as_deref() == Some("here"));
        let local = local.map(|pod| {
            (
                pod.address(IpFamily::V4).unwrap(),
                LocalPod {
                    key: pod.key(),
                    uid: pod.uid().to_owned(),
                },
            )
        });
        PolicyInput {
            policies: indexer(&self.policies),
            namespaces: indexer(&self.namespaces),
            local: local.collect(),
            pods,
            pod_cidr: "10.244.0.0/16".parse().unwrap(),
            dns: DNS,
            gateways: Gateways::default(),
        }
    }

    fn pod(&self, address: IpAddr) -> Option<&Value> {
        self.pods
            .iter()
            .find(|pod| pod["ip"] == address.to_string())
    }

    /// Returns whether this node must allow a connection in one direction.
    fn allows(&self, direction: Direction, connection: Connection) -> bool {
        let (own, peer) = ends(direction, connection);
        let Some(pod) = self
            .pod(own)
            .filter(|pod| pod["nodeName"] == "here" && own != peer)
        else {
            return true;
        };
        let (kind, peers_field) = if direction == Direction::Ingress {
            ("Ingress", "from")
        } else {
            ("Egress", "to")
        };
        let namespace = &pod["metadata"]["namespace"];
        let selects = |policy: &&Value| {
            policy["metadata"]["namespace"] == *namespace
                && list(&policy["spec"]["policyTypes"]).contains(&json!(kind))
                && selector_matches(&policy["spec"]["podSelector"], pod)
        };
        let policies: Vec<&Value> = self.policies.iter().filter(selects).collect();
        let allows = |rule: &Value, peer_pod: Option<&Value>, destination_pod: Option<&Value>| {
            let peers = list(&rule[peers_field]);
            let ports = list(&rule["ports"]);
            (peers.is_empty()
                || peers
                    .iter()
                    .any(|entry| self.peer_matches(entry, namespace, peer, peer_pod)))
                && (ports.is_empty()
                    || ports
                        .iter()
                        .any(|entry| port_matches(entry, connection, destination_pod)))
        };
        let is_query = connection.destination == DNS
            && matches!(connection.port, Some((Protocol::Udp | Protocol::Tcp, 53)));
        let core_dns = is_query.then(|| {
            json!({"metadata": {"namespace": "kube-system", "labels": {"k8s-app": "kube-dns"}}, "ports": [
                {"name": "dns", "protocol": "UDP", "port": 53}, {"name": "dns-tcp", "protocol": "TCP", "port": 53}]})
        });
        let allows_query = |rule: &Value| {
            let mut without_blocks = rule.clone();
            let selectors: Vec<_> = list(&rule["to"])
                .iter()
                .filter(|entry| entry["ipBlock"].is_null())
                .collect();
            without_blocks["to"] = json!(selectors);
            selectors.is_empty() == list(&rule["to"]).is_empty()
                && allows(&without_blocks, core_dns.as_ref(), core_dns.as_ref())
        };
        let mut rules = policies
            .iter()
            .flat_map(|policy| list(&policy["spec"][direction.name()]));
        policies.is_empty()
            || rules.any(|rule| {
                allows(rule, self.pod(peer), self.pod(connection.destination))
                    || (is_query && allows_query(rule))
            })
    }

    fn peer_matches(
        &self,
        entry: &Value,
        policy_namespace: &Value,
        address: IpAddr,
        pod: Option<&Value>,
    ) -> bool {
        if let Some(block) = entry.get("ipBlock") {
            let contains = |cidr: &Value| {
                cidr.as_str()
                    .unwrap()
                    .parse::<IpNet>()
                    .is_ok_and(|cidr| cidr.contains(&address))
            };
            return contains(&block["cidr"]) && !list(&block["except"]).iter().any(contains);
        }
        let Some(pod) = pod else { return false };
        let name = &pod["metadata"]["namespace"];
        let namespace = self
            .namespaces
            .iter()
            .find(|namespace| namespace["metadata"]["name"] == *name)
            .unwrap();
        let in_namespace = match entry.get("namespaceSelector") {
            Some(selector) => selector_matches(selector, namespace),
            None => name == policy_namespace,
        };
        in_namespace && selector_matches(&entry["podSelector"], pod)
    }
}

fn selector_matches(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    selector["matchLabels"]
        .as_object()
        .into_iter()
        .flatten()
        .all(|(key, value)| labels[key] == *value)
        && list(&selector["matchExpressions"])
            .iter()
            .all(|expression| {
                let is_listed = list(&expression["values"])
                    .contains(&labels[expression["key"].as_str().unwrap()]);
                is_listed == (expression["operator"] == "In")
            })
}

fn port_matches(entry: &Value, connection: Connection, destination: Option<&Value>) -> bool {
    let Some((protocol, port)) = connection.port else {
        return false;
    };
    PROTOCOLS.contains(&(protocol, entry["protocol"].as_str().unwrap()))
        && match &entry["port"] {
            Value::Null => true,
            Value::String(name) => destination.is_some_and(|pod| {
                list(&pod["ports"])
                    .contains(&json!({"name": name, "protocol": entry["protocol"], "port": port}))
            }),
            first => (first.as_u64()..=entry["endPort"].as_u64().or(first.as_u64()))
                .contains(&Some(port.into())),
        }
}

/// Returns the addresses of the selected pod and of its peer.
fn ends(direction: Direction, connection: Connection) -> (IpAddr, IpAddr) {
    match direction {
        Direction::Ingress => (connection.destination, connection.source),
        Direction::Egress => (connection.source, connection.destination),
    }
}

/// Evaluates a filter like the kernel.
fn passes(ruleset: &PolicyRuleset, direction: Direction, connection: Connection) -> bool {
    let (own, other) = ends(direction, connection);
    let Some(chains) = ruleset.isolated.get(&(direction, own)) else {
        return true;
    };
    let matches = |rule: &AllowRule| {
        let (_, peer) = ends(rule.direction, connection);
        let peer_matches = match &rule.peer {
            PeerMatch::Any => true,
            PeerMatch::LocalGateway => false,
            PeerMatch::Address(address) => *address == peer,
            PeerMatch::Set(name) => match &ruleset.sets[name] {
                Set::Pods(addresses) => addresses.contains(&peer),
                Set::Ranges(ranges) => ranges.iter().any(|range| range.contains(&peer)),
                Set::Ports(_) => panic!("{name} has no addresses"),
            },
        };
        let port_matches = match (&rule.port, connection.port) {
            (PortMatch::Any, _) => true,
            (_, None) => false,
            (PortMatch::Range(listed, range), Some((protocol, port))) => {
                *listed == protocol && range.contains(&port)
            }
            (PortMatch::Set(name), Some((protocol, port))) => {
                matches!(&ruleset.sets[name], Set::Ports(ports) if ports.contains(&(connection.destination, protocol, port)))
            }
        };
        peer_matches && port_matches
    };
    own == other
        || chains
            .iter()
            .flat_map(|name| &ruleset.chains[name])
            .any(matches)
}

fn any_labels() -> impl Strategy<Value = Value> {
    select(vec![json!({}), json!({"app": "a"}), json!({"app": "b"})])
}

fn any_selector() -> impl Strategy<Value = Value> {
    let expression = |operator| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": ["b"]}]});
    let labels = |key: &str, value| json!({"matchLabels": {key: value}});
    select(vec![
        json!({}),
        json!({}),
        labels("app", "a"),
        labels("k8s-app", "kube-dns"),
        expression("In"),
        expression("NotIn"),
    ])
}

fn any_protocol() -> impl Strategy<Value = &'static str> {
    select(vec!["TCP", "TCP", "UDP", "SCTP"])
}

fn any_peer() -> impl Strategy<Value = Value> {
    let cidr = || {
        let pods = (0..6usize, 29..=32)
            .prop_map(|(number, prefix)| format!("{}/{prefix}", address(number)));
        prop_oneof![
            pods,
            select(vec!["0.0.0.0/0", "10.0.0.0/8", "128.0.0.0/1"]).prop_map(str::to_owned)
        ]
    };
    prop_oneof![
        2 => any_selector().prop_map(|pods| json!({"podSelector": pods})),
        2 => any_selector().prop_map(|namespaces| json!({"namespaceSelector": namespaces})),
        2 => (any_selector(), any_selector()).prop_map(|(namespaces, pods)| json!({"namespaceSelector": namespaces, "podSelector": pods})),
        4 => (cidr(), vec(cidr(), 0..3)).prop_map(|(cidr, except)| json!({"ipBlock": {"cidr": cidr, "except": except}})),
        1 => Just(json!({"ipBlock": {"cidr": "::/0"}})),
    ]
}

fn any_rules(peers_field: &'static str) -> impl Strategy<Value = Value> {
    let ports = [
        json!({}),
        json!({"port": 53}),
        json!({"port": 80}),
        json!({"port": 80, "endPort": 81}),
    ];
    let names = ["web", "dns", "dns-tcp"].map(|name| json!({"port": name}));
    let port =
        (select([&ports[..], &names].concat()), any_protocol()).prop_map(|(mut port, protocol)| {
            port["protocol"] = protocol.into();
            port
        });
    let rule = (vec(any_peer(), 0..3), vec(port, 0..3));
    vec(
        rule.prop_map(move |(peers, ports)| json!({peers_field: peers, "ports": ports})),
        0..3,
    )
    .prop_map(Value::from)
}

fn any_cluster() -> impl Strategy<Value = Cluster> {
    let namespace = || select(vec!["x", "x", "x", "y", "kube-system"]);
    let port = (select(vec!["web", "dns"]), any_protocol(), 80..83).prop_map(
        |(name, protocol, port)| json!({"name": name, "protocol": protocol, "port": port}),
    );
    let pod = (
        namespace(),
        any_labels(),
        vec(port, 0..3).prop_map(Value::from),
    );
    let types = select(vec![
        json!(["Ingress"]),
        json!(["Egress"]),
        json!(["Ingress", "Egress"]),
    ]);
    let spec = (any_selector(), types, any_rules("from"), any_rules("to")).prop_map(
        |(selector, types, ingress, egress)| json!({"podSelector": selector, "policyTypes": types, "ingress": ingress, "egress": egress}),
    );
    (
        vec(any_labels(), 3),
        vec(pod, 4),
        vec((namespace(), spec), 1..4),
    )
        .prop_map(|(namespaces, pods, policies)| Cluster::new(namespaces, pods, policies))
}

proptest! {
    #[test]
    fn pod_that_cannot_affect_the_filter_can_be_left_out(cluster in any_cluster()) {
        let local = Some(GatewayNode { pod_cidr: "10.244.8.0/24".parse().unwrap(), address: None });
        let input = PolicyInput { gateways: Gateways { local, ..Gateways::default() }, ..cluster.input() };
        for pod in input.pods.iter().filter(|pod| !can_affect_filter(&input, pod)) {
            let mut without = input.clone();
            without.pods.remove(&pod.key());
            prop_assert_eq!(compile(&without), compile(&input), "{}", pod.name());
        }
    }

    #[test]
    fn filter_allows_exactly_what_the_policies_allow(cluster in any_cluster()) {
        let ruleset = compile(&cluster.input());
        let peers = (0..6).map(address).chain([DNS, IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V4(Ipv4Addr::BROADCAST)]);
        let ports = PROTOCOLS.iter().flat_map(|(protocol, _)| [53, 80, 81, 82].map(|port| Some((*protocol, port))));
        for (peer, port) in peers.flat_map(|peer| ports.clone().chain([None]).map(move |port| (peer, port))) {
            for own in [address(0), address(2)] {
                for (direction, source, destination) in [(Direction::Ingress, peer, own), (Direction::Egress, own, peer)] {
                    let connection = Connection { source, destination, port };
                    let expected = cluster.allows(direction, connection);
                    prop_assert_eq!(passes(&ruleset, direction, connection), expected, "{:?} {:?}", direction, connection);
                }
            }
        }
        let number = |address: &IpAddr| formats::cidr::offset(IpNet::default(), *address).unwrap();
        // The kernel rejects other ranges.
        for set in ruleset.sets.values() {
            if let Set::Ranges(ranges) = set {
                prop_assert!(ranges.iter().all(|range| !range.is_empty()));
                prop_assert!(ranges.is_sorted_by(|one, next| number(one.end()) + 1 < number(next.start())));
            }
        }
    }
}

/// Returns pods with these values of the label `app`, of which all accept connections from those
/// with `client`.
fn clients_only(apps: &[&str]) -> Cluster {
    let pods = apps
        .iter()
        .map(|app| ("x", json!({"app": app}), json!([])))
        .collect();
    let from = json!([{"podSelector": {"matchLabels": {"app": "client"}}}]);
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": from}]});
    Cluster::new(vec![json!({})], pods, vec![("x", spec)])
}

fn reaches_first_pod(input: &PolicyInput, source: IpAddr) -> bool {
    passes(
        &compile(input),
        Direction::Ingress,
        Connection {
            source,
            destination: address(0),
            port: None,
        },
    )
}

#[test]
fn node_without_selected_pods_has_no_rules() {
    let mut cluster = clients_only(&["server", "client"]);
    cluster.policies[0]["spec"]["podSelector"] = json!({"matchLabels": {"app": "client"}});
    assert_eq!(compile(&cluster.input()), PolicyRuleset::default());
}

#[test]
fn pods_of_other_nodes_matter_only_as_peers() {
    let input = clients_only(&["server", "client", "other", "other"]).input();
    let affects = Vec::from_iter(input.pods.iter().map(|pod| can_affect_filter(&input, pod)));
    assert_eq!(affects, [true, true, true, false]);
}

#[test]
fn unknown_local_pod_is_isolated() {
    let mut input = clients_only(&["server", "client"]).input();
    assert!(reaches_first_pod(&input, address(1)));
    input.local.get_mut(&address(0)).unwrap().uid = "recreated".to_owned();
    assert!(!reaches_first_pod(&input, address(1)));
}

#[test]
fn local_pod_is_a_peer_before_its_status_has_the_address() {
    let mut cluster = clients_only(&["server", "other", "client"]);
    let input = cluster.input();
    cluster.pods[2]["ip"] = Value::Null;
    assert!(reaches_first_pod(
        &PolicyInput {
            pods: indexer(&cluster.pods),
            ..input
        },
        address(2)
    ));
}

#[test]
fn status_cannot_claim_local_or_external_addresses() {
    for claimed in [address(2), IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1))] {
        let mut cluster = clients_only(&["server", "client", "other"]);
        cluster.pods[1]["ip"] = json!(claimed);
        assert!(!reaches_first_pod(&cluster.input(), claimed), "{claimed}");
    }
}

#[test]
fn peer_departs_with_its_pod_but_not_with_its_label() {
    let previous = compile(&clients_only(&["server", "client", "other", "client"]).input());
    let input = clients_only(&["server", "other"]).input();
    assert_eq!(
        departed_peers(&previous, &input),
        BTreeSet::from([address(3)])
    );
}

#[test]
fn addresses_of_other_pods_of_the_node_are_reserved() {
    let input = clients_only(&["a", "b", "c"]).input();
    assert_eq!(
        reserved_addresses(&input.pods, "here", "n0"),
        BTreeSet::from([address(2)])
    );
}

#[test]
fn oversized_policy_allows_nothing() {
    for (rules, is_allowed) in [
        (MAX_SIZE_PER_NAMESPACE, true),
        (MAX_SIZE_PER_NAMESPACE + 1, false),
    ] {
        let mut cluster = clients_only(&["server", "client"]);
        cluster.policies[0]["spec"] = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": vec![json!({}); rules]});
        assert_eq!(reaches_first_pod(&cluster.input(), address(1)), is_allowed);
        assert_eq!(compile(&cluster.input()).oversized.is_empty(), is_allowed);
    }
}

/// Returns whether the IPv6 filter lets `source` reach fd00::1, which accepts these peers. The pod
/// fd00::2 is a `client`.
fn reaches_by_ipv6(from: &Value, source: &str) -> bool {
    let mut cluster = clients_only(&["server", "client"]);
    (
        cluster.pods[0]["secondaryIP"],
        cluster.pods[1]["secondaryIP"],
    ) = (json!("fd00::1"), json!("fd00::2"));
    cluster.policies[0]["spec"]["ingress"][0]["from"] = json!([from]);
    let input = cluster.input();
    let destination = "fd00::1".parse().unwrap();
    let local = [(destination, input.local[&address(0)].clone())].into();
    let input = PolicyInput {
        local,
        pod_cidr: "fd00::/56".parse().unwrap(),
        ..input
    };
    let connection = Connection {
        source: source.parse().unwrap(),
        destination,
        port: None,
    };
    passes(&compile(&input), Direction::Ingress, connection)
}

#[test]
fn ipv6_filter_has_the_ipv6_addresses_of_peers() {
    let clients = json!({"podSelector": {"matchLabels": {"app": "client"}}});
    let block = |cidr: &str, except: &[&str]| json!({"ipBlock": {"cidr": cidr, "except": except}});
    let all = block("::/0", &["::/1", "fd00::2/128"]);
    let highest = "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff";
    for (from, source, expected) in [
        (&clients, "fd00::2", true),
        (&clients, "fd00::3", false),
        (&block("0.0.0.0/0", &[]), "fd00::2", false),
        (&all, "fd00::2", false),
        (&all, "2001:db8::1", false),
        (&all, "fd00::3", true),
        (&all, highest, true),
        (&block("::/0", &["8000::/1"]), highest, false),
    ] {
        assert_eq!(reaches_by_ipv6(from, source), expected, "{from} {source}");
    }
}
