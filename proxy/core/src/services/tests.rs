//! Tests of the frontends and backends of Services.

use serde_json::{Value, json};

use super::load_balancer::{
    announceable_addresses, bound_frontends, health_check_frontends, local_endpoints,
};
use super::*;

/// The node `a` in the zone `x`, whose gateway listens on 192.0.2.7:80. It cannot reach the node
/// `lost`.
pub(crate) fn node() -> LocalNode {
    LocalNode {
        name: "a".into(),
        zone: Some("x".into()),
        address: Some([10, 0, 0, 1].into()),
        load_balancer_addresses: vec![[10, 0, 0, 1].into()],
        listed_addresses: BTreeSet::new(),
        host_addresses: BTreeSet::new(),
        gateway_sockets: Some([([192, 0, 2, 7], 80).into()].into()),
        unreachable_nodes: ["lost".to_owned()].into(),
    }
}

/// Returns the Node `a` with these `ExternalIP`s.
pub(crate) fn node_object(external: &[&str]) -> Node {
    let external = external
        .iter()
        .map(|address| json!({"type": "ExternalIP", "address": address}));
    let addresses =
        Vec::from_iter(external.chain([json!({"type": "InternalIP", "address": "10.0.0.1"})]));
    serde_json::from_value(json!({"metadata": {"name": "a"}, "status": {"addresses": addresses}}))
        .unwrap()
}

/// Returns a node with these `ExternalIP`s, whose host has public addresses of both families.
pub(crate) fn public_node(external: &[&str]) -> LocalNode {
    let host_addresses = ["10.0.0.1", "203.0.113.1", "2001:db8::1"]
        .map(|text| text.parse().unwrap())
        .into();
    LocalNode {
        host_addresses,
        ..LocalNode::new("a", Some(&node_object(external)))
    }
}

/// Returns a Service with a cluster IP and the port 80, unless `spec` has other ports.
fn service(mut spec: Value) -> Service {
    let fields = spec.as_object_mut().unwrap();
    fields.entry("clusterIP").or_insert(json!("10.96.0.7"));
    fields
        .entry("ports")
        .or_insert(json!([{"name": "http", "port": 80}]));
    serde_json::from_value(json!({"spec": spec})).unwrap()
}

/// Returns a load balancer without a cluster IP, to which Orlop has assigned 192.0.2.7 and the port
/// 80.
pub(crate) fn load_balancer(ip_mode: &str, mut spec: Value) -> Service {
    (spec["type"], spec["clusterIP"]) = (json!("LoadBalancer"), json!(""));
    let ingress =
        json!({"ip": "192.0.2.7", "ipMode": ip_mode, "ports": [{"port": 80, "protocol": "TCP"}]});
    let condition = json!({"type": "orlop.dev/LoadBalancerReady", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let status = json!({"loadBalancer": {"ingress": [ingress]}, "conditions": [condition]});
    Service {
        status: serde_json::from_value(status).unwrap(),
        ..service(spec)
    }
}

/// Each endpoint is `LAST_BYTE NODE CONDITION [ZONE_HINT [NODE_HINT]]`. The condition is `ready`,
/// `unready`, `serving` (but terminating) or `terminating`.
fn slice(endpoints: &[&str]) -> EndpointSlice {
    let endpoint = |line: &&str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let is = |conditions: &[&str]| conditions.contains(&words[2]);
        let hint = |index: usize| words.get(index).map(|name| json!([{"name": name}]));
        let serving = is(&["ready", "serving"]);
        let terminating = is(&["serving", "terminating"]);
        json!({
            "addresses": [format!("10.244.0.{}", words[0])],
            "nodeName": words[1],
            "conditions": {"ready": is(&["ready"]), "serving": serving, "terminating": terminating},
            "hints": {"forZones": hint(3), "forNodes": hint(4)},
        })
    };
    let endpoints: Vec<Value> = endpoints.iter().map(endpoint).collect();
    let ports = json!([{"name": "http", "port": 8080}]);
    serde_json::from_value(json!({"addressType": "IPv4", "ports": ports, "endpoints": endpoints}))
        .unwrap()
}

fn last_byte(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(address) => address.octets()[3],
        IpAddr::V6(address) => address.octets()[15],
    }
}

