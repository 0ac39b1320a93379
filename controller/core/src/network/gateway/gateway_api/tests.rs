//! Tests of the Gateway API controller, together with the controller that assigns addresses.

use api::json::fields::items;
use gateway_core::model::{BackendProtocol, Filter, PathMatch, Protocol};
use serde_json::{Value, json};

use super::*;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::cache::CachedKind;
use crate::framework::write::RestMapping;
use crate::network::gateway::classes::ClassController;
use crate::network::gateway::ingress::IngressController;
use crate::network::gateway::test_cluster::{
    self, NODE, config, http_routes, put_certificate, put_service, served,
};
use crate::network::load_balancer::LoadBalancerController;

/// Returns a cluster with the Gateway `edge`.
fn cluster(listeners: Value) -> FakeCluster {
    let controllers = [
        ClassController::NAME,
        GatewayController::NAME,
        IngressController::NAME,
        LoadBalancerController::NAME,
    ];
    let mut cluster = test_cluster::cluster(&controllers);
    cluster.serve(&[RestMapping::of::<GatewayClass>()]);
    put(
        &mut cluster,
        "gateways",
        "default/edge",
        json!({"gatewayClassName": "orlop", "listeners": listeners}),
    );
    cluster
}

/// Stores the object `NAMESPACE/NAME`, one second after the previous one.
fn put(cluster: &mut FakeCluster, plural: &str, key: &str, spec: Value) {
    let (namespace, name) = key.split_once('/').unwrap();
    cluster.advance(1);
    cluster.put(
        plural,
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}),
    );
}

fn http(name: &str, hostname: &str) -> Value {
    json!({"name": name, "hostname": hostname, "port": 80, "protocol": "HTTP"})
}

fn https(secret: Value) -> Value {
    json!({"name": "https", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [secret]}})
}

fn edge() -> Value {
    json!({"group": GROUP, "kind": "Gateway", "namespace": "default", "name": "edge"})
}

fn web() -> Value {
    json!({"kind": "Service", "name": "web", "port": 80})
}

fn route() -> Value {
    json!({"parentRefs": [edge()], "rules": [{"backendRefs": [web()]}]})
}

fn put_grant(cluster: &mut FakeCluster, from: &str, to: Value) {
    let from = json!({"group": GROUP, "kind": from, "namespace": "default"});
    put(
        cluster,
        "referencegrants",
        "other/grant",
        json!({"from": [from], "to": [to]}),
    );
}

/// Returns type and reason of those conditions at a path in the status that report something unusual.
fn problems(cluster: &mut FakeCluster, plural: &str, key: &str, path: &str) -> String {
    cluster.settle();
    let (namespace, name) = key.split_once('/').unwrap();
    let object = &cluster.objects[&(plural.to_owned(), Key::new(namespace, name))];
    let conditions = items(
        object
            .pointer(&format!("/status{path}/conditions"))
            .unwrap(),
    );
    assert!(
        conditions
            .iter()
            .all(|each| each["observedGeneration"] == object["metadata"]["generation"])
    );
    let unusual = conditions
        .iter()
        .filter(|each| each["reason"] != each["type"] && each["reason"] != "NoConflicts");
    let describe = |each: &Value| {
        format!(
            "{}={}:{}",
            text(&each["type"]),
            text(&each["status"]),
            text(&each["reason"])
        )
    };
    unusual.map(describe).collect::<Vec<_>>().join(" ")
}

fn gateway_problems(cluster: &mut FakeCluster, path: &str) -> String {
    problems(cluster, "gateways", "default/edge", path)
}

fn route_problems(cluster: &mut FakeCluster, key: &str) -> String {
    problems(cluster, "httproutes", key, "/parents/0")
}

#[test]
fn gateway_gets_an_address_and_serves_its_routes_until_it_changes_class() {
    let mut cluster = cluster(json!([http("http", "")]));
    put(&mut cluster, "httproutes", "default/shop", route());
    assert_eq!(
        served(&mut cluster),
        ["192.0.2.1:80 '' shop>default/web:http"]
    );
    assert_eq!(
        gateway_problems(&mut cluster, "") + &route_problems(&mut cluster, "default/shop"),
        ""
    );
    let status = &cluster.get("gateways", "edge")["status"];
    assert_eq!(
        status["addresses"],
        json!([{"type": "IPAddress", "value": NODE}])
    );
    assert_eq!(status["listeners"][0]["attachedRoutes"], 1);

    cluster.patch(
        "gateways",
        "edge",
        json!({"spec": {"gatewayClassName": "other"}}),
    );
    cluster.settle();
    assert_eq!(
        (cluster.names("services"), cluster.names("secrets")),
        ("web".into(), "".into())
    );
    assert_eq!(
        cluster.get("httproutes", "shop")["status"],
        json!({"parents": []})
    );
}

