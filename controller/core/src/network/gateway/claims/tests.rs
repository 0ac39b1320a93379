//! Tests of the owners of hostnames and ports, and of certificates, by requests to the resulting
//! configuration.

use std::net::{IpAddr, SocketAddr};

use api_typed::gateway_api::{GROUP, GatewayClass};
use gateway_core::forwarded::TrustedProxies;
use gateway_core::plan::{Action, Connection, Context, Handshake, plan_request};
use gateway_core::router::Router;
use k8s_openapi::ByteString;
use serde_json::{Value, json};

use super::*;
use crate::fake_cluster::FakeCluster;
use crate::framework::cache::Key;
use crate::framework::controller::Controller as _;
use crate::framework::write::RestMapping;
use crate::network::gateway::classes::ClassController;
use crate::network::gateway::gateway_api::GatewayController;
use crate::network::gateway::ingress::IngressController;
use crate::network::gateway::test_cluster::{self, NODE, config, put_certificate, put_service};
use crate::network::load_balancer::LoadBalancerController;

fn cluster() -> FakeCluster {
    let controllers = [
        ClassController::NAME,
        GatewayController::NAME,
        IngressController::NAME,
        LoadBalancerController::NAME,
    ];
    let mut cluster = test_cluster::cluster(&controllers);
    cluster.serve(&[RestMapping::of::<GatewayClass>()]);
    put_service(&mut cluster, "other", "web");
    cluster
}

/// Stores the object `NAMESPACE/NAME`, and lets the controllers finish.
fn put(cluster: &mut FakeCluster, plural: &str, key: &str, spec: Value) {
    let (namespace, name) = key.split_once('/').unwrap();
    cluster.advance(1);
    cluster.put(
        plural,
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}),
    );
    cluster.settle();
}

fn ingress(host: &str, path: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"pathType": "Prefix", "path": path, "backend": backend}]);
    json!({"ingressClassName": "orlop", "rules": [{"host": host, "http": {"paths": paths}}]})
}

/// Stores the Gateway `edge` with a listener without a hostname.
fn put_gateway(cluster: &mut FakeCluster, namespace: &str, protocol: &str, port: u16) {
    let listener = json!({
        "name": "l",
        "port": port,
        "protocol": protocol,
        "allowedRoutes": {"namespaces": {"from": "All"}},
    });
    put(
        cluster,
        "gateways",
        &format!("{namespace}/edge"),
        json!({"gatewayClassName": "orlop", "listeners": [listener]}),
    );
}

fn route(gateway_namespace: &str, hostnames: &[&str]) -> Value {
    let parent =
        json!({"group": GROUP, "kind": "Gateway", "namespace": gateway_namespace, "name": "edge"});
    let backend = json!({"kind": "Service", "name": "web", "port": 80});
    json!({"parentRefs": [parent], "hostnames": hostnames, "rules": [{"backendRefs": [backend]}]})
}

/// Returns the namespace of the backend, the status of a redirect, or `none`. A trusted proxy sends
/// `forwarded`.
fn request(cluster: &mut FakeCluster, url: &str, forwarded: Option<&str>) -> String {
    let config = config(cluster);
    let url = url.parse::<http::Uri>().unwrap();
    let router = Router::new(&config);
    let name = url.host().unwrap();
    let is_tls = url.scheme_str() == Some("https");
    let listener = SocketAddr::new(NODE.parse().unwrap(), if is_tls { 443 } else { 80 });
    let Some(host) = router
        .listener(listener)
        .and_then(|listener| listener.host(name))
    else {
        return "none".into();
    };
    let tls = is_tls.then(|| Handshake {
        hostname: host.hostname.clone(),
        client_validation: None,
        certificate: None,
    });
    let connection = Connection {
        listener,
        peer: IpAddr::from([10, 0, 0, 1]).into(),
        tls,
    };
    let mut request = http::Request::get(url.path()).header("host", name);
    if let Some(scheme) = forwarded {
        request = request.header("x-forwarded-proto", scheme);
    }
    let proxies = TrustedProxies {
        forwarded_headers: vec!["10.0.0.0/8".parse().unwrap()],
        ..TrustedProxies::default()
    };
    let context = Context {
        router: &router,
        acme: &config.acme,
        trusted_proxies: &proxies,
        services: &config.services,
        unix_time: || 1000,
    };
    let (mut head, ()) = request.body(()).unwrap().into_parts();
    match plan_request(context, &connection, &mut head, &mut || 0).action {
        Ok(Action::Forward(service, ..)) => service.split('/').next().unwrap().to_owned(),
        Ok(Action::Respond(response)) => response.status().as_str().to_owned(),
        _ => "none".into(),
    }
}