/// Returns a slice with the endpoint fd00::9, on the node `b`.
fn ipv6_slice() -> EndpointSlice {
    let mut slice = slice(&["9 b ready"]);
    slice.address_type = "IPv6".into();
    slice.endpoints.as_mut().unwrap()[0].addresses = vec!["fd00::9".into()];
    slice
}

/// Backends are shown by the last byte of their address.
#[track_caller]
fn check(service: &Service, endpoints: &[&str], expected: &[&str]) {
    let show = |(frontend, pool): (Frontend, BackendPool)| {
        let bytes = |all: &[Backend]| {
            all.iter()
                .map(|backend| last_byte(backend.address))
                .collect::<Vec<_>>()
        };
        let properties = [
            (!pool.internal_backends.is_empty())
                .then(|| format!(" internal {:?}", bytes(&pool.internal_backends))),
            pool.masquerade.then(|| " masquerade".to_owned()),
            (!pool.exclusive).then(|| " shared".to_owned()),
            (pool.selection != SessionAffinity::None).then(|| format!(" {:?}", pool.selection)),
            (pool.address_use != AddressUse::Shared).then(|| format!(" {:?}", pool.address_use)),
            pool.source_ranges
                .as_ref()
                .map(|ranges| format!(" from {ranges:?}")),
        ];
        let properties: String = properties.into_iter().flatten().collect();
        format!(
            "{}:{} {:?}{properties}",
            frontend.address,
            frontend.port,
            bytes(&pool.backends)
        )
    };
    let rules = build_service_rules(service, &[&slice(endpoints), &ipv6_slice()], &node());
    assert_eq!(rules.into_iter().map(show).collect::<Vec<_>>(), expected);
}

const BOTH: &[&str] = &["2 a ready", "3 b ready"];

#[test]
fn ready_endpoints_get_traffic_otherwise_serving_ones() {
    let web = service(json!({}));
    check(
        &web,
        &["3 b ready", "2 a ready", "4 a unready", "5 a serving"],
        &["10.96.0.7:80 [2, 3]"],
    );
    check(
        &web,
        &["5 a serving", "6 a terminating"],
        &["10.96.0.7:80 [5]"],
    );
    check(&web, &["4 a unready"], &["10.96.0.7:80 []"]);
}

#[test]
fn service_with_all_ports_uses_unready_endpoints_if_none_is_ready() {
    let mut web = service(json!({"ports": [{"name": "http", "port": 80, "nodePort": 30080}]}));
    web.metadata.annotations = Some([(ALL_PORTS.to_owned(), "true".to_owned())].into());
    let ready = [
        "0.0.0.0:30080 [2] masquerade",
        "10.96.0.7:0 [2]",
        "10.96.0.7:80 [2]",
        "10.96.0.7:0 [2]",
    ];
    check(&web, &["2 a ready", "4 b unready"], &ready);
    let unready = [
        "0.0.0.0:30080 [] masquerade",
        "10.96.0.7:0 [4]",
        "10.96.0.7:80 [4]",
        "10.96.0.7:0 [4]",
    ];
    check(&web, &["4 b unready", "6 a terminating"], &unready);
}

#[test]
fn endpoints_on_unreachable_nodes_get_traffic_only_if_no_other_is_usable() {
    let web = service(json!({}));
    check(&web, &["2 lost ready", "3 b ready"], &["10.96.0.7:80 [3]"]);
    check(
        &web,
        &["2 lost ready x", "3 b ready y"],
        &["10.96.0.7:80 [3]"],
    );
    check(
        &web,
        &["2 lost ready", "3 b serving"],
        &["10.96.0.7:80 [3]"],
    );
    check(
        &web,
        &["2 lost ready", "3 b unready"],
        &["10.96.0.7:80 [2]"],
    );
}

