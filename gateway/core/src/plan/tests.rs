//! Requests against small configurations.

mod access;
mod spelling;
mod traffic;

use http::{HeaderMap, Request, Version};

use super::*;
use crate::filter::Verdict;
use crate::model::{self, Backend, Filter, *};

/// Gateway with one listener, and a connection to it.
struct Fixture {
    router: Router,
    acme: AcmeChallenges,
    trusted_proxies: TrustedProxies,
    connection: Connection,
    random: u64,
    services: BTreeMap<String, Service>,
    /// Status and headers of the response of each authentication server.
    auth_response: (u16, &'static str),
}

/// Result of a request.
#[derive(Debug)]
struct Handled {
    /// Name of the service, or status code.
    outcome: String,
    request: Parts,
    response: HeaderMap,
    mirrors: Vec<String>,
    mirrored_headers: Vec<HeaderMap>,
    /// Service and head of the last request to an authentication server.
    auth_request: Option<(String, Parts)>,
    endpoint: Option<SocketAddr>,
}

impl Fixture {
    fn new(hosts: Vec<(&str, Protocol)>) -> Fixture {
        let address = "0.0.0.0:8080".parse().unwrap();
        let host = |(hostname, protocol): (&str, _)| model::VirtualHost::new(hostname, protocol);
        let listeners = vec![Listener {
            address,
            hosts: hosts.into_iter().map(host).collect(),
        }];
        Fixture {
            router: Router::new(&Config {
                listeners,
                ..Config::default()
            }),
            acme: AcmeChallenges::default(),
            trusted_proxies: TrustedProxies::default(),
            connection: Connection {
                listener: address,
                peer: IpAddr::from([10, 0, 0, 1]).into(),
                tls: None,
            },
            random: 0,
            services: BTreeMap::new(),
            auth_response: (200, ""),
        }
    }

    fn http(routes: Vec<model::Route>) -> Fixture {
        Fixture::new(vec![("", Protocol::Http(routes))])
    }

    /// Sends `METHOD URI [h2]`, followed by headers, separated by ` | `. The default host is
    /// `a.com`.
    fn send(&self, text: &str) -> Handled {
        let mut lines = text.split(" | ");
        let words: Vec<&str> = lines.next().unwrap().split(' ').collect();
        let version = if words.len() > 2 {
            Version::HTTP_2
        } else {
            Version::HTTP_11
        };
        let mut builder = Request::builder()
            .method(words[0])
            .uri(words[1])
            .version(version);
        for (name, value) in lines.map(|line| line.split_once(": ").unwrap()) {
            builder = builder.header(name, value);
        }
        if !text.contains("host") && !words[1].contains("://") {
            builder = builder.header("host", "a.com");
        }
        let (mut request, ()) = builder.body(()).unwrap().into_parts();
        let context = Context {
            router: &self.router,
            acme: &self.acme,
            trusted_proxies: &self.trusted_proxies,
            services: &self.services,
            unix_time: || 1000,
        };
        let mut plan = plan_request(context, &self.connection, &mut request, &mut || self.random);
        let auth_request = self.make_checks(&mut plan, &mut request);
        let local = |response: Response<Bytes>| {
            (
                response.status().as_str().to_owned(),
                response.headers().clone(),
            )
        };
        let endpoint = plan.effects.preferred_endpoint;
        let (outcome, mut response) = match plan.action {
            Ok(Action::Forward(service, _)) => {
                let mut headers = HeaderMap::new();
                if let Some(endpoint) = endpoint.or(context.endpoints(service).first().copied()) {
                    plan.effects
                        .persist_session(service, endpoint, &mut headers);
                }
                (service.to_owned(), headers)
            }
            Ok(Action::Check(_)) => panic!("a check remains"),
            Ok(Action::Respond(response)) => local(response),
            Err(failure) => local(
                plan.effects
                    .failure_response(failure, message::is_grpc(&request)),
            ),
        };
        plan.effects.apply_to_response(&mut response);
        let mirrors = plan
            .effects
            .mirrors
            .iter()
            .map(|(name, head)| format!("{name} {}", head.uri))
            .collect();
        let mirrored_headers = plan
            .effects
            .mirrors
            .iter()
            .map(|(_, head)| head.headers.clone())
            .collect();
        Handled {
            outcome,
            request,
            response,
            mirrors,
            mirrored_headers,
            auth_request,
            endpoint,
        }
    }