#[test]
fn nothing_is_withdrawn_while_a_kind_is_being_listed() {
    let mut cluster = cluster(json!([http("http", "")]));
    put(&mut cluster, "httproutes", "default/shop", route());
    let before = served(&mut cluster);
    let _ = cluster.manager.update(cluster.now, |cache| {
        cache.reset(&CachedKind::decoded::<HttpRoute>(), true)
    });
    put_service(&mut cluster, "default", "other");
    assert_eq!(served(&mut cluster), before);
}

#[test]
fn gateways_share_the_ports_of_the_nodes_but_not_hostnames() {
    let mut cluster = cluster(json!([http("http", "*.shop.example")]));
    let ssh = json!({"name": "ssh", "port": 22, "protocol": "TCP"});
    let listeners = json!([
        http("own", "blog.example"),
        http("taken", "www.shop.example"),
        ssh
    ]);
    put(
        &mut cluster,
        "gateways",
        "other/late",
        json!({"gatewayClassName": "orlop", "listeners": listeners}),
    );
    assert_eq!(
        served(&mut cluster),
        [
            "192.0.2.1:80 '*.shop.example'",
            "192.0.2.1:80 'blog.example'"
        ]
    );
    for path in ["/listeners/1", "/listeners/2"] {
        assert_eq!(
            problems(&mut cluster, "gateways", "other/late", path),
            "Programmed=False:Pending"
        );
    }
}

#[test]
fn gateway_on_the_addresses_of_the_nodes_also_serves_ingresses() {
    let mut cluster = cluster(json!([http("http", "gateway.example")]));
    let backend = json!({"service": {"name": "web", "port": {"name": "http"}}});
    put(
        &mut cluster,
        "ingresses",
        "default/old",
        json!({"defaultBackend": backend}),
    );
    let ingress = "80 '' old>default/web:http";
    let expected = [
        format!("0.0.0.0:{ingress}"),
        format!("{NODE}:{ingress}"),
        format!("{NODE}:80 'gateway.example'"),
    ];
    assert_eq!(served(&mut cluster), expected);
}

#[test]
fn invalid_gateways_say_why() {
    let address = |kind: &str| json!({"addresses": [{"type": kind, "value": "198.51.100.1"}]});
    for (spec, expected) in [
        (
            address("Hostname"),
            "Accepted=False:UnsupportedAddress Programmed=False:Invalid",
        ),
        (address("IPAddress"), "Programmed=False:AddressNotUsable"),
        (
            json!({"infrastructure": {"parametersRef": {}}}),
            "Accepted=False:InvalidParameters Programmed=False:Invalid",
        ),
        (
            json!({"listeners": [{"name": "dns", "port": 53, "protocol": "UDP"}]}),
            "Accepted=False:ListenersNotValid Programmed=False:Invalid",
        ),
    ] {
        let mut cluster = cluster(json!([http("http", "")]));
        cluster.patch("gateways", "edge", json!({"spec": spec}));
        assert_eq!(gateway_problems(&mut cluster, ""), expected);
        assert_eq!(served(&mut cluster), [""; 0]);
    }
}

