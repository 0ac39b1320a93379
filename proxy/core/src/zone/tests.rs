//! Tests of the names in the cluster zone.

use serde_json::{Value, json};

use super::*;

fn zone() -> ClusterZone {
    let mut zone = ClusterZone::new("cluster.local");
    let service = |text: &str| -> Service { serde_json::from_str(text).unwrap() };
    let web = service(
        r#"{"spec":{"clusterIP":"10.96.0.7","ports":[{"name":"http","port":80,"protocol":"TCP"}]}}"#,
    );
    zone.set("default", "web", Some((&web, &mut std::iter::empty())));
    let external = service(r#"{"spec":{"type":"ExternalName","externalName":"example.org"}}"#);
    zone.set("default", "out", Some((&external, &mut std::iter::empty())));
    let headless = service(r#"{"spec":{"clusterIP":"None","ports":[{"name":"db","port":5432}]}}"#);
    let slice: EndpointSlice = serde_json::from_str(
        r#"{"addressType":"IPv4","ports":[{"name":"db","port":5432,"protocol":"TCP"}],"endpoints":[
            {"addresses":["10.244.0.2"],"hostname":"db-0","conditions":{"ready":true}},
            {"addresses":["10.244.0.3"],"conditions":{"ready":true}},
            {"addresses":["10.244.0.4"],"conditions":{"ready":false}}]}"#,
    )
    .unwrap();
    zone.set(
        "prod",
        "db",
        Some((&headless, &mut std::iter::once(&slice))),
    );
    zone
}

fn check(name: &str, query_type: QueryType, expected: &str) {
    check_in(&zone(), name, query_type, expected);
}

/// Sets a headless service of the namespace `prod`, with one EndpointSlice.
fn set_headless(
    zone: &mut ClusterZone,
    name: &str,
    publish_not_ready: bool,
    endpoint: Value,
    ports: Value,
) {
    let service =
        json!({"spec": {"clusterIP": "None", "publishNotReadyAddresses": publish_not_ready}});
    let slice = json!({"addressType": "IPv4", "endpoints": [endpoint], "ports": ports});
    let service = serde_json::from_value(service).unwrap();
    let slice = serde_json::from_value(slice).unwrap();
    zone.set("prod", name, Some((&service, &mut std::iter::once(&slice))));
}

fn check_in(zone: &ClusterZone, name: &str, query_type: QueryType, expected: &str) {
    let shown = match zone.answer(name, query_type) {
        LookupResult::NotAuthoritative => "not authoritative".to_owned(),
        LookupResult::NotSynced => "not synced".to_owned(),
        LookupResult::NxDomain => "NXDOMAIN".to_owned(),
        LookupResult::Records(records) => {
            let records: Vec<String> = records
                .into_iter()
                .map(|record| match record {
                    Record::A(address) => address.to_string(),
                    Record::Aaaa(address) => address.to_string(),
                    Record::Srv { port, target } => format!("{target}:{port}"),
                    Record::Cname(text) | Record::Ptr(text) | Record::Txt(text) => text,
                })
                .collect();
            format!("[{}]", records.join(" "))
        }
    };
    assert_eq!(shown, expected, "{name} {query_type:?}");
}

#[test]
fn services() {
    check(
        "web.default.svc.cluster.local.",
        QueryType::A,
        "[10.96.0.7]",
    );
    check("WEB.default.SVC.cluster.local", QueryType::A, "[10.96.0.7]");
    check("web.default.svc.cluster.local.", QueryType::Aaaa, "[]");
    check("web.other.svc.cluster.local.", QueryType::A, "NXDOMAIN");
    check(
        "out.default.svc.cluster.local.",
        QueryType::A,
        "[example.org.]",
    );
    check(
        "_http._tcp.web.default.svc.cluster.local.",
        QueryType::Srv,
        "[web.default.svc.cluster.local.:80]",
    );
    check(
        "_https._tcp.web.default.svc.cluster.local.",
        QueryType::Srv,
        "NXDOMAIN",
    );
}

#[test]
fn headless_services() {
    check(
        "db.prod.svc.cluster.local.",
        QueryType::A,
        "[10.244.0.2 10.244.0.3]",
    );
    check(
        "db-0.db.prod.svc.cluster.local.",
        QueryType::A,
        "[10.244.0.2]",
    );
    check(
        "10-244-0-3.db.prod.svc.cluster.local.",
        QueryType::A,
        "[10.244.0.3]",
    );
    check("db-9.db.prod.svc.cluster.local.", QueryType::A, "NXDOMAIN");
    check(
        "_db._tcp.db.prod.svc.cluster.local.",
        QueryType::Srv,
        "[10-244-0-3.db.prod.svc.cluster.local.:5432 db-0.db.prod.svc.cluster.local.:5432]",
    );
}

