//! NetworkPolicies in the kernel. The first node filters for its pods `one` and `neighbour`.

use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use api_typed::object::ObjectKey;
use hostnet::{IpFamily, netns};
use preconditions::harness::Failed;
use preconditions::timeouts::default_timeout;
use proxy::network_policy::{LocalPod, PolicyFilter, dropped_packets};
use proxy_core::network_policy::{GATEWAY_USER_ID, GatewayNode, Gateways, PolicyInput};
use serde_json::{Value, from_value, json};

use super::Test;
use super::nodes::{DNS, TestNodes, TestPod, check_saved_ruleset, fetch, pod_cidr, serve, shell};

pub const TESTS: &[Test] = &[
    ("ingress_policies_filter_packets", ingress),
    ("policies_select_the_gateways_of_all_nodes", gateways),
    ("egress_policies_filter_packets", egress),
    ("drops_are_recorded_up_to_a_limit", drops),
    ("policies_survive_restart_and_flush", restart_and_flush),
    (
        "pod_does_not_inherit_connections_with_its_address",
        reused_address,
    ),
];

/// The only policy, which selects the pod `one`. Each pod has the label `name`, and the port `web`.
struct TestPolicy<'a> {
    nodes: &'a TestNodes,
    filter: PolicyFilter,
    input: PolicyInput,
    version: u32,
}

impl TestPolicy<'_> {
    fn open(nodes: &TestNodes) -> Result<TestPolicy<'_>, Failed> {
        let identity = |pod: &TestPod| {
            let metadata = json!({"namespace": "x", "name": pod.name, "uid": pod.name, "labels": {"name": pod.name}});
            from_value(json!({"metadata": metadata, "ip": pod.ip, "ports": [{"name": "web", "port": 8080}]}))
                .unwrap()
        };
        let local = |pod: &&TestPod| {
            (
                pod.ip.into(),
                LocalPod {
                    key: ObjectKey::new("x", &*pod.name),
                    uid: pod.name.clone(),
                },
            )
        };
        let namespace = |name| from_value(json!({"metadata": {"name": name}})).unwrap();
        let input = PolicyInput {
            policies: Default::default(),
            namespaces: ["x", "kube-system"].map(namespace).into_iter().collect(),
            pods: nodes.pods().map(identity).into_iter().collect(),
            local: nodes.pods()[..2].iter().map(local).collect(),
            pod_cidr: "10.244.0.0/16".parse()?,
            dns: DNS.into(),
            gateways: Gateways::default(),
        };
        Ok(TestPolicy {
            nodes,
            filter: PolicyFilter::open(Some(nodes.netns(0)), IpFamily::V4)?,
            input,
            version: 0,
        })
    }

    /// Sets the rules for one direction: `Ingress` or `Egress`.
    fn set(&mut self, direction: &str, rules: Value) -> Result<(), Failed> {
        self.version += 1;
        let metadata = json!({"namespace": "x", "name": "p", "uid": "p", "resourceVersion": self.version.to_string()});
        let spec = json!({"podSelector": named(self.nodes.pods()[0]), "policyTypes": [direction], direction.to_lowercase(): rules});
        self.input.policies = [from_value(json!({"metadata": metadata, "spec": spec}))?]
            .into_iter()
            .collect();
        self.apply(None)
    }

    fn apply(&mut self, added: Option<Ipv4Addr>) -> Result<(), Failed> {
        self.filter
            .apply(&self.input, added.map(Into::into))
            .map_err(|error| format!("{error:?}").into())
    }
}

fn named(pod: &TestPod) -> Value {
    json!({"matchLabels": {"name": pod.name}})
}

/// A slow host cannot make either check fail.
fn timeout(is_expected: bool) -> Duration {
    if is_expected {
        default_timeout()
    } else {
        Duration::from_millis(100)
    }
}

#[track_caller]
fn check(client: &Path, address: Ipv4Addr, port: u16, is_allowed: bool) {
    let response = fetch(client, address, port, timeout(is_allowed));
    let is_dropped = response
        .as_ref()
        .is_err_and(|error| error.kind() == std::io::ErrorKind::TimedOut);
    assert!(
        if is_allowed {
            response.is_ok()
        } else {
            is_dropped
        },
        "{address}:{port}: {response:?}"
    );
}

#[track_caller]
fn check_datagram(from: &UdpSocket, to: &UdpSocket, is_allowed: bool) {
    from.send_to(b"datagram", to.local_addr().unwrap()).unwrap();
    to.set_read_timeout(Some(timeout(is_allowed))).unwrap();
    assert_eq!(to.recv(&mut [0; 16]).is_ok(), is_allowed);
}

fn udp_socket(pod: &TestPod, port: u16) -> Result<UdpSocket, Failed> {
    Ok(netns::run_in(Some(&pod.netns), || {
        UdpSocket::bind((pod.ip, port))
    })??)
}