#[test]
fn routes_attach_by_name_kind_namespace_and_hostname() {
    let mut open = http("open", "*.open.example");
    open["allowedRoutes"] =
        json!({"namespaces": {"from": "Selector", "selector": {"matchLabels": {"team": "a"}}}});
    let mut cluster = cluster(json!([http("own", "own.example"), open]));
    cluster.put(
        "namespaces",
        json!({"metadata": {"name": "other", "labels": {"team": "a"}}}),
    );
    for (key, section, hostname, expected) in [
        ("default/a", "own", "*.example", ""),
        ("other/b", "open", "x.open.example", ""),
        (
            "default/c",
            "unknown",
            "own.example",
            "Accepted=False:NoMatchingParent",
        ),
        (
            "other/d",
            "own",
            "own.example",
            "Accepted=False:NotAllowedByListeners",
        ),
        (
            "other/e",
            "open",
            "own.example",
            "Accepted=False:NoMatchingListenerHostname",
        ),
    ] {
        let mut parent = edge();
        parent["sectionName"] = json!(section);
        put(
            &mut cluster,
            "httproutes",
            key,
            json!({"parentRefs": [parent], "hostnames": [hostname], "rules": [{}]}),
        );
        assert_eq!(route_problems(&mut cluster, key), expected, "{key}");
    }
    put(&mut cluster, "tlsroutes", "default/tls", route());
    assert_eq!(
        problems(&mut cluster, "tlsroutes", "default/tls", "/parents/0"),
        "Accepted=False:NotAllowedByListeners"
    );
    assert_eq!(
        served(&mut cluster),
        [
            "192.0.2.1:80 '*.open.example' b>",
            "192.0.2.1:80 'own.example' a>"
        ]
    );

    cluster.patch(
        "namespaces",
        "other",
        json!({"metadata": {"labels": {"team": "b"}}}),
    );
    assert_eq!(served(&mut cluster)[0], "192.0.2.1:80 '*.open.example'");
}

#[test]
fn secret_of_another_namespace_is_published_only_while_a_grant_permits_it() {
    let mut cluster = cluster(json!([https(
        json!({"kind": "Secret", "namespace": "other", "name": "tls"})
    )]));
    put_certificate(&mut cluster, "other", "tls");
    let denied = "Programmed=False:Invalid ResolvedRefs=False:RefNotPermitted";
    for (from, to, expected) in [
        ("HTTPRoute", json!({"kind": "Secret"}), denied),
        ("Gateway", json!({"kind": "Secret", "name": "tls"}), ""),
        (
            "Gateway",
            json!({"kind": "Secret", "name": "another"}),
            denied,
        ),
        ("Gateway", json!({"kind": "Secret"}), ""),
        ("Gateway", json!({"kind": "Service"}), denied),
    ] {
        put_grant(&mut cluster, from, to);
        assert_eq!(gateway_problems(&mut cluster, "/listeners/0"), expected);
        assert_eq!(
            config(&mut cluster).certificates.is_empty(),
            expected == denied
        );
    }
}