#[test]
fn hints_count_if_all_ready_endpoints_have_them_and_one_matches() {
    let web = service(json!({}));
    check(
        &web,
        &[
            "2 a ready x a",
            "3 b ready x b",
            "4 c ready y c",
            "5 a unready",
        ],
        &["10.96.0.7:80 [2]"],
    );
    check(
        &web,
        &["3 b ready x b", "4 c ready y c"],
        &["10.96.0.7:80 [3]"],
    );
    check(
        &web,
        &["2 a ready x a", "3 b ready x", "4 c ready y"],
        &["10.96.0.7:80 [2, 3]"],
    );
    check(
        &web,
        &["2 a ready x", "4 c ready"],
        &["10.96.0.7:80 [2, 4]"],
    );
    check(
        &web,
        &["2 a unready x", "4 c ready y", "5 d ready z"],
        &["10.96.0.7:80 [4, 5]"],
    );
}

#[test]
fn node_ports_masquerade_unless_external_traffic_policy_is_local() {
    let mut spec =
        json!({"type": "NodePort", "ports": [{"name": "http", "port": 80, "nodePort": 30080}]});
    check(
        &service(spec.clone()),
        BOTH,
        &["0.0.0.0:30080 [2, 3] masquerade", "10.96.0.7:80 [2, 3]"],
    );
    spec["externalTrafficPolicy"] = json!("Local");
    check(
        &service(spec),
        BOTH,
        &["0.0.0.0:30080 [2] internal [2, 3]", "10.96.0.7:80 [2, 3]"],
    );
}

#[test]
fn client_ip_affinity_and_internal_traffic_policy_local() {
    let config = json!({"clientIP": {"timeoutSeconds": 7}});
    let spec = json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": config, "internalTrafficPolicy": "Local"});
    check(&service(spec), BOTH, &["10.96.0.7:80 [2] ClientIp(7)"]);
}

#[test]
fn external_ips_are_not_exclusive() {
    let web = service(json!({"externalIPs": ["192.168.1.10"]}));
    check(
        &web,
        &[],
        &["10.96.0.7:80 []", "192.168.1.10:80 [] masquerade shared"],
    );
}

#[test]
fn headless_and_external_name_services_have_no_frontends() {
    check(&service(json!({"clusterIP": "None"})), BOTH, &[]);
    check(
        &service(json!({"type": "ExternalName", "externalName": "example.org"})),
        &[],
        &[],
    );
}

#[test]
fn service_of_another_proxy_has_no_frontends() {
    let mut web = service(json!({}));
    web.metadata.labels = Some([(PROXY_NAME_LABEL.into(), "mesh".into())].into());
    check(&web, BOTH, &[]);
}

#[test]
fn headless_slice_has_no_backends() {
    let mut slice = slice(BOTH);
    slice.metadata.labels = Some([(HEADLESS_LABEL.into(), String::new())].into());
    let rules = build_service_rules(&service(json!({})), &[&slice], &node());
    assert_eq!(
        rules
            .values()
            .map(|pool| pool.backends.len())
            .collect::<Vec<_>>(),
        [0]
    );
}

#[test]
fn node_serves_only_assigned_ports_on_its_own_address() {
    let mut web = load_balancer(
        "Proxy",
        json!({"ports": [{"name": "http", "port": 80}, {"name": "ssh", "port": 22}]}),
    );
    check(&web, BOTH, &["10.0.0.1:80 [2, 3] masquerade"]);
    let frontend = Frontend {
        address: [10, 0, 0, 1].into(),
        protocol: Protocol::Tcp,
        port: 80,
    };
    assert_eq!(bound_frontends(&web, &node()), [frontend]);
    web.metadata.labels = Some([("orlop.dev/gateway".into(), "web".into())].into());
    check(&web, BOTH, &[]);
    assert_eq!(bound_frontends(&web, &node()), []);
}

