//! Tests of the load balancer controller.

use serde_json::Value;

use super::*;
use crate::fake_cluster::{FakeCluster, text};

fn cluster(pool: &[&str], requires_class: bool) -> FakeCluster {
    let pool = pool.iter().map(|range| range.parse().unwrap()).collect();
    let load_balancer = LoadBalancerOptions {
        pool,
        requires_class,
    };
    let settings = ControllerSettings {
        load_balancer,
        ..ControllerSettings::default()
    };
    let mut cluster = FakeCluster::with(&settings, 1, &[LoadBalancerController::NAME]);
    for number in [1, 2] {
        set_node(&mut cluster, number, "True");
    }
    cluster
}

fn set_node(cluster: &mut FakeCluster, number: u8, ready: &str) {
    let status = json!({
        "conditions": [{"type": "Ready", "status": ready}],
        "addresses": [{"type": "InternalIP", "address": format!("10.0.0.{number}")}],
    });
    cluster.put(
        "nodes",
        json!({"metadata": {"name": format!("n{number}")}, "status": status}),
    );
}

fn service(name: &str, ports: &[i32], mut spec: Value) -> Value {
    spec["type"] = json!("LoadBalancer");
    spec["ports"] = ports
        .iter()
        .map(|port| json!({"port": port, "protocol": "TCP"}))
        .collect();
    json!({"metadata": {"name": name}, "spec": spec})
}

fn gateway(name: &str, ports: &[i32]) -> Value {
    let mut service = service(name, ports, json!({}));
    service["metadata"]["labels"] = json!({"orlop.dev/gateway": name});
    service
}

fn add(cluster: &mut FakeCluster, service: Value) {
    cluster.put("services", service);
    cluster.settle();
}

/// Checks the addresses and ports of a Service, and that the message of its condition contains
/// `problem`.
#[track_caller]
fn check(cluster: &mut FakeCluster, name: &str, expected: &str, problem: &str) {
    cluster.settle();
    let status = &cluster.get("services", name)["status"];
    let ingress = &status["loadBalancer"]["ingress"];
    let addresses = ingress
        .as_array()
        .into_iter()
        .flatten()
        .map(|item| text(&item["ip"]));
    let ports = ingress[0]["ports"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|item| format!(":{}", item["port"]));
    assert_eq!(
        addresses.chain(ports).collect::<Vec<_>>().join(" "),
        expected
    );
    let condition = &status["conditions"][0];
    assert_eq!(
        condition["status"] == "False",
        !problem.is_empty(),
        "{condition}"
    );
    assert!(
        condition["message"]
            .as_str()
            .unwrap_or_default()
            .contains(problem),
        "{condition}"
    );
}

#[test]
fn addresses_follow_the_ready_nodes() {
    let mut cluster = cluster(&[], false);
    add(&mut cluster, service("web", &[80], json!({})));
    check(&mut cluster, "web", "10.0.0.1 10.0.0.2 :80", "");
    set_node(&mut cluster, 1, "Unknown");
    check(&mut cluster, "web", "10.0.0.2 :80", "");
    set_node(&mut cluster, 2, "Unknown");
    check(&mut cluster, "web", "10.0.0.2 :80", "");
    add(&mut cluster, service("late", &[81], json!({})));
    check(&mut cluster, "late", "", "no node");
    set_node(&mut cluster, 1, "True");
    check(&mut cluster, "late", "10.0.0.1 :81", "");
}

#[test]
fn local_policy_lists_the_nodes_with_endpoints() {
    let mut cluster = cluster(&[], false);
    add(
        &mut cluster,
        service("web", &[80], json!({"externalTrafficPolicy": "Local"})),
    );
    let endpoint = |node, ready| {
        json!({
            "addresses": ["10.244.0.2"],
            "nodeName": node,
            "conditions": {"ready": ready},
        })
    };
    let metadata = json!({"name": "web-1", "labels": {SERVICE_NAME: "web"}});
    let endpoints = [endpoint("n1", false), endpoint("n2", true)];
    cluster.put(
        "endpointslices",
        json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints}),
    );
    check(&mut cluster, "web", "10.0.0.2 :80", "");
}