#[test]
fn endpoints_that_are_not_ready_have_names_only_if_they_are_published() {
    let mut zone = zone();
    let endpoint =
        json!({"addresses": ["10.244.0.9"], "hostname": "q-0", "conditions": {"ready": false}});
    for (is_published, [a, srv, ptr]) in [
        (
            true,
            [
                "[10.244.0.9]",
                "[q-0.q.prod.svc.cluster.local.:7]",
                "[q-0.q.prod.svc.cluster.local.]",
            ],
        ),
        (false, ["NXDOMAIN", "NXDOMAIN", "not authoritative"]),
    ] {
        set_headless(
            &mut zone,
            "q",
            is_published,
            endpoint.clone(),
            json!([{"name": "peer", "port": 7}]),
        );
        check_in(&zone, "q.prod.svc.cluster.local", QueryType::A, a);
        check_in(&zone, "q-0.q.prod.svc.cluster.local", QueryType::A, a);
        check_in(
            &zone,
            "_peer._tcp.q.prod.svc.cluster.local",
            QueryType::Srv,
            srv,
        );
        check_in(&zone, "9.0.244.10.in-addr.arpa", QueryType::Ptr, ptr);
    }
}

#[test]
fn srv_query_for_the_service_itself_finds_all_endpoints() {
    let mut zone = zone();
    let both = json!([{"name": "a", "port": 7}, {"name": "b", "port": 7, "protocol": "UDP"}]);
    for (ports, expected) in [
        (json!([{"name": "", "port": 7}]), 7),
        (both, 7),
        (Value::Null, 0),
    ] {
        set_headless(
            &mut zone,
            "q",
            false,
            json!({"addresses": ["10.244.0.9"], "hostname": "q-0"}),
            ports,
        );
        let expected = format!("[q-0.q.prod.svc.cluster.local.:{expected}]");
        check_in(&zone, "q.prod.svc.cluster.local", QueryType::Srv, &expected);
    }
    check("_tcp.db.prod.svc.cluster.local", QueryType::Srv, "[]");
    check("_udp.db.prod.svc.cluster.local", QueryType::Srv, "NXDOMAIN");
    check(
        "out.default.svc.cluster.local",
        QueryType::Srv,
        "[example.org.]",
    );
}

#[test]
fn endpoint_of_several_services_keeps_its_host_name() {
    let mut zone = zone();
    let reverse = "2.0.244.10.in-addr.arpa";
    set_headless(
        &mut zone,
        "all",
        false,
        json!({"addresses": ["10.244.0.2"]}),
        Value::Null,
    );
    check_in(
        &zone,
        reverse,
        QueryType::Ptr,
        "[db-0.db.prod.svc.cluster.local.]",
    );
    zone.set("prod", "db", None);
    check_in(
        &zone,
        reverse,
        QueryType::Ptr,
        "[10-244-0-2.all.prod.svc.cluster.local.]",
    );
}

#[test]
fn ipv6_endpoint_has_a_reverse_name() {
    let mut zone = zone();
    set_headless(
        &mut zone,
        "q",
        false,
        json!({"addresses": ["fd00::1a"], "hostname": "q-0"}),
        Value::Null,
    );
    let reverse = format!("a.1.{}d.f.ip6.arpa", "0.".repeat(28));
    check_in(
        &zone,
        &reverse,
        QueryType::Ptr,
        "[q-0.q.prod.svc.cluster.local.]",
    );
}

#[test]
fn pod_reverse_and_outside_names() {
    check(
        "10-244-0-9.default.pod.cluster.local.",
        QueryType::A,
        "[10.244.0.9]",
    );
    check(
        "nonsense.default.pod.cluster.local.",
        QueryType::A,
        "NXDOMAIN",
    );
    check(
        "2.0.244.10.in-addr.arpa.",
        QueryType::Ptr,
        "[db-0.db.prod.svc.cluster.local.]",
    );
    check(
        "7.0.96.10.in-addr.arpa.",
        QueryType::Ptr,
        "[web.default.svc.cluster.local.]",
    );
    check("1.1.1.1.in-addr.arpa.", QueryType::Ptr, "not authoritative");
    check("dns-version.cluster.local.", QueryType::Txt, "[1.1.0]");
    check("default.svc.cluster.local.", QueryType::A, "[]");
    check("example.org.", QueryType::A, "not authoritative");
    check("notcluster.local.", QueryType::A, "not authoritative");
}

