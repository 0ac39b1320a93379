//! Requests to the router of a node, for the Ingresses in `annotations.txt`.

use api_typed::gateway_api::HttpRoute;
use gateway_core::forwarded::TrustedProxies;
use gateway_core::model::{BackendProtocol, Config, Filter, Protocol, Route};
use gateway_core::plan::{Action, Check, Connection, Context, plan_request};
use gateway_core::router::Router;
use k8s_openapi::ByteString;
use serde_json::{Map, Value, json};

use super::{backend, cluster};
use crate::fake_cluster::FakeCluster;
use crate::framework::cache::CachedKind;
use crate::network::gateway::test_cluster::{config, put_certificate, put_service};

/// Password `password` of the user `admin`.
const HTPASSWD: &str = "admin:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";

fn put_secret(cluster: &mut FakeCluster, name: &str, key: &str, value: &str) {
    cluster.put(
        "secrets",
        json!({"metadata": {"name": name}, "data": {key: ByteString(value.into())}}),
    );
}

fn prepared_cluster() -> FakeCluster {
    let mut cluster = cluster();
    for name in ["admin", "auth", "next"] {
        put_service(&mut cluster, "default", name);
    }
    let ca = put_certificate(&mut cluster, "default", "tls");
    put_secret(&mut cluster, "ca", "ca.crt", &ca);
    put_secret(&mut cluster, "users", "auth", HTPASSWD);
    let data =
        json!({"username": ByteString("admin".into()), "password": ByteString("a:b".into())});
    cluster.put(
        "secrets",
        json!({"metadata": {"name": "login"}, "data": data}),
    );
    cluster
}

/// Parses `KEY=VALUE`.
fn annotation(pair: &str) -> (String, Value) {
    let (key, value) = pair.split_once('=').unwrap();
    let key = key
        .replace("N/", "nginx.ingress.kubernetes.io/")
        .replace("T/", "traefik.ingress.kubernetes.io/");
    (key, json!(value))
}

/// Creates an Ingress for `a.example` or `HOST` from
/// `NAME CLASS [tls] [@HOST] PATH>SERVICE… | KEY=VALUE…`.
fn put_ingress(cluster: &mut FakeCluster, text: &str) {
    let mut parts = text.split(" | ");
    let words: Vec<&str> = parts.next().unwrap().split(' ').collect();
    let paths = words
        .iter()
        .filter_map(|word| word.rsplit_once('>'))
        .map(|(path, service)| {
            let (kind, path) = path
                .strip_prefix('~')
                .map_or(("Prefix", path), |path| ("ImplementationSpecific", path));
            json!({"pathType": kind, "path": path, "backend": backend(service)})
        });
    let annotations: Map<String, Value> = parts.map(annotation).collect();
    let host = words
        .iter()
        .find_map(|word| word.strip_prefix('@'))
        .unwrap_or("a.example");
    let rule = json!({
        "host": (!host.is_empty()).then_some(host),
        "http": {"paths": paths.collect::<Vec<_>>()},
    });
    let tls = words
        .contains(&"tls")
        .then(|| json!([{"hosts": ["a.example"], "secretName": "tls"}]));
    let spec = json!({"ingressClassName": words[1], "rules": [rule], "tls": tls});
    cluster.advance(1);
    cluster.put(
        "ingresses",
        json!({"metadata": {"name": words[0], "annotations": annotations}, "spec": spec}),
    );
}