fn get(cluster: &mut FakeCluster, url: &str) -> String {
    request(cluster, url, None)
}

#[track_caller]
fn check_event(cluster: &mut FakeCluster, text: &str) {
    cluster.settle();
    assert!(
        cluster.log.iter().any(|event| event.contains(text)),
        "{:#?}",
        cluster.log
    );
}

fn annotate(cluster: &mut FakeCluster, name: &str, key: &str, value: &str) {
    cluster.patch(
        "ingresses",
        name,
        json!({"metadata": {"annotations": {key: value}}}),
    );
}

fn with_tls(mut spec: Value, hosts: &[&str]) -> Value {
    spec["tls"] = json!([{"hosts": hosts, "secretName": "tls"}]);
    spec
}

#[test]
fn time_of_a_port_is_that_of_its_first_use() {
    let mut cluster = cluster();
    let times = |cluster: &mut FakeCluster| {
        cluster.settle();
        let record = |secret: &Value| {
            serde_json::from_str::<Record>(
                secret["metadata"]["annotations"][RECORD_ANNOTATION].as_str()?,
            )
            .ok()
        };
        let secrets = cluster.list("secrets");
        BTreeSet::from_iter(
            secrets
                .iter()
                .filter_map(record)
                .flat_map(|record| record.ports_since),
        )
    };
    put(
        &mut cluster,
        "ingresses",
        "default/first",
        ingress("a.example", "/"),
    );
    let first = (80, cluster.now.as_second());
    put(
        &mut cluster,
        "ingresses",
        "other/second",
        ingress("b.example", "/"),
    );
    cluster.delete("ingresses", "first");
    put_gateway(&mut cluster, "default", "HTTP", 8080);
    cluster.advance(60);
    let listener = json!({"name": "l", "port": 8443, "protocol": "HTTP"});
    cluster.patch(
        "gateways",
        "edge",
        json!({"spec": {"listeners": [listener]}}),
    );
    let edited = (8443, cluster.now.as_second());
    assert_eq!(times(&mut cluster), BTreeSet::from([first, edited]));
}

#[test]
fn other_namespace_gets_a_path_only_while_the_owner_allows_it() {
    let mut cluster = cluster();
    put(
        &mut cluster,
        "ingresses",
        "default/shop",
        ingress("a.example", "/"),
    );
    put(
        &mut cluster,
        "ingresses",
        "other/late",
        ingress("a.example", "/login"),
    );
    check_event(
        &mut cluster,
        "the hostname a.example is not served, because it belongs to Ingress default/shop",
    );
    check_event(
        &mut cluster,
        "Ingress other/late asks for the hostname a.example too",
    );
    for (shared_with, expected) in [
        ("", "default"),
        ("x, other", "other"),
        ("x", "default"),
        ("*", "other"),
    ] {
        annotate(&mut cluster, "shop", SHARE_ANNOTATION, shared_with);
        assert_eq!(
            get(&mut cluster, "http://a.example/login"),
            expected,
            "{shared_with}"
        );
    }
}

#[test]
fn hostname_stays_with_the_namespace_that_has_used_it_first() {
    let mut cluster = cluster();
    put(
        &mut cluster,
        "ingresses",
        "default/old",
        ingress("b.example", "/"),
    );
    put(
        &mut cluster,
        "ingresses",
        "other/shop",
        ingress("a.example", "/"),
    );
    cluster.patch(
        "ingresses",
        "old",
        json!({"spec": ingress("a.example", "/")}),
    );
    cluster.restart();
    assert_eq!(get(&mut cluster, "http://a.example/"), "other");
    put(
        &mut cluster,
        "ingresses",
        "other/renamed",
        ingress("a.example", "/"),
    );
    for (name, expected) in [("shop", "other"), ("renamed", "default")] {
        cluster.remove("ingresses", &Key::new("other", name));
        assert_eq!(get(&mut cluster, "http://a.example/"), expected);
    }
}