fn ingress() -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    let [one, neighbour, remote] = nodes.pods();
    serve(Some(&one.netns), one.ip, 8081, "other port")?;
    let mut policy = TestPolicy::open(&nodes)?;

    policy.set("Ingress", json!([]))?;
    check(&neighbour.netns, one.ip, 8080, false);
    check(&remote.netns, one.service, 80, false);
    check(nodes.netns(1), one.ip, 8080, false);
    check(nodes.host_netns(), nodes.address(0), one.node_port, false);
    check(nodes.netns(0), one.ip, 8080, true);
    check(&one.netns, one.service, 80, true);
    check(&one.netns, remote.ip, 8080, true);

    policy.set(
        "Ingress",
        json!([{"from": [{"podSelector": named(remote)}], "ports": [{"port": "web"}]}]),
    )?;
    check(&remote.netns, one.service, 80, true);
    check(&remote.netns, one.ip, 8081, false);
    check(&neighbour.netns, one.ip, 8080, false);

    // Only the elements of a set change.
    for (pod, label) in [(neighbour, &remote.name), (remote, &neighbour.name)] {
        let key = ObjectKey::new("x", &*pod.name);
        let mut identity = policy.input.pods.get(&key).unwrap().clone();
        identity.metadata.labels = Some([("name".to_owned(), label.clone())].into());
        policy.input.pods.insert(key, identity.into());
    }
    policy.apply(None)?;
    check(&remote.netns, one.ip, 8080, false);
    check(&neighbour.netns, one.ip, 8080, true);

    let block = json!({"cidr": "0.0.0.0/0", "except": [format!("{}/32", neighbour.ip)]});
    let ports = json!([{"port": 8081, "endPort": 8083}, {"protocol": "UDP", "port": 8080}, {"protocol": "SCTP"}]);
    policy.set(
        "Ingress",
        json!([{"from": [{"ipBlock": block}], "ports": ports}]),
    )?;
    check(&remote.netns, one.ip, 8081, true);
    check(nodes.netns(1), one.ip, 8081, true);
    check(&remote.netns, one.ip, 8080, false);
    check(&remote.netns, one.ip, 8084, false);
    check(&neighbour.netns, one.ip, 8081, false);
    check_datagram(&udp_socket(remote, 0)?, &udp_socket(one, 8080)?, true);
    check_datagram(&udp_socket(remote, 0)?, &udp_socket(one, 8081)?, false);
    // An administrator must be able to read the rules.
    assert!(shell(nodes.netns(0), "nft list ruleset")?.contains("8081-8083"));
    check_saved_ruleset(nodes.netns(0))?;

    policy.input.policies = Default::default();
    policy.apply(None)?;
    check(&neighbour.netns, one.ip, 8080, true);
    assert!(!shell(nodes.netns(0), "nft list tables")?.contains("orlop-policy"));
    Ok(())
}

/// Connects to a pod as the gateway of a node.
#[track_caller]
fn check_gateway(node: &Path, pod: &TestPod, is_allowed: bool) {
    let result = netns::run_in(Some(node), || {
        // A socket belongs to the file system user of the thread that creates it.
        let previous = nix::unistd::setfsuid(GATEWAY_USER_ID.into());
        let result = TcpStream::connect_timeout(&(pod.ip, 8080).into(), timeout(is_allowed));
        nix::unistd::setfsuid(previous);
        result
    });
    assert_eq!(result.unwrap().is_ok(), is_allowed, "{}", node.display());
}

fn gateways() -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    let [one, _, remote] = nodes.pods();
    let node = |index| GatewayNode {
        pod_cidr: pod_cidr(index).into(),
        address: Some(nodes.address(index).into()),
    };
    let view = |own: usize| Gateways {
        local: Some(node(own)),
        remote: vec![node(1 - own)],
        ..Gateways::default()
    };
    let mut policy = TestPolicy::open(&nodes)?;
    let mut other_filter = PolicyFilter::open(Some(nodes.netns(1)), IpFamily::V4)?;
    policy.input.gateways = view(0);
    for (peer, is_allowed) in [
        (json!({"namespaceSelector": {}}), true),
        (json!({"podSelector": {}}), false),
    ] {
        policy.set("Ingress", json!([{"from": [peer]}]))?;
        let local = [(
            remote.ip.into(),
            LocalPod {
                key: ObjectKey::new("x", &*remote.name),
                uid: remote.name.clone(),
            },
        )];
        other_filter.apply(
            &PolicyInput {
                local: local.into(),
                gateways: view(1),
                ..policy.input.clone()
            },
            None,
        )?;
        check_gateway(nodes.netns(0), one, is_allowed);
        check_gateway(nodes.netns(1), one, is_allowed);
        check(nodes.netns(0), one.ip, 8080, true);
        check(nodes.netns(1), one.ip, 8080, false);
        check(nodes.host_netns(), nodes.address(1), one.node_port, false);
        check_saved_ruleset(nodes.netns(1))?;
    }
    Ok(())
}