/// Sends `METHOD TARGET | HEADER…` from 192.0.2.9 to port 80. Returns `SERVICE TARGET`,
/// `auth SERVICE TARGET` for the request to an authentication server, or `STATUS [LOCATION]`. After
/// `proxy `, that address is a trusted proxy.
fn send(config: &Config, text: &str) -> String {
    let mut trusted_proxies = TrustedProxies::default();
    let from_proxy = text.strip_prefix("proxy ");
    trusted_proxies
        .forwarded_headers
        .extend(from_proxy.and("192.0.2.9/32".parse::<ipnet::IpNet>().ok()));
    let mut parts = from_proxy.unwrap_or(text).split(" | ");
    let (method, target) = parts.next().unwrap().split_once(' ').unwrap();
    let mut request = http::Request::builder().method(method).uri(target);
    for (name, value) in parts.map(|header| header.split_once(": ").unwrap()) {
        request = request.header(name, value);
    }
    let (mut request, ()) = request.body(()).unwrap().into_parts();
    request
        .headers
        .entry("host")
        .or_insert(http::HeaderValue::from_static("a.example"));
    let router = Router::new(config);
    assert!(router.problems.is_empty(), "{:?}", router.problems);
    let context = Context {
        router: &router,
        acme: &config.acme,
        trusted_proxies: &trusted_proxies,
        services: &config.services,
        unix_time: || 0,
    };
    let peer = std::net::IpAddr::from([192, 0, 2, 9]).into();
    let connection = Connection {
        listener: "0.0.0.0:80".parse().unwrap(),
        peer,
        tls: None,
    };
    // The random number is beyond a canary's weight of 5.
    let mut plan = plan_request(context, &connection, &mut request, &mut || 50);
    while let Some(pending) = plan.take_pending() {
        match &pending.check {
            Check::Limit(_) => {}
            Check::Password(check) if check.has_user && check.hash.verify(&check.password) => {}
            Check::Password(_) => return "401".to_owned(),
            Check::ForwardAuth(server) => {
                let asked = pending.auth_request(server, &request, &mut || 0);
                return asked.map_or("503".to_owned(), |(service, head)| {
                    format!("auth {service} {}", head.uri)
                });
            }
        }
        plan.resume(*pending, &mut request, &mut || 0);
    }
    let response = match plan.action {
        Ok(Action::Forward(service, ..)) => {
            let name = service.split(['/', ':']).nth(1).unwrap();
            return format!("{name} {}", request.uri.path_and_query().unwrap());
        }
        Ok(Action::Respond(response)) => response,
        Ok(Action::Check(_)) => panic!("a check remains"),
        Err(failure) => failure.response(false),
    };
    let location = response
        .headers()
        .get("location")
        .map(|value| format!(" {}", value.to_str().unwrap()));
    format!(
        "{}{}",
        response.status().as_str(),
        location.unwrap_or_default()
    )
}