    /// Makes the checks of a plan, in which all limits are exceeded. A relayed response has the
    /// status 299.
    fn make_checks(&self, plan: &mut Plan<'_>, request: &mut Parts) -> Option<(String, Parts)> {
        let mut auth_request = None;
        while let Some(pending) = plan.take_pending() {
            let verdict = match &pending.check {
                Check::Limit(limit) => Verdict::Respond(limit.refusal()),
                Check::Password(it) if it.has_user && it.hash.verify(&it.password) => {
                    Verdict::Allow
                }
                Check::Password(it) => Verdict::Respond(it.refusal()),
                Check::ForwardAuth(server) => {
                    match pending.auth_request(server, request, &mut || 0) {
                        Ok((service, head)) => {
                            auth_request = Some((service.to_owned(), head));
                            let status = self.auth_response.0.try_into().unwrap();
                            let headers = headers(self.auth_response.1);
                            pending.auth_verdict(
                                server,
                                (status, &headers),
                                request,
                                &mut plan.effects,
                            )
                        }
                        Err(failure) => Verdict::Respond(failure.response(false)),
                    }
                }
            };
            match verdict {
                Verdict::Allow => plan.resume(*pending, request, &mut || self.random),
                Verdict::Respond(response) => plan.action = Ok(Action::Respond(response)),
                Verdict::Relay => {
                    plan.action = Ok(Action::Respond(message::empty_response(
                        299_u16.try_into().unwrap(),
                    )))
                }
            }
        }
        auth_request
    }