#[test]
fn older_wildcard_owns_the_names_that_it_matches() {
    let mut cluster = cluster();
    put(
        &mut cluster,
        "ingresses",
        "default/all",
        ingress("*.example", "/"),
    );
    put(
        &mut cluster,
        "ingresses",
        "other/one",
        ingress("a.example", "/"),
    );
    put(
        &mut cluster,
        "ingresses",
        "other/deeper",
        ingress("b.a.example", "/"),
    );
    assert_eq!(get(&mut cluster, "http://a.example/"), "default");
    assert_eq!(get(&mut cluster, "http://b.a.example/"), "other");
}

#[test]
fn newer_wildcard_or_rule_without_a_hostname_gets_only_other_names() {
    for host in ["*.example", ""] {
        let mut cluster = cluster();
        put(
            &mut cluster,
            "ingresses",
            "default/shop",
            ingress("a.example", "/shop"),
        );
        put(&mut cluster, "ingresses", "other/all", ingress(host, "/"));
        assert_eq!(
            get(&mut cluster, "http://a.example/login"),
            "none",
            "{host}"
        );
        assert_eq!(
            get(&mut cluster, "http://b.example/login"),
            "other",
            "{host}"
        );
    }
}

#[test]
fn route_keeps_its_hostname_against_ingresses_but_not_within_its_gateway() {
    let mut cluster = cluster();
    put_gateway(&mut cluster, "default", "HTTP", 80);
    put(
        &mut cluster,
        "httproutes",
        "default/shop",
        route("default", &["a.example"]),
    );
    for (key, host) in [
        ("other/exact", "a.example"),
        ("other/wildcard", "*.example"),
    ] {
        put(&mut cluster, "ingresses", key, ingress(host, "/"));
        assert_eq!(get(&mut cluster, "http://a.example/"), "default", "{host}");
    }
    let mut login = route("default", &["a.example"]);
    login["rules"][0]["matches"] = json!([{"path": {"type": "PathPrefix", "value": "/login"}}]);
    put(&mut cluster, "httproutes", "other/login", login);
    assert_eq!(get(&mut cluster, "http://a.example/login"), "other");
}

#[test]
fn ingress_keeps_its_hostname_and_port_against_gateways() {
    let mut cluster = cluster();
    put_certificate(&mut cluster, "default", "tls");
    let mut spec = ingress("a.example", "/");
    spec["tls"] = json!([{"secretName": "tls"}]);
    put(&mut cluster, "ingresses", "default/shop", spec);
    put_gateway(&mut cluster, "other", "HTTP", 80);
    put(
        &mut cluster,
        "httproutes",
        "other/late",
        route("other", &["a.example"]),
    );
    check_event(
        &mut cluster,
        "HostnameConflict: the hostname a.example is not served",
    );
    assert_eq!(get(&mut cluster, "http://a.example/"), "default");

    put_gateway(&mut cluster, "third", "TCP", 443);
    check_event(
        &mut cluster,
        "port 443 is not served, because Ingress default/shop uses it with another protocol",
    );
    check_event(&mut cluster, "Gateway third/edge asks for port 443 too");
    assert_eq!(get(&mut cluster, "https://a.example/"), "default");
}

#[test]
fn redirect_leads_only_to_a_place_that_serves_the_request() {
    let mut cluster = cluster();
    let mut spec = ingress("a.example", "/");
    spec["tls"] = json!([{"secretName": "tls"}]);
    put(&mut cluster, "ingresses", "default/shop", spec);
    annotate(&mut cluster, "shop", "orlop.dev/ssl-redirect", "true");
    let outcomes = |cluster: &mut FakeCluster| {
        [None, Some("http"), Some("https")]
            .map(|scheme| request(cluster, "http://a.example/", scheme))
    };
    assert_eq!(outcomes(&mut cluster), ["default", "308", "default"]);
    put_certificate(&mut cluster, "default", "tls");
    assert_eq!(outcomes(&mut cluster), ["308", "308", "default"]);
}