#[test]
fn port_stays_with_its_service_until_it_is_released() {
    let mut cluster = cluster(&[], false);
    add(&mut cluster, service("web", &[80], json!({})));
    add(&mut cluster, service("api", &[80, 443], json!({})));
    cluster.restart();
    check(
        &mut cluster,
        "api",
        "10.0.0.1 10.0.0.2 :443",
        "port 80/TCP is used by Service default/web",
    );
    check(&mut cluster, "web", "10.0.0.1 10.0.0.2 :80", "");
    cluster.patch("services", "web", json!({"spec": {"type": "ClusterIP"}}));
    check(&mut cluster, "web", "", "");
    check(&mut cluster, "api", "10.0.0.1 10.0.0.2 :80 :443", "");
}

#[test]
fn ports_of_the_nodes_are_reserved() {
    let mut cluster = cluster(&["192.0.2.1-192.0.2.9"], false);
    for (port, problem) in [
        (22, "SSH"),
        (6443, "API server"),
        (51843, "WireGuard"),
        (10250, "kubelet"),
        (10251, "replication"),
        (30080, "node ports"),
    ] {
        add(
            &mut cluster,
            service("web", &[port], json!({"loadBalancerClass": NODES_CLASS})),
        );
        check(&mut cluster, "web", "", problem);
    }
    add(&mut cluster, gateway("door", &[22]));
    check(&mut cluster, "door", "", "SSH");
    add(&mut cluster, service("git", &[22], json!({})));
    check(&mut cluster, "git", "192.0.2.1 :22", "");
}

#[test]
fn gateways_share_ports_only_with_each_other() {
    let mut cluster = cluster(&[], false);
    add(&mut cluster, service("web", &[443], json!({})));
    add(&mut cluster, gateway("one", &[80]));
    add(&mut cluster, gateway("a", &[80, 443]));
    check(&mut cluster, "a", "10.0.0.1 10.0.0.2 :80", "default/web");
    cluster.patch("services", "a", json!({"metadata": {"labels": null}}));
    check(&mut cluster, "a", "", "default/one");
    check(&mut cluster, "one", "10.0.0.1 10.0.0.2 :80", "");
}

#[test]
fn pool_gives_no_address_twice() {
    // The first address belongs to a node.
    let mut cluster = cluster(&["10.0.0.2-10.0.0.4"], false);
    for name in ["b", "c"] {
        cluster.put("services", service(name, &[80], json!({})));
    }
    // Both are planned before either write is observed.
    for name in ["b", "c"] {
        cluster.plan::<LoadBalancerController>(&Key::new("default", name));
    }
    check(&mut cluster, "c", "10.0.0.4 :80", "");
    cluster.restart();
    add(&mut cluster, service("a", &[80], json!({})));
    check(
        &mut cluster,
        "a",
        "",
        "all addresses of the pool are in use",
    );
    check(&mut cluster, "b", "10.0.0.3 :80", "");
    cluster.delete("services", "c");
    check(&mut cluster, "a", "10.0.0.4 :80", "");
}

#[test]
fn requested_address_must_be_free_and_in_the_pool() {
    let mut cluster = cluster(&["192.0.2.0/28"], false);
    add(
        &mut cluster,
        service("web", &[80], json!({"loadBalancerIP": "192.0.2.7"})),
    );
    check(&mut cluster, "web", "192.0.2.7 :80", "");
    for (address, problem) in [
        ("192.0.2.7", "used by Service default/web"),
        ("10.96.0.1", "not in the address pool"),
    ] {
        add(
            &mut cluster,
            service("api", &[80], json!({"loadBalancerIP": address})),
        );
        check(&mut cluster, "api", "", problem);
    }
}