    #[track_caller]
    fn check(&self, cases: &[(&str, &str)]) {
        for (request, expected) in cases {
            assert_eq!(self.send(request).outcome, *expected, "{request}");
        }
    }
}

/// Parses headers in the form of [`Fixture::send`].
fn headers(text: &str) -> HeaderMap {
    let pairs = text.split(" | ").filter_map(|line| line.split_once(": "));
    pairs
        .map(|(name, value)| {
            (
                name.parse::<http::HeaderName>().unwrap(),
                value.parse().unwrap(),
            )
        })
        .collect()
}

/// Returns the sorted headers, in the form of [`Fixture::send`].
fn text(headers: &HeaderMap) -> String {
    let mut lines: Vec<_> = headers
        .iter()
        .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
        .collect();
    lines.sort();
    lines.join(" | ")
}

fn is_from_gateway(name: &str) -> bool {
    name.starts_with("x-") || name == "cdn-loop"
}

fn backend(service: &str, weight: u32) -> Backend {
    Backend {
        service: Some(service.into()),
        weight,
        filters: Vec::new(),
    }
}

fn route(service: &str, conditions: Match) -> model::Route {
    let backends = vec![backend(service, 1)];
    model::Route {
        name: service.into(),
        matches: vec![conditions],
        backends,
        ..Default::default()
    }
}

fn path(path: PathMatch) -> Match {
    Match {
        path,
        ..Match::default()
    }
}

fn prefix(text: &str) -> Match {
    path(PathMatch::Prefix(text.into()))
}

fn filtered(conditions: Match, filters: Vec<Filter>) -> Fixture {
    Fixture::http(vec![model::Route {
        filters,
        ..route("web", conditions)
    }])
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect()
}

#[test]
fn paths_have_precedence_by_kind_and_length() {
    Fixture::http(vec![
        route("root", prefix("/")),
        route("grpc", path(PathMatch::GrpcMethod("Get".into()))),
        route("short", prefix("/a/")),
        route("later", prefix("/a")),
        route("long", prefix("/a/b")),
        route("regex", path(PathMatch::Regex(r"/a/b/\d+".into()))),
        route("exact", path(PathMatch::Exact("/a/b/1".into()))),
    ])
    .check(&[
        ("GET /ab", "root"),
        ("GET /a", "short"),
        ("GET /a/bc", "short"),
        ("GET /a/b/2x", "long"),
        ("GET /a/b/2?x", "regex"),
        ("GET /a/b/1", "exact"),
        ("GET /x/..//a/%62/1", "exact"),
        ("POST /pkg.Service/Get", "grpc"),
        ("POST /pkg.Service/Get/x", "root"),
        ("POST /a/Get", "short"),
    ]);
}

#[test]
fn method_has_precedence_over_headers_and_headers_over_query() {
    let exact = |name: &str, value: &str| (name.to_owned(), ValueMatch::Exact(value.into()));
    let digits = ("n".to_owned(), ValueMatch::Regex("[0-9]+".into()));
    Fixture::http(vec![
        route(
            "query",
            Match {
                query: vec![exact("q", "a b")],
                ..Match::default()
            },
        ),
        route(
            "header",
            Match {
                headers: vec![exact("Version", "1")],
                ..Match::default()
            },
        ),
        route(
            "headers",
            Match {
                headers: vec![exact("version", "1"), digits],
                ..Match::default()
            },
        ),
        route(
            "method",
            Match {
                method: Some("PUT".into()),
                ..Match::default()
            },
        ),
    ])
    .check(&[
        ("GET /?q=a%20b&q=c", "query"),
        ("GET /?q=c&q=a%20b", "404"),
        ("GET /?q=a+b | version: 1 | n: x1", "header"),
        ("GET / | version: 1 | n: 12", "headers"),
        ("GET / | version: 1 | version: 2", "404"),
        ("PUT / | version: 1 | n: 12", "method"),
    ]);
}

#[test]
fn hostnames_of_routes_fall_through_but_virtual_hosts_do_not() {
    let on = |hostname: &str, route| model::Route {
        hostnames: vec![hostname.into()],
        ..route
    };
    let routes = vec![
        route("any", prefix("/")),
        model::Route {
            single_label_wildcard: true,
            ..on("*.a.com", route("ingress", prefix("/")))
        },
        on("x.a.com", route("exact", prefix("/x"))),
    ];
    let isolated = Protocol::Http(vec![route("isolated", prefix("/b"))]);
    Fixture::new(vec![("", Protocol::Http(routes)), ("*.b.com", isolated)]).check(&[
        ("GET /x | host: X.A.com.:8080", "exact"),
        ("GET http://x.a.com/x h2", "exact"),
        ("GET /y | host: x.a.com", "ingress"),
        ("GET /y | host: y.x.a.com", "any"),
        ("GET /y | host: [::1]:80", "any"),
        ("GET /b | host: y.x.b.com", "isolated"),
        ("GET /y | host: x.b.com", "404"),
    ]);
}

#[test]
fn ambiguous_requests_are_rejected() {
    Fixture::http(vec![route("web", prefix("/"))]).check(&[
        ("GET / | no-host: x", "400"),
        ("GET / | host: a.com | host: b.com", "400"),
        ("GET http://a.com/ | host: b.com", "400"),
        ("GET / | host: user@a.com", "400"),
        ("GET / | host: a.com:80/x", "400"),
        ("GET / | host: .a.com", "400"),
        ("GET /a/..%2Fb", "400"),
        ("POST / | content-length: 1 | content-length: 2", "400"),
        ("POST / | transfer-encoding: gzip, chunked", "400"),
        (
            "POST / | transfer-encoding: chunked | transfer-encoding: chunked",
            "400",
        ),
        ("POST / | transfer-encoding: Chunked", "web"),
        ("CONNECT a.com:22", "501"),
    ]);
}

#[test]
fn only_end_to_end_headers_and_safe_upgrades_are_forwarded() {
    let gateway = Fixture::http(vec![route("web", prefix("/"))]);
    let check = |request: &str, expected: &str| {
        let mut headers = gateway.send(request).request.headers;
        assert!(headers.contains_key("x-forwarded-for"));
        message::remove_matching(&mut headers, is_from_gateway);
        assert_eq!(text(&headers), expected, "{request}");
    };
    check(
        "GET / | connection: a, Host, x-forwarded-for | a: 1 | b: 2 | keep-alive: 1",
        "b: 2 | host: a.com",
    );
    check("GET / | connection: upgrade | upgrade: h2c", "host: a.com");
    check(
        "GET / | connection: Upgrade | upgrade: h2c, WebSocket",
        "connection: upgrade | host: a.com | upgrade: WebSocket",
    );
    check(
        "GET / | connection: upgrade | upgrade: TLS/1.2, HTTP/2.0, H2C-14 | http2-settings: x",
        "host: a.com",
    );
    check(
        "POST / | connection: upgrade | upgrade: tailscale-control-protocol",
        "connection: upgrade | host: a.com | upgrade: tailscale-control-protocol",
    );
    check(
        "GET / | proxy: http://b.com | content_length: 1 | transfer.encoding: chunked",
        "host: a.com",
    );
    check(
        "GET http://a.com/ h2 | cookie: a=1 | cookie: b=2 | te: trailers",
        "cookie: a=1; b=2 | host: a.com | te: trailers",
    );
}

#[test]
fn only_trusted_proxies_name_the_client() {
    let mut gateway = Fixture::http(vec![route("web", prefix("/"))]);
    let request = "GET / | x-forwarded-for: 6.6.6.6, 1.2.3.4 | x-forwarded-for: 10.0.0.2 | x-forwarded-proto: https";
    assert_eq!(
        text(
            &gateway
                .send(&format!(
                    "{request} | x_real_ip: 6.6.6.6 | x.forwarded.for: 6 | forwarded: for=x"
                ))
                .request
                .headers
        ),
        "cdn-loop: orlop | host: a.com | x-forwarded-for: 10.0.0.1 | x-forwarded-host: a.com \
         | x-forwarded-port: 8080 | x-forwarded-proto: http | x-real-ip: 10.0.0.1"
    );
    gateway
        .trusted_proxies
        .forwarded_headers
        .push("10.0.0.0/24".parse().unwrap());
    assert_eq!(
        text(
            &gateway
                .send(&format!("{request} | x_forwarded_for: 6"))
                .request
                .headers
        ),
        "cdn-loop: orlop | host: a.com | x-forwarded-for: 6.6.6.6, 1.2.3.4, 10.0.0.2, 10.0.0.1 | x-forwarded-host: a.com \
         | x-forwarded-port: 443 | x-forwarded-proto: https | x-real-ip: 1.2.3.4"
    );
}

#[test]
fn tls_connection_serves_only_the_virtual_host_of_its_handshake() {
    let https = |client_validation, service| {
        Protocol::Https(
            ServerTls {
                certificates: Vec::new(),
                client_validation,
            },
            vec![route(service, prefix("/"))],
        )
    };
    let mut gateway = Fixture::new(vec![
        ("*.a.com", https(None, "public")),
        (
            "admin.a.com",
            https(Some(ClientValidation::default()), "admin"),
        ),
        ("raw.a.com", Protocol::TlsPassthrough(Vec::new())),
    ]);
    gateway.connection.tls = Some(Handshake {
        hostname: "*.a.com".into(),
        client_validation: None,
        certificate: None,
    });
    gateway.check(&[
        ("GET / | host: x.a.com", "public"),
        ("GET / | host: admin.a.com", "421"),
        ("GET / | host: raw.a.com", "421"),
        ("GET / | host: b.com", "404"),
    ]);
    // A connection from before the validation was configured.
    gateway.connection.tls = Some(Handshake {
        hostname: "admin.a.com".into(),
        client_validation: None,
        certificate: None,
    });
    gateway.check(&[("GET / | host: admin.a.com", "421")]);
    gateway.connection.tls.as_mut().unwrap().client_validation = Some(Arc::default());
    gateway.check(&[("GET / | host: admin.a.com", "admin")]);
}

#[test]
fn weights_divide_the_requests() {
    let invalid = Backend {
        service: None,
        ..backend("", 1)
    };
    let backends = vec![
        backend("never", 0),
        backend("a", 2),
        invalid,
        backend("b", 1),
    ];
    let mut gateway = Fixture::http(vec![model::Route {
        backends,
        ..Default::default()
    }]);
    for (random, expected) in (0..).zip(["a", "a", "500", "b", "a"]) {
        gateway.random = random;
        gateway.check(&[("GET /", expected)]);
    }
    let backends = vec![backend("never", 0)];
    Fixture::http(vec![model::Route {
        backends,
        ..Default::default()
    }])
    .check(&[("GET /", "500")]);
}

#[test]
fn rewrite_replaces_whole_segments() {
    for (matched, replacement, uri, expected) in [
        ("/foo", "/xyz", "/foo/bar?q", "/xyz/bar?q"),
        ("/foo/", "/xyz/", "/foo/bar", "/xyz/bar"),
        ("/foo", "/xyz", "/foo", "/xyz"),
        ("/foo", "/xyz", "/foo/", "/xyz/"),
        ("/foo", "", "/foo/bar", "/bar"),
        ("/foo", "", "/foo", "/"),
        ("/foo", "/", "/foo/", "/"),
        ("/", "/xyz", "/foo", "/xyz/foo"),
    ] {
        let path = Some(PathModifier::ReplacePrefix(replacement.into()));
        let rewrite = Filter::Rewrite(Rewrite {
            hostname: Some("b.com".into()),
            path,
        });
        let request = filtered(prefix(matched), vec![rewrite])
            .send(&format!("GET {uri}"))
            .request;
        assert_eq!(request.uri, expected, "{matched} {replacement} {uri}");
        assert_eq!(request.headers["host"], "b.com");
    }
}

#[test]
fn redirect_keeps_what_it_does_not_set() {
    let check = |redirect: Redirect, expected: &str| {
        let marker = HeaderModifier {
            set: pairs(&[("x", "1")]),
            ..Default::default()
        };
        let filters = vec![Filter::Redirect(redirect), Filter::ResponseHeaders(marker)];
        let handled = filtered(prefix("/"), filters).send("GET /p?q | host: a.com:1");
        assert_eq!(
            (&*handled.outcome, text(&handled.response)),
            ("308", format!("location: {expected} | x: 1"))
        );
    };
    let same = || Redirect {
        scheme: None,
        hostname: None,
        port: None,
        path: None,
        status: 308,
        is_conditional: false,
    };
    check(same(), "http://a.com:8080/p?q");
    check(
        Redirect {
            scheme: Some("https".into()),
            ..same()
        },
        "https://a.com/p?q",
    );
    check(
        Redirect {
            scheme: Some("https".into()),
            port: Some(80),
            ..same()
        },
        "https://a.com:80/p?q",
    );
    check(
        Redirect {
            hostname: Some("b.com".into()),
            port: Some(80),
            ..same()
        },
        "http://b.com/p?q",
    );
    check(
        Redirect {
            path: Some(PathModifier::ReplaceFull("/x".into())),
            ..same()
        },
        "http://a.com:8080/x?q",
    );
}

#[test]
fn header_filters_cannot_change_the_framing() {
    let changes = HeaderModifier {
        set: pairs(&[("A", "new"), ("Content-Length", "0")]),
        add: pairs(&[("b", "new"), ("Transfer-Encoding", "chunked")]),
        remove: vec!["C".into()],
    };
    let gateway = filtered(prefix("/"), vec![Filter::RequestHeaders(changes)]);
    let mut headers = gateway
        .send("POST / | a: old | b: old | c: old | content-length: 5")
        .request
        .headers;
    message::remove_matching(&mut headers, is_from_gateway);
    assert_eq!(
        text(&headers),
        "a: new | b: new | b: old | content-length: 5 | host: a.com"
    );
}

#[test]
fn invalid_route_affects_no_other() {
    let injection = HeaderModifier {
        set: pairs(&[("a", "1\r\nb: 2")]),
        ..Default::default()
    };
    let gateway = Fixture::http(vec![
        route("regex", path(PathMatch::Regex("(".into()))),
        model::Route {
            filters: vec![Filter::RequestHeaders(injection)],
            ..route("filter", prefix("/filter"))
        },
        route("web", prefix("/")),
    ]);
    gateway.check(&[("GET /filter", "500"), ("GET /(", "web")]);
    assert_eq!(gateway.router.problems.len(), 2);
}

#[test]
fn mirror_gets_its_fraction_as_of_its_position() {
    let mirror = |service: &str, numerator| {
        Filter::Mirror(Mirror {
            service: service.into(),
            numerator,
            denominator: 4,
        })
    };
    let rewrite = Filter::Rewrite(Rewrite {
        hostname: None,
        path: Some(PathModifier::ReplaceFull("/new".into())),
    });
    let mut gateway = filtered(
        prefix("/"),
        vec![mirror("all", 4), rewrite, mirror("some", 1)],
    );
    assert_eq!(gateway.send("GET /old").mirrors, ["all /old", "some /new"]);
    gateway.random = 1;
    assert_eq!(gateway.send("GET /old").mirrors, ["all /old"]);
}

#[test]
fn cors_answers_preflights_and_marks_responses() {
    let cors = Cors {
        allow_origins: vec!["https://*.b.com".into()],
        allow_credentials: true,
        allow_methods: vec!["*".into()],
        allow_headers: vec!["a".into(), "b".into()],
        expose_headers: vec!["c".into()],
        max_age_seconds: 5,
    };
    let gateway = filtered(prefix("/"), vec![Filter::Cors(cors)]);
    let check = |request: &str, outcome: &str, headers: &str| {
        let handled = gateway.send(request);
        assert_eq!(
            (
                &*handled.outcome,
                &*text(&handled.response).replace("access-control-", "")
            ),
            (outcome, headers)
        );
    };
    check(
        "OPTIONS / | origin: https://x.b.com | access-control-request-method: PUT",
        "204",
        "allow-credentials: true | allow-headers: a, b | allow-methods: PUT | allow-origin: https://x.b.com \
         | expose-headers: c | max-age: 5 | vary: Origin",
    );
    check(
        "OPTIONS / | origin: https://c.com | access-control-request-method: PUT",
        "204",
        "vary: Origin",
    );
    let allowed = "allow-credentials: true | allow-origin: https://x.b.com | expose-headers: c | vary: Origin";
    check("OPTIONS / | origin: https://x.b.com", "web", allowed);
    check("GET / | origin: https://c.com", "web", "vary: Origin");
}

#[test]
fn acme_challenge_has_precedence_over_routes() {
    let mut gateway = Fixture::http(vec![route("web", prefix("/"))]);
    gateway
        .acme
        .http01
        .entry("a.com".into())
        .or_default()
        .insert("token".into(), "token.key".into());
    gateway.check(&[
        ("GET /.well-known/acme-challenge/token", "200"),
        ("GET /.well-known/acme-challenge/other", "web"),
        ("GET /.well-known/acme-challenge/token | host: b.com", "web"),
    ]);
}

#[test]
fn declared_length_is_limited() {
    Fixture::http(vec![model::Route {
        max_body_bytes: Some(5),
        ..route("web", prefix("/"))
    }])
    .check(&[
        ("POST / | content-length: 5", "web"),
        ("POST / | content-length: 6", "413"),
    ]);
}

#[test]
fn grpc_client_gets_failure_as_grpc_status() {
    let handled = Fixture::http(Vec::new())
        .send("POST http://a.com/S/M h2 | content-type: application/grpc+proto");
    assert_eq!(
        (
            &*handled.outcome,
            handled.response["grpc-status"].to_str().unwrap()
        ),
        ("200", "12")
    );
}

/// Returns a gateway on the node 10.0.0.2 whose hosts `a.com` and `b.com` share a table with a
/// route for each.
fn with_route_table() -> Fixture {
    let route = |hostname: &str| model::Route {
        hostnames: vec![hostname.into()],
        backends: vec![backend(hostname, 1)],
        ..model::Route::default()
    };
    let host = |hostname| model::VirtualHost {
        route_table: Some("shared".into()),
        ..model::VirtualHost::new(hostname, Protocol::Http(Vec::new()))
    };
    let fixture = Fixture::http(Vec::new());
    let config = Config {
        listeners: vec![Listener {
            address: fixture.connection.listener,
            hosts: vec![host("a.com"), host("b.com")],
        }],
        node_address: Some([10, 0, 0, 2].into()),
        route_tables: [("shared".into(), vec![route("a.com"), route("b.com")])].into(),
        ..Config::default()
    };
    Fixture {
        router: Router::new(&config),
        ..fixture
    }
}

#[test]
fn source_ranges_hold_for_each_host_of_a_shared_port() {
    let host = |hostname: &str, range: &str| model::VirtualHost {
        source_ranges: Some(vec![range.parse().unwrap()]),
        ..model::VirtualHost::new(
            hostname,
            Protocol::Http(vec![route(hostname, Match::default())]),
        )
    };
    let fixture = Fixture::http(Vec::new());
    let address = fixture.connection.listener;
    let hosts = vec![host("a.com", "203.0.113.0/24"), host("b.com", "10.0.0.0/8")];
    let router = Router::new(&Config {
        listeners: vec![Listener { address, hosts }],
        ..Config::default()
    });
    let admits = |client: [u8; 4]| router.listener(address).unwrap().admits(client.into());
    assert!(admits([203, 0, 113, 9]) && !admits([192, 0, 2, 1]));
    Fixture { router, ..fixture }.check(&[("GET /", "404"), ("GET / | host: b.com", "b.com")]);
}

#[test]
fn route_table_is_compiled_once_for_all_its_hosts() {
    let fixture = with_route_table();
    fixture.check(&[
        ("GET /", "a.com"),
        ("GET / | host: b.com", "b.com"),
        ("GET / | host: c.com", "404"),
    ]);
    assert_eq!(fixture.router.route_names.len(), 2);
}

#[test]
fn listener_for_all_addresses_takes_over_connections_to_the_node_only() {
    let mut fixture = with_route_table();
    for (removed, expected) in [
        ("10.0.0.2:8080", "a.com"),
        ("10.0.0.2:81", "404"),
        ("192.0.2.1:8080", "404"),
    ] {
        fixture.connection.listener = removed.parse().unwrap();
        fixture.check(&[("GET /", expected)]);
    }
}