#[test]
fn solver_of_cert_manager_is_reached_without_the_filters_of_the_hostname() {
    const PATH: &str = "/.well-known/acme-challenge/t0-_";
    for (class, name) in [
        ("orlop", "solver"),
        ("orlop", "shop"),
        ("nginx", "solver"),
        ("nginx", "shop"),
    ] {
        let mut cluster = cluster();
        put_certificate(&mut cluster, "default", "tls");
        put_service(&mut cluster, "default", "cm-acme-http-solver-x");
        let mut spec = ingress("a.example", "/");
        (spec["tls"], spec["ingressClassName"]) = (json!([{"secretName": "tls"}]), json!(class));
        let backend = json!({"service": {"name": "cm-acme-http-solver-x", "port": {"number": 80}}});
        let path = json!({"pathType": "ImplementationSpecific", "path": PATH, "backend": backend});
        if name == "shop" {
            spec["rules"][0]["http"]["paths"]
                .as_array_mut()
                .unwrap()
                .insert(0, path);
        } else {
            let rules = json!([{"host": "a.example", "http": {"paths": [path]}}]);
            put(
                &mut cluster,
                "ingresses",
                "default/solver",
                json!({"ingressClassName": class, "rules": rules}),
            );
        }
        put(&mut cluster, "ingresses", "default/shop", spec);
        annotate(&mut cluster, "shop", "orlop.dev/ssl-redirect", "true");
        if class == "nginx" {
            for (key, value) in [
                ("rewrite-target", "/x"),
                ("auth-url", "http://web.default.svc/auth"),
            ] {
                annotate(
                    &mut cluster,
                    "shop",
                    &format!("nginx.ingress.kubernetes.io/{key}"),
                    value,
                );
            }
        }
        assert_eq!(
            get(&mut cluster, &format!("http://a.example{PATH}")),
            "default",
            "{class} {name}"
        );
        assert_eq!(
            get(&mut cluster, &format!("http://a.example{PATH}/x")),
            "308",
            "{class} {name}"
        );
    }
}

#[test]
fn default_certificate_serves_hosts_without_a_usable_one() {
    for (entry, event) in [
        (json!({}), "has no secretName"),
        (json!({"secretName": "tls"}), "does not exist"),
    ] {
        let mut cluster = cluster();
        let mut spec = ingress("a.example", "/");
        spec["tls"] = json!([entry]);
        put(&mut cluster, "ingresses", "default/shop", spec);
        check_event(&mut cluster, event);
        let certificate = put_certificate(&mut cluster, "kube-system", "default-certificate");
        assert_eq!(
            config(&mut cluster).certificates["kube-system/default-certificate"].chain_pem,
            certificate
        );
        assert_eq!(get(&mut cluster, "https://a.example/"), "default");
    }
}

#[test]
fn each_reason_for_an_unusable_certificate_is_an_event() {
    let mut cluster = cluster();
    let key = rcgen::KeyPair::generate().unwrap();
    let put_secret = |cluster: &mut FakeCluster,
                      name: &str,
                      (first, last): (i32, i32),
                      secret_key: &rcgen::KeyPair| {
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        (params.not_before, params.not_after) = (
            rcgen::date_time_ymd(first, 1, 1),
            rcgen::date_time_ymd(last, 1, 1),
        );
        let chain = params.self_signed(&key).unwrap().pem();
        let key = secret_key.serialize_pem();
        let data = json!({"tls.crt": ByteString(chain.into()), "tls.key": ByteString(key.into())});
        cluster.put(
            "secrets",
            json!({"metadata": {"name": "tls"}, "type": "Opaque", "data": data}),
        );
    };
    put_secret(&mut cluster, "*.example", (2020, 2024), &key);
    let mut spec = ingress("a.example", "/");
    spec["tls"] = json!([{"secretName": "tls"}]);
    put(&mut cluster, "ingresses", "default/shop", spec);
    assert_eq!(
        (config(&mut cluster).certificates.len(), cluster.log.len()),
        (1, 0)
    );
    cluster.advance(60 * 24 * 60 * 60);
    check_event(
        &mut cluster,
        "the certificate in Secret default/tls expired at 2024-01-01",
    );

    put_secret(&mut cluster, "a.example", (2030, 2040), &key);
    check_event(&mut cluster, "is not valid before 2030-01-01");
    put_secret(&mut cluster, "b.example", (2020, 2040), &key);
    check_event(&mut cluster, "is not valid for a.example");
    put_secret(
        &mut cluster,
        "a.example",
        (2020, 2040),
        &rcgen::KeyPair::generate().unwrap(),
    );
    check_event(
        &mut cluster,
        "has a key in tls.key that does not belong to the first certificate",
    );
}