#[test]
fn services_of_other_controllers_are_left_alone() {
    let mut cluster = cluster(&["192.0.2.0/28"], false);
    add(
        &mut cluster,
        service(
            "classed",
            &[80],
            json!({"loadBalancerClass": "example.com/vip"}),
        ),
    );
    check(&mut cluster, "classed", "", "");
    let mut assigned = service("assigned", &[80], json!({}));
    assigned["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    add(&mut cluster, assigned);
    check(&mut cluster, "assigned", "192.0.2.1", "");
    add(&mut cluster, service("web", &[80], json!({})));
    check(&mut cluster, "web", "192.0.2.2 :80", "");
}

#[test]
fn class_can_be_required() {
    let mut cluster = cluster(&[], true);
    add(&mut cluster, service("plain", &[80], json!({})));
    check(&mut cluster, "plain", "", "");
    add(
        &mut cluster,
        service("web", &[80], json!({"loadBalancerClass": NODES_CLASS})),
    );
    check(&mut cluster, "web", "10.0.0.1 10.0.0.2 :80", "");
    add(
        &mut cluster,
        service("vip", &[80], json!({"loadBalancerClass": POOL_CLASS})),
    );
    check(&mut cluster, "vip", "", "--load-balancer-pool");
}

#[test]
fn ports_of_ingresses_are_not_assigned() {
    let mut cluster = cluster(&[], false);
    add(&mut cluster, service("earlier", &[80], json!({})));
    let class = json!({
        "metadata": {"name": "orlop"},
        "spec": {"controller": crate::network::gateway::CONTROLLER_NAME},
    });
    cluster.put("ingressclasses", class);
    cluster.put(
        "ingresses",
        json!({"metadata": {"name": "shop"}, "spec": {"ingressClassName": "orlop"}}),
    );
    add(&mut cluster, service("later", &[443], json!({})));
    check(&mut cluster, "later", "", "used by Ingresses");
    cluster.restart();
    check(&mut cluster, "earlier", "10.0.0.1 10.0.0.2 :80", "");
}

#[test]
fn public_addresses_replace_the_private_ones() {
    let mut cluster = cluster(&[], false);
    add(&mut cluster, service("web", &[80], json!({})));
    let addresses = [
        ("InternalIP", "10.0.0.1"),
        ("ExternalIP", "2001:db8::1"),
        ("ExternalIP", "203.0.113.1"),
    ];
    let addresses = addresses.map(|(kind, address)| json!({"type": kind, "address": address}));
    cluster.patch("nodes", "n1", json!({"status": {"addresses": addresses}}));
    check(&mut cluster, "web", "203.0.113.1 2001:db8::1 :80", "");
    cluster.patch(
        "services",
        "web",
        json!({"spec": {"externalTrafficPolicy": "Local"}}),
    );
    check(&mut cluster, "web", "203.0.113.1 :80", "");
}

#[test]
fn services_with_the_same_key_share_an_address_but_no_port() {
    let mut cluster = cluster(&["192.0.2.1-192.0.2.9"], false);
    let requested = json!({"loadBalancerIP": "192.0.2.5"});
    for (name, port, key, spec) in [
        ("tcp", 53, "dns", requested.clone()),
        ("api", 80, "dns", requested.clone()),
        ("any", 81, "dns", json!({})),
        ("same", 53, "dns", requested.clone()),
        ("other", 82, "web", requested),
        (
            "local",
            83,
            "dns",
            json!({"externalTrafficPolicy": "Local"}),
        ),
    ] {
        let mut service = service(name, &[port], spec);
        service["metadata"]["annotations"] = json!({"metallb.universe.tf/allow-shared-ip": key});
        cluster.advance(1);
        add(&mut cluster, service);
    }
    cluster.restart();
    check(&mut cluster, "api", "192.0.2.5 :80", "");
    check(&mut cluster, "any", "192.0.2.5 :81", "");
    check(
        &mut cluster,
        "same",
        "",
        "used by Service default/tcp on the shared address",
    );
    check(&mut cluster, "other", "", "can share it");
    check(&mut cluster, "local", "192.0.2.1 :83", "");
    assert!(
        cluster
            .events
            .iter()
            .any(|event| event.starts_with("PortConflict: Port 53/TCP"))
    );
    cluster.patch(
        "services",
        "tcp",
        json!({"metadata": {"annotations": null}}),
    );
    check(&mut cluster, "tcp", "192.0.2.5 :53", "");
    check(&mut cluster, "api", "", "used by Service default/tcp");
}

#[test]
fn each_port_has_the_time_of_its_assignment() {
    let mut cluster = cluster(&[], false);
    add(&mut cluster, service("web", &[80, 81], json!({})));
    let first = cluster.now;
    cluster.advance(60);
    cluster.patch("services", "web", service("web", &[80, 82], json!({})));
    cluster.settle();
    let web: Service = serde_json::from_value(cluster.get("services", "web").clone()).unwrap();
    let since = |port| {
        web.condition(&port_condition("TCP", port))
            .map(|condition| condition.last_transition_time.0)
    };
    assert_eq!(
        [80, 81, 82].map(since),
        [Some(first), None, Some(cluster.now)]
    );
}

#[test]
fn services_with_the_policy_local_share_an_address_only_by_a_selector() {
    for (selector, expected) in [(json!({"app": "dns"}), true), (Value::Null, false)] {
        let mut local = service(
            "dns",
            &[53],
            json!({"externalTrafficPolicy": "Local", "selector": selector}),
        );
        local["metadata"]["annotations"] = json!({"metallb.io/allow-shared-ip": "dns"});
        let local: Service = serde_json::from_value(local).unwrap();
        assert_eq!(sharing::may_share(&local, &local), expected);
    }
}

#[test]
fn overlay_address_of_a_node_is_never_published() {
    let addresses = ["10.243.0.1", "192.168.1.2"]
        .map(|address| json!({"type": "InternalIP", "address": address}));
    let node = serde_json::from_value(json!({
        "metadata": {"labels": {api_typed::load_balancer::OVERLAY_LABEL: "true"}},
        "status": {"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]},
    }))
    .unwrap();
    let host = std::net::IpAddr::from([192, 168, 1, 2]);
    assert_eq!(
        crate::network::public_addresses::select([&node].into_iter()),
        [host]
    );
    assert_eq!(
        api_typed::load_balancer::host_address(&node, IpFamily::V4),
        Some(host)
    );
}

fn dual_stack(name: &str, port: i32, policy: &str) -> Value {
    service(
        name,
        &[port],
        json!({"ipFamilyPolicy": policy, "ipFamilies": ["IPv6", "IPv4"]}),
    )
}

#[test]
fn pool_gives_an_address_of_each_family() {
    let mut cluster = cluster(&["192.0.2.0/28", "2001:db8::1-2001:db8::2"], false);
    add(&mut cluster, dual_stack("a", 80, "PreferDualStack"));
    let mut requested = dual_stack("b", 80, "RequireDualStack");
    requested["metadata"]["annotations"] =
        json!({"metallb.io/loadBalancerIPs": "192.0.2.9, 2001:db8::2"});
    add(&mut cluster, requested);
    cluster.restart();
    add(&mut cluster, dual_stack("c", 80, "PreferDualStack"));
    check(&mut cluster, "a", "2001:db8::1 192.0.2.1 :80", "");
    check(&mut cluster, "b", "2001:db8::2 192.0.2.9 :80", "");
    check(&mut cluster, "c", "192.0.2.2 :80", "extend its IPv6 range");
    cluster.delete("services", "a");
    check(&mut cluster, "c", "2001:db8::1 192.0.2.2 :80", "");
    add(
        &mut cluster,
        service("d", &[80], json!({"loadBalancerIP": "2001:db8::1"})),
    );
    check(&mut cluster, "d", "", "not in spec.ipFamilies");
}

#[test]
fn missing_family_is_a_problem_only_if_it_is_required() {
    for (pool, [first, second], problem) in [
        (
            &["192.0.2.0/28"][..],
            ["192.0.2.1", "192.0.2.2"],
            "no IPv6 address pool",
        ),
        (
            &[],
            ["10.0.0.1 10.0.0.2"; 2],
            "no ready node has an IPv6 address",
        ),
    ] {
        let mut cluster = cluster(pool, false);
        add(&mut cluster, dual_stack("a", 80, "PreferDualStack"));
        check(&mut cluster, "a", &format!("{first} :80"), "");
        add(&mut cluster, dual_stack("b", 81, "RequireDualStack"));
        check(&mut cluster, "b", &format!("{second} :81"), problem);
        add(
            &mut cluster,
            service("c", &[82], json!({"ipFamilies": ["IPv6"]})),
        );
        check(&mut cluster, "c", "", problem);
    }
}

#[test]
fn dual_stack_node_publishes_neither_overlay_address() {
    let mut cluster = cluster(&[], false);
    let addresses = ["10.243.0.1", "fd03::1", "10.0.0.1", "2001:db8::1"];
    let node = json!({
        "metadata": {"labels": {api_typed::load_balancer::OVERLAY_LABEL: "true"}},
        "spec": {"podCIDRs": ["10.244.0.0/24", "fd01::/64"]},
        "status": {
            "addresses": addresses.map(|address| json!({"type": "InternalIP", "address": address})),
        },
    });
    cluster.patch("nodes", "n1", node);
    let mut web = dual_stack("web", 80, "RequireDualStack");
    web["spec"]["externalTrafficPolicy"] = json!("Local");
    add(&mut cluster, web);
    check(&mut cluster, "web", "10.0.0.1 10.0.0.2 2001:db8::1 :80", "");
}