#[test]
fn requests_have_the_outcome_that_the_annotations_ask_for() {
    let mut failures = Vec::new();
    for case in include_str!("annotations.txt").split("\n\n") {
        let mut cluster = prepared_cluster();
        for line in case.lines().filter(|line| !line.starts_with('#')) {
            match line.split_once(' ').unwrap() {
                ("ingress", text) => put_ingress(&mut cluster, text),
                ("middleware", text) => {
                    let (name, spec) = text.split_once(' ').unwrap();
                    let spec: Value = serde_json::from_str(spec).unwrap();
                    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
                    let metadata = json!({"namespace": namespace, "name": name});
                    cluster.put("middlewares", json!({"metadata": metadata, "spec": spec}));
                }
                ("annotate", text) => {
                    let words: Vec<&str> = text.splitn(3, ' ').collect();
                    let (key, value) = annotation(words[2]);
                    cluster.settle();
                    cluster.patch(
                        words[0],
                        words[1],
                        json!({"metadata": {"annotations": {key: value}}}),
                    );
                }
                ("event", text) => {
                    cluster.settle();
                    let is_found = cluster.log.iter().any(|event| event.contains(text));
                    if !(is_found || (text == "none" && cluster.log.is_empty())) {
                        failures.push(format!("{line}: {:?}", cluster.log));
                    }
                }
                _ => {
                    let (request, expected) = line.split_once(" -> ").unwrap();
                    let actual = send(&config(&mut cluster), request);
                    failures.extend(
                        (actual != expected)
                            .then(|| format!("{line}: {actual}; {:?}", cluster.log)),
                    );
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn first_route(cluster: &mut FakeCluster) -> Route {
    config(cluster).route_tables["ingress:80"][0].clone()
}

#[test]
fn basic_auth_follows_its_secret() {
    let mut cluster = prepared_cluster();
    put_ingress(
        &mut cluster,
        "app orlop />web | N/auth-type=basic | N/auth-secret=late",
    );
    for _round in 0..2 {
        assert!(matches!(
            first_route(&mut cluster).filters[..],
            [Filter::Unavailable(_)]
        ));
        put_secret(&mut cluster, "late", "auth", HTPASSWD);
        let route = first_route(&mut cluster);
        assert!(
            matches!(&route.filters[..], [Filter::BasicAuth(auth)] if auth.htpasswd == HTPASSWD)
        );
        cluster.delete("secrets", "late");
    }
}

#[test]
fn terminating_ingress_keeps_its_restrictions() {
    let mut cluster = prepared_cluster();
    put_ingress(&mut cluster, "open nginx />web");
    put_ingress(
        &mut cluster,
        "admin nginx /admin>web | N/auth-type=basic | N/auth-secret=users",
    );
    cluster.patch(
        "ingresses",
        "admin",
        json!({"metadata": {"finalizers": ["example.com/hold"]}}),
    );
    cluster.delete("ingresses", "admin");
    assert_eq!(send(&config(&mut cluster), "GET /admin"), "401");
}

#[test]
fn redirect_to_https_outlasts_the_secret_of_the_certificate() {
    for ingress in [
        "app nginx tls />web | N/ssl-redirect=true",
        "app nginx tls />web | N/auth-type=basic | N/auth-secret=users",
        "app orlop tls />web | orlop.dev/ssl-redirect=true | orlop.dev/basic-auth-secret=users",
    ] {
        let mut cluster = prepared_cluster();
        put_ingress(&mut cluster, ingress);
        cluster.delete("secrets", "tls");
        assert_eq!(
            send(&config(&mut cluster), "GET /"),
            "308 https://a.example/",
            "{ingress}"
        );
    }
}

#[test]
fn auth_url_names_a_service_and_sign_in_gets_the_url() {
    let mut cluster = prepared_cluster();
    let url = "N/auth-url=http://auth.default.svc.cluster.local/check";
    put_ingress(
        &mut cluster,
        &format!("app nginx />web | {url} | N/auth-signin=https://$host/start"),
    );
    let route = first_route(&mut cluster);
    let [Filter::ForwardAuth(auth)] = &route.filters[..] else {
        panic!("{route:?}")
    };
    assert_eq!(auth.service.as_deref(), Some("default/auth:http"));
    assert_eq!(
        auth.sign_in,
        Some("https://$host/start?rd=$scheme://$http_host$escaped_request_uri".into())
    );
    assert_eq!(
        auth.set_headers,
        [("X-Forwarded-Method".to_owned(), "$request_method".into())]
    );
    assert_eq!(
        route.timeouts.read,
        Some(std::time::Duration::from_secs(60))
    );
}

#[test]
fn namespace_that_takes_the_host_of_auth_url_is_asked_only_with_the_label() {
    let mut cluster = prepared_cluster();
    put_ingress(
        &mut cluster,
        "app nginx />web | N/auth-url=http://sso.example/check",
    );
    put_service(&mut cluster, "sso", "server");
    let paths = json!([{"pathType": "Prefix", "path": "/", "backend": backend("server")}]);
    let spec = json!({"rules": [{"host": "sso.example", "http": {"paths": paths}}]});
    cluster.put(
        "ingresses",
        json!({"metadata": {"namespace": "sso", "name": "server"}, "spec": spec}),
    );
    assert_eq!(send(&config(&mut cluster), "GET /"), "503");
    assert!(
        cluster
            .log
            .iter()
            .any(|event| event.contains("orlop.dev/authentication-server=true"))
    );

    let labels = json!({"orlop.dev/authentication-server": "true"});
    cluster.put(
        "namespaces",
        json!({"metadata": {"name": "sso", "labels": labels}}),
    );
    assert_eq!(
        send(&config(&mut cluster), "GET /"),
        "auth sso/server:http /check"
    );
}

#[test]
fn protected_service_of_another_namespace_is_asked_only_with_the_label() {
    let annotations = json!({"orlop.dev/allow-source-ranges": "10.0.0.0/8"});
    let rules = json!([{"backendRefs": [{"kind": "Service", "name": "server", "port": 80}]}]);
    for (plural, namespace, spec) in [
        (
            "networkpolicies",
            "sso",
            json!({"podSelector": {}, "policyTypes": ["Ingress"]}),
        ),
        (
            "networkpolicies",
            "default",
            json!({"podSelector": {}, "policyTypes": ["Egress"]}),
        ),
        (
            "ingresses",
            "sso",
            json!({"defaultBackend": backend("server")}),
        ),
        ("httproutes", "sso", json!({"rules": rules})),
    ] {
        let mut cluster = prepared_cluster();
        put_service(&mut cluster, "sso", "server");
        put_ingress(
            &mut cluster,
            "app nginx />web | N/auth-url=http://server.sso.svc/check",
        );
        assert_eq!(
            send(&config(&mut cluster), "GET /"),
            "auth sso/server:http /check"
        );

        let metadata = json!({"namespace": namespace, "name": "guard", "annotations": annotations});
        cluster.put(plural, json!({"metadata": metadata, "spec": spec}));
        assert_eq!(send(&config(&mut cluster), "GET /"), "503", "{plural}");
        let command = "kubectl label namespace sso orlop.dev/authentication-server=true";
        assert!(
            cluster.log.iter().any(|event| event.contains(command)),
            "{:?}",
            cluster.log
        );

        let labels = json!({"orlop.dev/authentication-server": "true"});
        cluster.put(
            "namespaces",
            json!({"metadata": {"name": "sso", "labels": labels}}),
        );
        assert_eq!(
            send(&config(&mut cluster), "GET /"),
            "auth sso/server:http /check",
            "{plural}"
        );
    }
}

#[test]
fn too_many_paths_for_the_comparison_of_priorities_fail_closed() {
    let paths = |start: &str, count: u8| {
        (0..count)
            .map(|number| format!("/{start}{number}>web"))
            .collect::<Vec<_>>()
            .join(" ")
    };
    for (annotation, expected) in [
        (" | orlop.dev/deny-source-ranges=192.0.2.9", "503"),
        ("", "web /a0"),
    ] {
        let mut cluster = prepared_cluster();
        put_ingress(&mut cluster, &format!("open traefik {}", paths("a", 201)));
        put_ingress(
            &mut cluster,
            &format!(
                "all traefik @ {} | T/router.priority=1{annotation}",
                paths("b", 100)
            ),
        );
        assert_eq!(send(&config(&mut cluster), "GET /a0"), expected);
        assert!(
            cluster
                .log
                .iter()
                .any(|event| event.contains("too many paths to compare"))
        );
    }
}

#[test]
fn service_stays_protected_while_routes_are_being_listed() {
    let mut cluster = prepared_cluster();
    put_service(&mut cluster, "sso", "server");
    let annotations = json!({"orlop.dev/allow-source-ranges": "10.0.0.0/8"});
    let metadata = json!({"namespace": "sso", "name": "guard", "annotations": annotations});
    let rules = json!([{"backendRefs": [{"kind": "Service", "name": "server", "port": 80}]}]);
    cluster.put(
        "httproutes",
        json!({"metadata": metadata, "spec": {"rules": rules}}),
    );
    put_ingress(&mut cluster, "open nginx /open>web");
    put_ingress(
        &mut cluster,
        "app nginx />web | N/auth-url=http://server.sso.svc/check",
    );
    cluster.settle();
    let _ = cluster.manager.update(cluster.now, |cache| {
        cache.reset(&CachedKind::decoded::<HttpRoute>(), true)
    });
    put_service(&mut cluster, "default", "other");
    let config = config(&mut cluster);
    assert_eq!(
        [send(&config, "GET /"), send(&config, "GET /open")],
        ["503", "web /open"]
    );
}

/// Returns whether `auth-url` can name the Service `sso/server`, whose pods have the label
/// `app=sso`, beside these objects.
fn may_ask_server(objects: &[(&str, &str, Value)]) -> bool {
    let mut cluster = prepared_cluster();
    let spec = json!({
        "selector": {"app": "sso"},
        "ports": [{"name": "http", "port": 80, "targetPort": 4180}],
    });
    cluster.put(
        "services",
        json!({"metadata": {"namespace": "sso", "name": "server"}, "spec": spec}),
    );
    for (number, (plural, namespace, object)) in objects.iter().enumerate() {
        let mut object = object.clone();
        object["metadata"]["namespace"] = json!(namespace);
        object["metadata"]["name"] = json!(format!("o{number}"));
        cluster.put(plural, object);
    }
    put_ingress(
        &mut cluster,
        "app nginx />web | N/auth-url=http://server.sso.svc/check",
    );
    send(&config(&mut cluster), "GET /") == "auth sso/server:http /check"
}

#[test]
fn only_network_policies_that_keep_clients_out_protect_a_service() {
    let policy = |namespace: &'static str, labels: Value, rules: Value| {
        let selector = json!({"matchLabels": labels});
        let spec = json!({
            "podSelector": selector,
            "policyTypes": ["Ingress", "Egress"],
            "ingress": rules,
            "egress": rules,
        });
        ("networkpolicies", namespace, json!({"spec": spec}))
    };
    let deny_all = |namespace: &'static str| policy(namespace, json!({}), json!([]));
    let port = |number: u16| json!([{"ports": [{"port": number}]}]);
    for (objects, expected) in [
        (
            vec![policy("sso", json!({"app": "redis"}), json!([]))],
            true,
        ),
        (
            vec![policy("sso", json!({"tier": "web"}), json!([]))],
            false,
        ),
        (
            vec![
                deny_all("sso"),
                policy("sso", json!({"app": "sso"}), port(4180)),
            ],
            true,
        ),
        (
            vec![
                deny_all("sso"),
                policy("sso", json!({"tier": "web"}), port(4180)),
            ],
            false,
        ),
        (
            vec![policy("sso", json!({"app": "sso"}), port(9090))],
            false,
        ),
        (
            vec![policy(
                "sso",
                json!({}),
                json!([{"from": [{"podSelector": {}}]}]),
            )],
            false,
        ),
        (
            vec![policy("default", json!({"app": "web"}), json!([]))],
            true,
        ),
        (
            vec![
                deny_all("default"),
                policy("default", json!({}), json!([{}])),
            ],
            true,
        ),
        (vec![policy("default", json!({}), port(53))], false),
    ] {
        assert_eq!(may_ask_server(&objects), expected, "{objects:?}");
    }
}

/// Returns an Ingress in `sso` that gives all paths of a hostname to a Service, and has the
/// annotations `KEY=VALUE`.
fn ingress_in_sso(
    host: &str,
    service: &str,
    pairs: &[&str],
) -> (&'static str, &'static str, Value) {
    let annotations: Map<String, Value> = pairs.iter().copied().map(annotation).collect();
    let paths = json!([{"pathType": "Prefix", "path": "/", "backend": backend(service)}]);
    let spec = json!({"rules": [{"host": host, "http": {"paths": paths}}]});
    (
        "ingresses",
        "sso",
        json!({"metadata": {"annotations": annotations}, "spec": spec}),
    )
}

#[test]
fn only_a_middleware_that_refuses_clients_protects_a_service() {
    let forward_auth = json!({"forwardAuth": {"address": "http://server.sso.svc/check"}});
    for (namespace, spec, expected) in [
        ("sso", json!({"redirectScheme": {"scheme": "https"}}), true),
        (
            "sso",
            json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}}),
            false,
        ),
        // The check of this one leads back to the same Ingress.
        ("default", forward_auth, false),
    ] {
        let pair = format!("T/router.middlewares={namespace}-o0@kubernetescrd");
        let portal = ingress_in_sso("sso.example", "server", &[pair.as_str()]);
        let objects = [("middlewares", namespace, json!({"spec": spec})), portal];
        assert_eq!(may_ask_server(&objects), expected, "{objects:?}");
    }
}

#[test]
fn client_certificates_of_its_hostname_protect_a_service() {
    for (host, expected) in [("sso.example", false), ("other.example", true)] {
        let other = ingress_in_sso(host, "other", &["N/auth-tls-secret=sso/ca"]);
        assert_eq!(
            may_ask_server(&[ingress_in_sso("sso.example", "server", &[]), other]),
            expected,
            "{host}"
        );
    }
}

#[test]
fn requests_are_buffered_as_in_the_controller_of_the_class() {
    for (ingress, streams) in [
        ("app nginx />web", false),
        ("app nginx />web | N/proxy-request-buffering=off", true),
        ("app orlop />web | orlop.dev/request-buffering=false", true),
        ("app traefik />web", true),
        (
            "app traefik />web | T/router.middlewares=default-buffer@kubernetescrd",
            false,
        ),
    ] {
        let mut cluster = prepared_cluster();
        cluster.put(
            "middlewares",
            json!({"metadata": {"name": "buffer"}, "spec": {"buffering": {}}}),
        );
        put_ingress(&mut cluster, ingress);
        assert_eq!(
            first_route(&mut cluster).streams_requests,
            streams,
            "{ingress}"
        );
    }
}

#[test]
fn errors_before_forward_auth_lead_to_the_sign_in_of_oauth2_proxy() {
    let mut cluster = prepared_cluster();
    for (name, spec) in [
        ("headers", json!({"headers": {"sslHost": "example"}})),
        (
            "errors",
            json!({"errors": {"status": ["401-403"], "query": "/oauth2/sign_in?rd={url}"}}),
        ),
        (
            "auth",
            json!({"forwardAuth": {"address": "http://auth/oauth2/auth"}}),
        ),
    ] {
        cluster.put(
            "middlewares",
            json!({"metadata": {"name": name}, "spec": spec}),
        );
    }
    let names = ["headers", "errors", "auth"]
        .map(|name| format!("default-{name}@kubernetescrd"))
        .join(",");
    put_ingress(
        &mut cluster,
        &format!("app traefik />web | T/router.middlewares={names}"),
    );
    let route = first_route(&mut cluster);
    let [Filter::ForwardAuth(auth)] = &route.filters[..] else {
        panic!("{route:?}")
    };
    assert_eq!(
        auth.sign_in,
        Some("/oauth2/sign_in?rd=$scheme://$http_host$escaped_request_uri".into())
    );
    assert!(cluster.log.is_empty(), "{:?}", cluster.log);
}

#[test]
fn sticky_cookie_has_the_path_of_its_rule() {
    let mut cluster = prepared_cluster();
    put_ingress(&mut cluster, "app nginx /api>web | N/affinity=cookie");
    let route = first_route(&mut cluster);
    let [Filter::Session(session)] = &route.filters[..] else {
        panic!("{route:?}")
    };
    assert_eq!(
        session.cookie.as_ref().unwrap().path.as_deref(),
        Some("/api")
    );
}

#[test]
fn traefik_uses_tls_for_port_443_of_any_name() {
    let mut cluster = prepared_cluster();
    cluster.patch(
        "services",
        "web",
        json!({"spec": {"ports": [{"name": "ui", "port": 443}]}}),
    );
    let backend = json!({"service": {"name": "web", "port": {"name": "ui"}}});
    let spec = json!({"ingressClassName": "traefik", "defaultBackend": backend});
    cluster.put(
        "ingresses",
        json!({"metadata": {"name": "app"}, "spec": spec}),
    );
    assert!(
        config(&mut cluster)
            .services
            .into_values()
            .next()
            .unwrap()
            .tls
            .is_some()
    );
}

#[test]
fn backend_protocol_does_not_affect_other_users_of_the_service() {
    let mut cluster = prepared_cluster();
    put_ingress(&mut cluster, "plain nginx />web");
    put_ingress(
        &mut cluster,
        "grpc nginx /api>web | N/backend-protocol=GRPCS",
    );
    let services = config(&mut cluster).services.into_values();
    let found: Vec<_> = services
        .map(|service| {
            (
                service.protocol,
                service.tls.map(|tls| tls.skip_verification),
            )
        })
        .collect();
    assert_eq!(
        found,
        [
            (BackendProtocol::Http1, None),
            (BackendProtocol::Http2, Some(true))
        ]
    );
}

#[test]
fn passthrough_and_client_certificates_apply_to_the_whole_hostname() {
    let https =
        |cluster: &mut FakeCluster| config(cluster).listeners.remove(1).hosts.remove(0).protocol;
    let mut cluster = prepared_cluster();
    put_ingress(&mut cluster, "older nginx tls /other>web");
    put_ingress(&mut cluster, "argo nginx />web | N/ssl-passthrough=true");
    assert!(matches!(https(&mut cluster), Protocol::TlsPassthrough(routes) if routes.len() == 1));

    // Passthrough would bypass the validation.
    put_ingress(
        &mut cluster,
        "admin nginx /admin>admin | N/auth-tls-secret=default/ca",
    );
    let Protocol::Https(tls, _) = https(&mut cluster) else {
        panic!("TLS is not terminated")
    };
    assert!(tls.client_validation.is_some() && tls.certificates == ["default/tls"]);
}

#[test]
fn ingress_with_costly_expressions_is_closed_and_reported() {
    let mut cluster = prepared_cluster();
    put_ingress(&mut cluster, "open nginx />web");
    let paths: Vec<_> = (0..50)
        .map(|number| format!("~/x{number}(a{{1,30}}){{1,20}}>admin"))
        .collect();
    put_ingress(
        &mut cluster,
        &format!("large nginx {} | N/use-regex=true", paths.join(" ")),
    );
    let config = config(&mut cluster);
    assert_eq!(
        [send(&config, "GET /X7a"), send(&config, "GET /y")],
        ["503", "web /y"]
    );
    assert!(
        cluster
            .log
            .iter()
            .any(|event| event.contains("its regular expressions cost more than"))
    );
}

#[test]
fn restricted_ingress_beyond_a_limit_does_not_fall_through() {
    for (count, length) in [(101, 1), (50, 30_000)] {
        let mut cluster = prepared_cluster();
        put_ingress(&mut cluster, "open orlop />web");
        let paths: Vec<_> = (0..count)
            .map(|number| format!("/admin/{number}>admin"))
            .collect();
        let page = format!("orlop.dev/unavailable-page={}", "x".repeat(length));
        put_ingress(
            &mut cluster,
            &format!(
                "large orlop {} | N/denylist-source-range=::1 | {page}",
                paths.join(" ")
            ),
        );
        if count > 100 {
            let mut rules = cluster.get("ingresses", "large")["spec"]["rules"].clone();
            let without_host = json!({"http": rules[0]["http"]});
            rules.as_array_mut().unwrap().push(without_host);
            cluster.patch("ingresses", "large", json!({"spec": {"rules": rules}}));
        }
        assert_eq!(send(&config(&mut cluster), "GET /admin/1"), "503");
    }
}