#[test]
fn wildcard_withdraws_a_name_from_guests_that_share_it_with_each_other() {
    let mut cluster = cluster();
    put_service(&mut cluster, "third", "web");
    for (namespace, host) in [
        ("default", "*.example"),
        ("other", "a.example"),
        ("third", "a.example"),
    ] {
        let metadata =
            json!({"namespace": namespace, "name": "x", "annotations": {SHARE_ANNOTATION: "*"}});
        cluster.put(
            "ingresses",
            json!({"metadata": metadata, "spec": ingress(host, "/")}),
        );
        cluster.settle();
    }
    assert_eq!(get(&mut cluster, "http://a.example/"), "other");
    annotate(&mut cluster, "x", SHARE_ANNOTATION, "");
    assert_eq!(get(&mut cluster, "http://a.example/"), "default");
}

#[test]
fn first_of_an_ingress_and_a_route_in_one_namespace_has_the_hostname() {
    let objects = [
        ("ingresses", ingress("a.example", "/"), "Ingress"),
        ("httproutes", route("default", &["a.example"]), "HTTPRoute"),
    ];
    for (first, second) in [(&objects[0], &objects[1]), (&objects[1], &objects[0])] {
        let mut cluster = cluster();
        put_gateway(&mut cluster, "default", "HTTP", 80);
        put(&mut cluster, first.0, "default/first", first.1.clone());
        put(&mut cluster, second.0, "default/second", second.1.clone());
        check_event(
            &mut cluster,
            &format!(
                "is not served on a port on which {} default/first has it",
                first.2
            ),
        );
        check_event(
            &mut cluster,
            &format!(
                "{} default/second asks for the hostname a.example too",
                second.2
            ),
        );
        let is_served =
            |cluster: &mut FakeCluster| test_cluster::served(cluster).concat().contains("second>");
        assert!(!is_served(&mut cluster));
        cluster.remove(first.0, &Key::new("default", "first"));
        assert!(is_served(&mut cluster));
    }
}

#[test]
fn owner_keeps_its_hostnames_while_it_cannot_serve_them() {
    let mut cluster = cluster();
    let listener = |port: u16, hostname: &str| {
        json!({
            "name": port.to_string(),
            "port": port,
            "protocol": "HTTP",
            "hostname": hostname,
        })
    };
    let gateway = json!({
        "gatewayClassName": "orlop",
        "listeners": [listener(80, ""), listener(81, "b.example")],
    });
    put(&mut cluster, "gateways", "default/edge", gateway);
    put(
        &mut cluster,
        "httproutes",
        "default/shop",
        route("default", &["a.example"]),
    );
    put(
        &mut cluster,
        "ingresses",
        "default/blog",
        ingress("c.example", "/"),
    );
    for name in ["a", "b", "c"] {
        put(
            &mut cluster,
            "ingresses",
            &format!("other/{name}"),
            ingress(&format!("{name}.example"), "/"),
        );
    }
    cluster.patch(
        "gateways",
        "edge",
        json!({"spec": {"infrastructure": {"parametersRef": {}}}}),
    );
    cluster.patch(
        "ingresses",
        "blog",
        json!({"spec": {"rules": vec![json!({"host": "c.example"}); 1001]}}),
    );
    let outcomes = |cluster: &mut FakeCluster| {
        ["a", "b", "c"].map(|name| get(cluster, &format!("http://{name}.example/")))
    };
    assert_eq!(outcomes(&mut cluster), ["none"; 3]);
    cluster.delete("gateways", "edge");
    assert_eq!(outcomes(&mut cluster), ["none", "other", "none"]);
    put_gateway(&mut cluster, "default", "HTTP", 80);
    assert_eq!(get(&mut cluster, "http://a.example/"), "default");
    cluster.patch(
        "httproutes",
        "shop",
        json!({"spec": {"hostnames": ["d.example"]}}),
    );
    assert_eq!(get(&mut cluster, "http://a.example/"), "other");
}

#[test]
fn name_of_a_www_redirect_has_an_owner() {
    let mut cluster = cluster();
    put(
        &mut cluster,
        "ingresses",
        "default/shop",
        with_tls(ingress("a.example", "/"), &["*.a.example"]),
    );
    annotate(
        &mut cluster,
        "shop",
        "nginx.ingress.kubernetes.io/from-to-www-redirect",
        "true",
    );
    cluster.settle();
    put(
        &mut cluster,
        "ingresses",
        "other/late",
        ingress("www.a.example", "/"),
    );
    for url in ["http://www.a.example/", "https://www.a.example/"] {
        assert_eq!(get(&mut cluster, url), "308", "{url}");
    }
}