#[test]
fn external_auth_is_enforced_or_closes_its_rule() {
    let mut cluster = cluster(json!([http("http", "")]));
    let missing = json!({"kind": "Service", "name": "missing", "port": 80});
    for (auth, reason) in [
        (
            json!({"protocol": "HTTP", "backendRef": web(), "http": {"path": "/check/"}}),
            None,
        ),
        (
            json!({"protocol": "HTTP", "backendRef": missing}),
            Some("BackendNotFound"),
        ),
        (
            json!({"protocol": "HTTP", "backendRef": web(), "forwardBody": {"maxSize": 1}}),
            Some("UnsupportedValue"),
        ),
        (
            json!({"protocol": "GRPC", "backendRef": web()}),
            Some("UnsupportedValue"),
        ),
    ] {
        let rule = json!({"backendRefs": [web()], "filters": [{"type": "ExternalAuth", "externalAuth": auth}]});
        put(
            &mut cluster,
            "httproutes",
            "default/shop",
            json!({"parentRefs": [edge()], "rules": [rule]}),
        );
        let expected = reason
            .map(|reason| format!("ResolvedRefs=False:{reason}"))
            .unwrap_or_default();
        assert_eq!(route_problems(&mut cluster, "default/shop"), expected);
        match (&http_routes(&mut cluster)[0].filters[..], reason) {
            ([Filter::ForwardAuth(auth)], None) => {
                assert_eq!(auth.url.0, "http://${http_host}/check$request_uri")
            }
            ([Filter::Unavailable(_)], Some(_)) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn invalid_rule_that_restricts_access_does_not_fall_through() {
    let mut cluster = cluster(json!([http("http", "")]));
    let path = json!({"type": "RegularExpression", "value": "/admin(?!/public).*"});
    let header = json!({"type": "RegularExpression", "name": "a", "value": "(?!b)"});
    let auth =
        json!({"type": "ExternalAuth", "externalAuth": {"protocol": "HTTP", "backendRef": web()}});
    let matches = json!([{"path": path, "headers": [header]}]);
    let rules = json!([{"matches": matches, "filters": [auth], "backendRefs": [web()]}, {"backendRefs": [web()]}]);
    put(
        &mut cluster,
        "httproutes",
        "default/shop",
        json!({"parentRefs": [edge()], "rules": rules}),
    );
    assert_eq!(
        route_problems(&mut cluster, "default/shop"),
        "PartiallyInvalid=True:UnsupportedValue"
    );
    let closed = http_routes(&mut cluster).remove(0);
    assert!(
        matches!(closed.filters[..], [Filter::Unavailable(_)])
            && closed.matches[0].validate().is_ok()
    );
    assert_eq!(closed.matches[0].path, PathMatch::Regex("/admin.*".into()));
}

#[test]
fn restricted_rule_behind_an_equal_public_one_is_reported() {
    let auth =
        json!({"type": "ExternalAuth", "externalAuth": {"protocol": "HTTP", "backendRef": web()}});
    let restricted =
        json!({"parentRefs": [edge()], "rules": [{"filters": [auth], "backendRefs": [web()]}]});
    for (older, newer, is_reported) in [
        (route(), restricted.clone(), true),
        (restricted, route(), false),
    ] {
        let mut cluster = cluster(json!([http("http", "")]));
        put(&mut cluster, "httproutes", "default/older", older);
        put(&mut cluster, "httproutes", "default/newer", newer);
        cluster.settle();
        let has_event = cluster
            .log
            .iter()
            .any(|event| event.contains("HTTPRoute/default/older has the same match"));
        assert_eq!(has_event, is_reported, "{:?}", cluster.log);
    }
}

#[test]
fn each_rule_has_its_own_session() {
    let mut cluster = cluster(json!([http("http", "")]));
    let rules = [
        json!({"absoluteTimeout": "1h", "cookieConfig": {"lifetimeType": "Permanent"}}),
        json!({"absoluteTimeout": "1h"}),
        json!({"type": "Header", "sessionName": "session"}),
    ];
    let rules = rules.map(|session| json!({"backendRefs": [web()], "sessionPersistence": session}));
    put(
        &mut cluster,
        "httproutes",
        "default/shop",
        json!({"parentRefs": [edge()], "rules": rules}),
    );
    let sessions = http_routes(&mut cluster)
        .into_iter()
        .map(|route| match &route.filters[..] {
            [Filter::Session(session)] => format!(
                "{} {:?}",
                session.name,
                session.cookie.as_ref().map(|cookie| cookie.max_age_seconds)
            ),
            other => panic!("{other:?}"),
        });
    let expected = [
        "orlop-default-shop-0 Some(Some(3600))",
        "orlop-default-shop-1 Some(None)",
        "session None",
    ];
    assert_eq!(Vec::from_iter(sessions), expected);
}

#[test]
fn invalid_backends_and_filters_get_status_500() {
    let mut cluster = cluster(json!([http("http", "")]));
    put_service(&mut cluster, "other", "web");
    let foreign = json!({"kind": "Service", "namespace": "other", "name": "web", "port": 80});
    for (rule, reason, services) in [
        (
            json!({"backendRefs": [web(), {"kind": "Service", "name": "web", "port": 81}]}),
            "BackendNotFound",
            "default/web:http,500",
        ),
        (
            json!({"backendRefs": [{"kind": "Bucket", "name": "web"}]}),
            "InvalidKind",
            "500",
        ),
        (
            json!({"backendRefs": [web()], "filters": [{"type": "ExtensionRef"}]}),
            "InvalidKind",
            "",
        ),
        (json!({"backendRefs": [foreign]}), "RefNotPermitted", "500"),
    ] {
        put(
            &mut cluster,
            "httproutes",
            "default/shop",
            json!({"parentRefs": [edge()], "rules": [rule]}),
        );
        assert_eq!(
            route_problems(&mut cluster, "default/shop"),
            format!("ResolvedRefs=False:{reason}")
        );
        assert_eq!(
            served(&mut cluster),
            [format!("{NODE}:80 '' shop>{services}")]
        );
        assert!(
            std::mem::take(&mut cluster.log)
                .iter()
                .any(|event| event.starts_with(reason))
        );
    }
    put_grant(&mut cluster, "HTTPRoute", json!({"kind": "Service"}));
    assert_eq!(
        served(&mut cluster),
        ["192.0.2.1:80 '' shop>other/web:http"]
    );
}

#[test]
fn invalid_rules_and_oversized_routes_leave_the_others_in_effect() {
    let mut cluster = cluster(json!([http("http", "")]));
    let invalid = json!({"matches": [{"path": {"type": "RegularExpression", "value": "("}}]});
    let huge = json!({"matches": [{"headers": [{"name": "a", "value": "a".repeat(1 << 20)}]}]});
    for (key, rules, expected) in [
        (
            "default/partly",
            json!([invalid, {"backendRefs": [web()]}]),
            "PartiallyInvalid=True:UnsupportedValue",
        ),
        (
            "default/wholly",
            json!([invalid]),
            "Accepted=False:UnsupportedValue",
        ),
        (
            "default/huge",
            json!([huge]),
            "Accepted=False:UnsupportedValue",
        ),
    ] {
        put(
            &mut cluster,
            "httproutes",
            key,
            json!({"parentRefs": [edge()], "rules": rules}),
        );
        assert_eq!(route_problems(&mut cluster, key), expected);
    }
    assert_eq!(
        served(&mut cluster),
        ["192.0.2.1:80 '' partly>default/web:http"]
    );
    assert_eq!(
        cluster.get("gateways", "edge")["status"]["listeners"][0]["attachedRoutes"],
        1
    );
}

#[test]
fn oversized_gateway_and_its_listeners_are_not_programmed() {
    let mut cluster = cluster(json!([http("http", &"a".repeat(1 << 20))]));
    for path in ["", "/listeners/0"] {
        assert_eq!(
            problems(&mut cluster, "gateways", "default/edge", path),
            "Programmed=False:Invalid"
        );
    }
}

#[test]
fn copies_of_routes_count_towards_the_limit_of_their_namespace() {
    let mut listeners: Vec<Value> = (0..64)
        .map(|number| http(&format!("l{number}"), &format!("h{number}.example")))
        .collect();
    listeners
        .iter_mut()
        .for_each(|listener| listener["allowedRoutes"] = json!({"namespaces": {"from": "All"}}));
    let mut cluster = cluster(listeners.into());
    // With a copy for each listener, it needs 10 MiB.
    let large = json!({"matches": [{"headers": [{"name": "a", "value": "a".repeat(160 << 10)}]}]});
    for (key, expected) in [
        ("default/z", ""),
        ("default/a", "Accepted=False:UnsupportedValue"),
        ("other/c", ""),
    ] {
        put(
            &mut cluster,
            "httproutes",
            key,
            json!({"parentRefs": [edge()], "rules": [large]}),
        );
        assert_eq!(route_problems(&mut cluster, key), expected);
    }
}

#[test]
fn grpc_methods_become_paths_and_use_http2() {
    let mut cluster = cluster(json!([http("http", "")]));
    let methods = [
        json!({"service": "a.B", "method": "C"}),
        json!({"service": "a.B"}),
        json!({"method": "C"}),
        json!({"type": "RegularExpression", "method": "C|D"}),
    ];
    let rule =
        json!({"matches": methods.map(|method| json!({"method": method})), "backendRefs": [web()]});
    put(
        &mut cluster,
        "grpcroutes",
        "default/rpc",
        json!({"parentRefs": [edge()], "rules": [rule]}),
    );
    let paths: Vec<PathMatch> = http_routes(&mut cluster)
        .remove(0)
        .matches
        .into_iter()
        .map(|each| each.path)
        .collect();
    let expected = [
        PathMatch::Exact("/a.B/C".into()),
        PathMatch::Prefix("/a.B".into()),
        PathMatch::GrpcMethod("C".into()),
        PathMatch::Regex("/(?:[^/]+)/(?:C|D)".into()),
    ];
    assert_eq!(paths, expected);
    assert_eq!(
        config(&mut cluster).services["default/web:http+h2"].protocol,
        BackendProtocol::Http2
    );
}

#[test]
fn conflicting_listeners_of_one_object_all_lose_and_otherwise_the_later_one() {
    let on_81 =
        |name: &str, protocol: &str| json!({"name": name, "port": 81, "protocol": protocol});
    let mut cluster = cluster(json!([
        http("a", "a.example"),
        on_81("http", "HTTP"),
        on_81("tcp", "TCP")
    ]));
    let conflict = |reason: &str| {
        format!("Accepted=False:{reason} Programmed=False:{reason} Conflicted=True:{reason}")
    };
    assert_eq!(
        gateway_problems(&mut cluster, ""),
        "Accepted=True:ListenersNotValid"
    );
    assert_eq!(
        gateway_problems(&mut cluster, "/listeners/1"),
        conflict("ProtocolConflict")
    );
    assert_eq!(
        gateway_problems(&mut cluster, "/listeners/2"),
        conflict("ProtocolConflict")
    );

    let listeners = json!([http("a", "a.example"), http("b", "b.example")]);
    put(
        &mut cluster,
        "listenersets",
        "default/set",
        json!({"parentRef": edge(), "listeners": listeners}),
    );
    let set_problems =
        |cluster: &mut FakeCluster, path| problems(cluster, "listenersets", "default/set", path);
    assert_eq!(
        set_problems(&mut cluster, ""),
        "Accepted=False:NotAllowed Programmed=False:NotAllowed"
    );
    assert_eq!(served(&mut cluster), ["192.0.2.1:80 'a.example'"]);

    cluster.patch(
        "gateways",
        "edge",
        json!({"spec": {"allowedListeners": {"namespaces": {"from": "Same"}}}}),
    );
    assert_eq!(
        set_problems(&mut cluster, "/listeners/0"),
        conflict("HostnameConflict")
    );
    assert_eq!(
        served(&mut cluster),
        ["192.0.2.1:80 'a.example'", "192.0.2.1:80 'b.example'"]
    );
}

#[test]
fn listener_without_a_valid_ca_for_clients_accepts_nobody() {
    let mut cluster = cluster(json!([https(json!({"kind": "Secret", "name": "tls"}))]));
    let ca = put_certificate(&mut cluster, "default", "tls");
    put(&mut cluster, "httproutes", "default/shop", route());
    let validation = json!({"caCertificateRefs": [{"kind": "ConfigMap", "name": "ca"}]});
    cluster.patch(
        "gateways",
        "edge",
        json!({"spec": {"tls": {"frontend": {"default": {"validation": validation}}}}}),
    );
    let expected = "Accepted=False:NoValidCACertificate Programmed=False:Invalid ResolvedRefs=False:InvalidCACertificateRef";
    assert_eq!(gateway_problems(&mut cluster, "/listeners/0"), expected);
    assert_eq!(served(&mut cluster), [""; 0]);

    cluster.put(
        "configmaps",
        json!({"metadata": {"name": "ca"}, "data": {"ca.crt": ca}}),
    );
    let protocol = config(&mut cluster)
        .listeners
        .remove(0)
        .hosts
        .remove(0)
        .protocol;
    let Protocol::Https(tls, routes) = protocol else {
        panic!("not HTTPS")
    };
    assert_eq!(
        (tls.client_validation.unwrap().ca_pem, routes.len()),
        (ca, 1)
    );
}

#[test]
fn backend_with_an_invalid_tls_policy_is_never_reached_in_plain_text() {
    let mut cluster = cluster(json!([http("http", "")]));
    put(&mut cluster, "httproutes", "default/shop", route());
    let policy = |hostname: &str, section: Option<&str>| {
        let validation = json!({"hostname": hostname, "caCertificateRefs": [{"kind": "ConfigMap", "name": "ca"}]});
        json!({"targetRefs": [{"kind": "Service", "name": "web", "sectionName": section}], "validation": validation})
    };
    let policy_problems = |cluster: &mut FakeCluster, key| {
        problems(cluster, "backendtlspolicies", key, "/ancestors/0")
    };
    let server_name = |cluster: &mut FakeCluster| {
        config(cluster)
            .services
            .into_values()
            .find_map(|service| service.tls)
            .unwrap()
            .server_name
    };
    put(
        &mut cluster,
        "backendtlspolicies",
        "default/old",
        policy("old.example", None),
    );
    let expected = "Accepted=False:NoValidCACertificate ResolvedRefs=False:InvalidCACertificateRef";
    assert_eq!(policy_problems(&mut cluster, "default/old"), expected);
    assert_eq!(served(&mut cluster), ["192.0.2.1:80 '' shop>500"]);

    let ca = put_certificate(&mut cluster, "default", "unused");
    cluster.put(
        "configmaps",
        json!({"metadata": {"name": "ca"}, "data": {"ca.crt": ca}}),
    );
    put(
        &mut cluster,
        "backendtlspolicies",
        "default/new",
        policy("new.example", None),
    );
    assert_eq!(
        policy_problems(&mut cluster, "default/new"),
        "Accepted=False:Conflicted"
    );
    assert_eq!(server_name(&mut cluster), "old.example");
    put(
        &mut cluster,
        "backendtlspolicies",
        "default/port",
        policy("port.example", Some("http")),
    );
    assert_eq!(server_name(&mut cluster), "port.example");
}

#[test]
fn status_entries_of_other_controllers_keep_their_content_and_position() {
    let mut cluster = cluster(json!([http("http", "")]));
    put(&mut cluster, "httproutes", "default/shop", route());
    cluster.settle();
    let own = cluster.get("httproutes", "shop")["status"]["parents"][0].clone();
    let foreign =
        json!({"controllerName": "example.com/mesh", "parentRef": edge(), "conditions": []});
    for parents in [json!([own, foreign]), json!([foreign, own])] {
        cluster.advance(60);
        cluster.patch(
            "httproutes",
            "shop",
            json!({"status": {"parents": parents}}),
        );
        cluster.settle();
        assert_eq!(
            cluster.get("httproutes", "shop")["status"]["parents"],
            parents
        );
    }
    let condition = json!({"type": "example.com/DNS", "status": "True"});
    cluster.patch(
        "gateways",
        "edge",
        json!({"status": {"conditions": [condition]}}),
    );
    cluster.settle();
    let conditions = items(&cluster.get("gateways", "edge")["status"]["conditions"]);
    assert_eq!((&conditions[0], conditions.len()), (&condition, 4));
}

#[test]
fn source_ranges_reach_the_listeners_and_fail_closed() {
    let mut cluster = cluster(json!([http("http", "")]));
    for (text, expected) in [("203.0.113.0/24, 2001:db8::/32", 2), ("office", 0)] {
        let annotations = json!({gateway_core::addresses::SOURCE_RANGES_ANNOTATION: text});
        cluster.patch(
            "gateways",
            "edge",
            json!({"spec": {"infrastructure": {"annotations": annotations}}}),
        );
        let config = config(&mut cluster);
        assert_eq!(
            config.listeners[0].hosts[0]
                .source_ranges
                .as_ref()
                .map(Vec::len),
            Some(expected)
        );
    }
}

#[test]
fn restriction_on_a_kind_that_cannot_enforce_it_fails_closed() {
    for (plural, name, key) in [
        ("gatewayclasses", "orlop", "orlop.dev/allow-source-ranges"),
        ("gateways", "edge", "orlop.dev/allow-source-ranges"),
        (
            "httproutes",
            "shop",
            "nginx.ingress.kubernetes.io/whitelist-source-range",
        ),
        ("httproutes", "shop", "konghq.com/plugins"),
        ("services", "web", "orlop.dev/allow-source-ranges"),
        (
            "services",
            "web",
            "traefik.ingress.kubernetes.io/service.middlewares",
        ),
    ] {
        let mut cluster = cluster(json!([http("http", "")]));
        put(&mut cluster, "httproutes", "default/shop", route());
        cluster.settle();
        cluster.patch(
            plural,
            name,
            json!({"metadata": {"annotations": {key: "10.0.0.0/8"}}}),
        );
        if plural.starts_with("gateway") {
            assert!(served(&mut cluster).is_empty(), "{plural}");
            assert!(
                gateway_problems(&mut cluster, "").contains("Accepted=False:Invalid"),
                "{plural}"
            );
        } else {
            let found = http_routes(&mut cluster).remove(0);
            let is_blocked = matches!(found.filters[..], [Filter::Unavailable(_)]);
            assert!(is_blocked || found.backends[0].service.is_none(), "{key}");
            assert_eq!(
                route_problems(&mut cluster, "default/shop"),
                "ResolvedRefs=False:UnsupportedValue"
            );
        }
    }
}