#[test]
fn load_balancer_is_served_and_restricted_on_each_ipv4_address_that_the_node_lists_and_has() {
    let web = load_balancer(
        "Proxy",
        json!({"loadBalancerSourceRanges": ["172.16.0.0/12"]}),
    );
    assert_eq!(build_service_rules(&web, &[], &public_node(&[])).len(), 1);
    let node = public_node(&["203.0.113.1", "198.51.100.1", "2001:db8::1"]);
    let rules = build_service_rules(&web, &[], &node);
    assert_eq!(
        rules
            .keys()
            .map(|frontend| frontend.address.to_string())
            .collect::<Vec<_>>(),
        ["10.0.0.1", "203.0.113.1"]
    );
    assert!(rules.values().all(|pool| pool.source_ranges.is_some()));
    assert_eq!(
        bound_frontends(&web, &node),
        Vec::from_iter(rules.into_keys())
    );
}

#[test]
fn address_of_the_pool_belongs_to_its_service() {
    let mut web = load_balancer("VIP", json!({}));
    check(&web, BOTH, &["192.0.2.7:80 [2, 3] masquerade Pool"]);
    web.metadata.labels = Some([("orlop.dev/gateway".into(), "web".into())].into());
    check(&web, BOTH, &["192.0.2.7:80 [] Gateway"]);
}

#[test]
fn address_of_the_pool_stays_closed_until_the_status_has_the_changed_port() {
    check(
        &load_balancer("VIP", json!({"ports": [{"name": "http", "port": 81}]})),
        BOTH,
        &["192.0.2.7:80 [] Pool"],
    );
}

#[test]
fn external_ip_does_not_open_the_address_of_the_pool() {
    let mut web = load_balancer("VIP", json!({"externalIPs": ["192.0.2.7"]}));
    web.metadata.labels = Some([("orlop.dev/gateway".into(), "web".into())].into());
    let rules = build_service_rules(
        &web,
        &[],
        &LocalNode {
            gateway_sockets: Some([].into()),
            ..node()
        },
    );
    assert_eq!(
        rules
            .values()
            .map(|pool| pool.address_use)
            .collect::<Vec<_>>(),
        [AddressUse::Pool]
    );
}

#[test]
fn port_of_a_gateway_is_closed_unless_the_gateway_listens_on_it() {
    let mut web = load_balancer("VIP", json!({}));
    web.metadata.labels = Some([("orlop.dev/gateway".into(), "web".into())].into());
    let on_all_addresses = BTreeSet::from([(Ipv4Addr::UNSPECIFIED, 80).into()]);
    for (gateway_sockets, expected) in [
        (Some(on_all_addresses), AddressUse::Pool),
        (None, AddressUse::Gateway),
    ] {
        let rules = build_service_rules(
            &web,
            &[],
            &LocalNode {
                gateway_sockets,
                ..node()
            },
        );
        assert_eq!(
            rules
                .values()
                .map(|pool| pool.address_use)
                .collect::<Vec<_>>(),
            [expected]
        );
    }
}

#[test]
fn addresses_of_other_controllers_are_served_but_not_announced() {
    for (mode, expected) in [
        ("VIP", &["192.0.2.7:80 [2, 3] masquerade shared"][..]),
        ("Proxy", &[]),
    ] {
        let mut web = load_balancer(mode, json!({}));
        web.status.as_mut().unwrap().conditions = None;
        check(&web, BOTH, expected);
        assert_eq!(
            (
                announceable_addresses(&web, &[], &node()),
                bound_frontends(&web, &node())
            ),
            (vec![], vec![])
        );
    }
}

#[test]
fn source_ranges_fail_closed() {
    for (ranges, expected) in [
        (json!([]), ""),
        (json!([" 172.16.0.0/12 "]), " from [172.16.0.0/12]"),
        (json!(["10.0.0.0/24"]), " from [10.0.0.0/24, 192.0.2.7/32]"),
        (json!(["2001:db8::/32"]), " from []"),
    ] {
        let web = load_balancer("VIP", json!({"loadBalancerSourceRanges": ranges}));
        check(
            &web,
            &[],
            &[&format!("192.0.2.7:80 [] masquerade Pool{expected}")],
        );
    }
}