#[test]
fn wildcard_in_the_tls_settings_takes_only_the_hostnames_of_its_namespace() {
    let mut cluster = cluster();
    for (key, host) in [("default/shop", "a.example"), ("other/shop", "b.example")] {
        put(
            &mut cluster,
            "ingresses",
            key,
            with_tls(ingress(host, "/"), &["*.example"]),
        );
    }
    put(
        &mut cluster,
        "ingresses",
        "other/blog",
        ingress("c.example", "/"),
    );
    for (name, expected) in [("a", "default"), ("b", "other"), ("c", "other")] {
        for scheme in ["http", "https"] {
            assert_eq!(
                get(&mut cluster, &format!("{scheme}://{name}.example/")),
                expected,
                "{scheme} {name}"
            );
        }
    }
}

#[test]
fn default_certificate_serves_hosts_without_tls_settings_as_their_controller_does() {
    const ENTRYPOINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
    for (class, host, entrypoints, expected) in [
        ("orlop", "a.example", None, "none"),
        ("nginx", "a.example", None, "default"),
        ("nginx", "b.example", None, "none"),
        ("traefik", "b.example", Some("websecure"), "default"),
    ] {
        let mut cluster = cluster();
        put_certificate(&mut cluster, "kube-system", "default-certificate");
        let mut spec = ingress(host, "/");
        spec["ingressClassName"] = json!(class);
        put(&mut cluster, "ingresses", "default/shop", spec);
        cluster.patch(
            "ingresses",
            "shop",
            json!({"metadata": {"annotations": {ENTRYPOINTS: entrypoints}}}),
        );
        assert_eq!(
            get(&mut cluster, &format!("https://{host}/")),
            expected,
            "{class} {host}"
        );
    }
}

#[test]
fn tls_settings_of_another_namespace_apply_only_to_its_guests() {
    for (host, is_older, expected) in [
        ("", true, "none"),
        ("*.example", false, "none"),
        ("*.example", true, "other"),
    ] {
        let mut cluster = cluster();
        put_certificate(&mut cluster, "default", "tls");
        if !is_older {
            put(
                &mut cluster,
                "ingresses",
                "other/shop",
                ingress("a.example", "/"),
            );
        }
        put(
            &mut cluster,
            "ingresses",
            "default/all",
            with_tls(ingress(host, "/"), &[]),
        );
        annotate(&mut cluster, "all", SHARE_ANNOTATION, "other");
        put(
            &mut cluster,
            "ingresses",
            "other/shop",
            ingress("a.example", "/"),
        );
        assert_eq!(
            get(&mut cluster, "https://a.example/"),
            expected,
            "{host} {is_older}"
        );
    }
}

#[test]
fn client_certificates_are_not_required_for_the_hostless_rules_of_others() {
    let mut cluster = cluster();
    let ca = ByteString(put_certificate(&mut cluster, "default", "tls").into());
    cluster.patch("secrets", "tls", json!({"data": {"ca.crt": ca}}));
    put(
        &mut cluster,
        "ingresses",
        "default/strict",
        with_tls(ingress("", "/strict"), &[]),
    );
    annotate(&mut cluster, "strict", "orlop.dev/client-ca-secret", "tls");
    put(&mut cluster, "ingresses", "other/open", ingress("", "/"));
    check_event(&mut cluster, "each rule needs a host");
    assert_eq!(get(&mut cluster, "https://a.example/"), "other");
}

#[test]
fn shared_gateway_passes_no_other_hostname_of_its_namespace_to_guests() {
    let mut cluster = cluster();
    put_certificate(&mut cluster, "default", "tls");
    put(
        &mut cluster,
        "ingresses",
        "default/admin",
        ingress("a.example", "/"),
    );
    let listener = json!({
        "name": "l",
        "port": 443,
        "protocol": "HTTPS",
        "allowedRoutes": {"namespaces": {"from": "All"}},
        "tls": {"certificateRefs": [{"kind": "Secret", "name": "tls"}]},
    });
    put(
        &mut cluster,
        "gateways",
        "default/edge",
        json!({"gatewayClassName": "orlop", "listeners": [listener]}),
    );
    put(
        &mut cluster,
        "httproutes",
        "other/all",
        route("default", &[]),
    );
    assert_eq!(get(&mut cluster, "https://a.example/"), "none");
    assert_eq!(get(&mut cluster, "https://b.example/"), "other");
}