#[test]
fn cluster_names_are_not_synced_until_all_services_are_known() {
    let mut zone = ClusterZone::new_unsynced("cluster.local");
    assert_eq!(
        zone.answer("web.default.svc.cluster.local", QueryType::A),
        LookupResult::NotSynced
    );
    assert_eq!(
        zone.answer("example.org", QueryType::A),
        LookupResult::NotAuthoritative
    );
    zone.mark_synced();
    assert_eq!(
        zone.answer("web.default.svc.cluster.local", QueryType::A),
        LookupResult::NxDomain
    );
}

#[test]
fn removed_service_has_no_names() {
    let mut zone = zone();
    zone.set("default", "web", None);
    assert_eq!(
        zone.answer("web.default.svc.cluster.local", QueryType::A),
        LookupResult::NxDomain
    );
    assert_eq!(
        zone.answer("7.0.96.10.in-addr.arpa", QueryType::Ptr),
        LookupResult::NotAuthoritative
    );
}

fn set_aliases(zone: &mut ClusterZone, name: &str, cluster_ip: &str, aliases: &str) {
    let metadata = json!({"annotations": {"orlop.dev/dns-aliases": aliases}});
    let service =
        serde_json::from_value(json!({"metadata": metadata, "spec": {"clusterIP": cluster_ip}}));
    zone.set(
        "default",
        name,
        Some((&service.unwrap(), &mut std::iter::empty())),
    );
}

#[test]
fn aliases_resolve_in_their_namespace_and_hide_no_service() {
    let mut zone = zone();
    set_aliases(
        &mut zone,
        "one",
        "10.96.0.8",
        "Redis_Cache, upload.web,web,both",
    );
    set_aliases(&mut zone, "two", "10.96.0.9", "both");
    let check = |zone: &ClusterZone, name: &str, expected| {
        check_in(
            zone,
            &format!("{name}.svc.cluster.local"),
            QueryType::A,
            expected,
        );
    };
    check(&zone, "redis_cache.default", "[10.96.0.8]");
    // A pod of any namespace asks for this name when it resolves `upload.web.default`.
    check(&zone, "upload.web.default", "NXDOMAIN");
    check_in(
        &zone,
        "upload.web.default.dns-aliases.cluster.local",
        QueryType::A,
        "[10.96.0.8]",
    );
    check_in(
        &zone,
        "upload.web.prod.dns-aliases.cluster.local",
        QueryType::A,
        "NXDOMAIN",
    );
    check(&zone, "web.default", "[10.96.0.7]");
    check(&zone, "both.default", "[10.96.0.8 10.96.0.9]");
    check(&zone, "redis_cache.prod", "NXDOMAIN");
    set_aliases(&mut zone, "one", "10.96.0.8", "");
    check(&zone, "redis_cache.default", "NXDOMAIN");
    check(&zone, "both.default", "[10.96.0.9]");
    set_aliases(
        &mut zone,
        "one",
        "10.96.0.8",
        &format!("{}last,excess", "a,".repeat(MAX_DNS_ALIASES - 1)),
    );
    check(&zone, "last.default", "[10.96.0.8]");
    check(&zone, "excess.default", "NXDOMAIN");
}

#[test]
fn short_names_resolve_only_for_pods_that_ask_for_them() {
    let pod = |value: &str| -> Pod {
        let metadata = json!({"annotations": {"orlop.dev/docker-dns": value}});
        let status = json!({"podIP": "10.244.0.9", "podIPs": [{"ip": "10.244.0.9"}]});
        serde_json::from_value(
            json!({"metadata": metadata, "spec": {"containers": []}, "status": status}),
        )
        .unwrap()
    };
    let resolves = |zone: &ClusterZone, name: &str| {
        zone.answer_client([10, 244, 0, 9].into(), name, QueryType::A)
            != LookupResult::NotAuthoritative
    };
    let mut zone = zone();
    zone.set_pod("default", "first", Some(&pod("false")));
    assert!(!resolves(&zone, "web."));
    zone.set_pod("default", "first", Some(&pod("true")));
    assert!(resolves(&zone, "web.") && !resolves(&zone, "db.") && !resolves(&zone, "example.org."));
    set_aliases(&mut zone, "one", "10.96.0.8", "api.example.org");
    assert!(resolves(&zone, "api.example.org."));
    // The next pod has the address before the first one is gone.
    zone.set_pod("prod", "second", Some(&pod("true")));
    zone.set_pod("default", "first", None);
    assert!(
        resolves(&zone, "db.") && !resolves(&zone, "web.") && !resolves(&zone, "api.example.org.")
    );
    zone.set_pod("prod", "second", None);
    assert!(!resolves(&zone, "db."));
}