fn egress() -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    let [one, neighbour, remote] = nodes.pods();
    let node_port = serve(Some(nodes.netns(0)), Ipv4Addr::UNSPECIFIED, 0, "node")?;
    let (api_server, api_port) = nodes.api_server();
    let mut policy = TestPolicy::open(&nodes)?;

    policy.set("Ingress", json!([]))?;
    policy.set("Egress", json!([]))?;
    check(&one.netns, neighbour.service, 80, false);
    check(&one.netns, api_server, api_port, false);
    check(&one.netns, nodes.address(0), node_port, false);
    check(&one.netns, DNS, 53, false);
    check(&remote.netns, one.ip, 8080, true);
    check(nodes.netns(0), one.ip, 8080, true);

    let dns =
        json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    let to_pod = json!({"to": [{"podSelector": named(remote)}], "ports": [{"port": "web"}]});
    let to_host = json!({"to": [{"ipBlock": {"cidr": format!("{api_server}/32")}}]});
    policy.set("Egress", json!([{"to": [dns]}, to_pod, to_host]))?;
    check(&one.netns, DNS, 53, true);
    check(&one.netns, DNS, node_port, false);
    check(&one.netns, remote.service, 80, true);
    check(&one.netns, neighbour.service, 80, false);
    check(&one.netns, api_server, api_port, true);
    Ok(())
}

fn drops() -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    let [one, neighbour, _] = nodes.pods();
    let recorded = |pod: &TestPod| -> Vec<String> {
        let drops = dropped_packets(Some(nodes.netns(0)), pod.ip.into()).unwrap();
        drops
            .iter()
            .map(|it| format!("{} {} {}:{}", it.egress, it.protocol, it.peer, it.port))
            .collect()
    };
    let wait_for = |count: usize| {
        let start = std::time::Instant::now();
        while recorded(one).len() < count && start.elapsed() < timeout(true) {
            std::thread::sleep(Duration::from_millis(10));
        }
        recorded(one)
    };
    let mut policy = TestPolicy::open(&nodes)?;
    assert!(recorded(one).is_empty());

    policy.set("Egress", json!([]))?;
    udp_socket(one, 0)?.send_to(b"datagram", (neighbour.ip, 53))?;
    assert_eq!(wait_for(1), [format!("true UDP {}:53", neighbour.ip)]);
    policy.set("Ingress", json!([]))?;
    check(&neighbour.netns, one.ip, 8080, false);
    assert_eq!(wait_for(1), [format!("false TCP {}:8080", neighbour.ip)]);
    assert!(recorded(neighbour).is_empty());

    let scanner = udp_socket(neighbour, 0)?;
    for port in 1..=100 {
        scanner.send_to(b"datagram", (one.ip, port))?;
    }
    assert_eq!(wait_for(64).len(), 64);
    // A packet that cannot be recorded is dropped too.
    check_datagram(&scanner, &udp_socket(one, 9000)?, false);
    Ok(())
}

fn restart_and_flush() -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    let [one, neighbour, remote] = nodes.pods();
    let from = |pod| json!([{"from": [{"podSelector": named(pod)}]}]);
    TestPolicy::open(&nodes)?.set("Ingress", from(remote))?;
    check(&neighbour.netns, one.ip, 8080, false);

    let mut policy = TestPolicy::open(&nodes)?;
    policy.set("Ingress", from(neighbour))?;
    check(&neighbour.netns, one.ip, 8080, true);
    check(&remote.netns, one.ip, 8080, false);

    shell(nodes.netns(0), "nft flush ruleset")?;
    if !policy.filter.check()? {
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
        let version: Vec<u32> = release
            .split(['.', '-'])
            .map_while(|part| part.parse().ok())
            .collect();
        assert!(
            version < vec![6, 9],
            "Linux {release} can protect the table"
        );
        policy.apply(None)?;
    }
    check(&neighbour.netns, one.ip, 8080, true);
    check(&remote.netns, one.ip, 8080, false);
    Ok(())
}

fn reused_address() -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    let [one, _, remote] = nodes.pods();
    let local = udp_socket(one, 9000)?;
    let peer = udp_socket(remote, 9000)?;
    let establish =
        |from, to| [(from, to), (to, from)].map(|(from, to)| check_datagram(from, to, true));
    let mut policy = TestPolicy::open(&nodes)?;

    establish(&local, &peer);
    policy.set("Egress", json!([]))?;
    policy.apply(Some(one.ip))?;
    check_datagram(&local, &peer, false);

    policy.set(
        "Ingress",
        json!([{"from": [{"podSelector": named(remote)}]}]),
    )?;
    establish(&peer, &local);
    policy
        .input
        .pods
        .remove(&ObjectKey::new("x", &*remote.name));
    policy.apply(None)?;
    check_datagram(&peer, &local, false);
    Ok(())
}