#[test]
fn local_policy_is_announced_by_nodes_with_endpoints() {
    let web = load_balancer("VIP", json!({"externalTrafficPolicy": "Local"}));
    for (endpoints, is_announced, healthy) in [
        (BOTH, true, 1),
        (&["3 b ready"][..], false, 0),
        (&["2 a serving", "3 b ready"], false, 0),
        (&["2 a serving", "3 b unready"], true, 0),
    ] {
        let slices = [&slice(endpoints)];
        let addresses = announceable_addresses(&web, &slices, &node());
        assert_eq!(
            (
                !addresses.is_empty(),
                local_endpoints(&slices, IpFamily::V4, &node())
            ),
            (is_announced, healthy),
            "{endpoints:?}"
        );
    }
}

#[test]
fn each_family_of_a_service_has_its_own_frontends_and_backends() {
    let mut spec = json!({
        "clusterIPs": ["10.96.0.7", "fd01::7"],
        "externalIPs": ["2001:db8::7"],
        "ports": [{"name": "http", "port": 80, "nodePort": 30080}],
    });
    let ipv4 = ["0.0.0.0:30080 [2, 3] masquerade", "10.96.0.7:80 [2, 3]"];
    let ipv6 = [
        ":::30080 [9] masquerade",
        "2001:db8::7:80 [9] masquerade shared",
        "fd01::7:80 [9]",
    ];
    check(&service(spec.clone()), BOTH, &[&ipv4[..], &ipv6].concat());
    spec["clusterIPs"] = json!(["10.96.0.7"]);
    check(&service(spec.clone()), BOTH, &ipv4);
    (spec["clusterIP"], spec["clusterIPs"]) = (json!("fd01::7"), json!(["fd01::7"]));
    check(&service(spec.clone()), BOTH, &ipv6);
    assert_eq!(localhost::localhost_frontends(&service(spec), &node()), []);
}

#[test]
fn dual_stack_load_balancer_is_restricted_announced_and_checked_by_family() {
    let mut web = load_balancer(
        "VIP",
        json!({
            "ipFamilies": ["IPv4", "IPv6"],
            "loadBalancerSourceRanges": ["172.16.0.0/12"],
            "externalTrafficPolicy": "Local",
            "healthCheckNodePort": 30000,
        }),
    );
    let ingress = web
        .status
        .as_mut()
        .unwrap()
        .load_balancer
        .as_mut()
        .unwrap()
        .ingress
        .as_mut()
        .unwrap();
    ingress.push(ingress[0].clone());
    ingress[1].ip = Some("2001:db8::7".into());
    let ipv4 = "192.0.2.7:80 [2] internal [2, 3] Pool from [172.16.0.0/12]";
    check(
        &web,
        BOTH,
        &[ipv4, "2001:db8::7:80 [] internal [9] Pool from []"],
    );
    let slices = [&slice(BOTH), &ipv6_slice()];
    assert_eq!(
        announceable_addresses(&web, &slices, &node()),
        [IpAddr::from([192, 0, 2, 7])]
    );
    assert_eq!(
        IpFamily::ALL.map(|family| local_endpoints(&slices, family, &node())),
        [1, 0]
    );
    assert_eq!(health_check_frontends(&web).len(), 2);
}

#[test]
fn gateway_uses_ipv6_backends_only_without_ipv4_ones() {
    for (endpoints, expected) in [(BOTH, &[2, 3][..]), (&["2 a unready"], &[9])] {
        let backends = cluster_backends("http", &[&ipv6_slice(), &slice(endpoints)], &node());
        assert_eq!(
            backends
                .iter()
                .map(|backend| last_byte(backend.address))
                .collect::<Vec<_>>(),
            expected
        );
    }
}
