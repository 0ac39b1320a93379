//! Filters that restrict access.

use super::*;

/// Credentials `ann:secret`.
const ANN: &str = "authorization: Basic YW5uOnNlY3JldA==";

fn networks(texts: &[&str]) -> Vec<IpNet> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

fn basic_auth() -> Filter {
    Filter::BasicAuth(BasicAuth {
        realm: "a \"b\"".into(),
        htpasswd: "ann:{PLAIN}secret".into(),
        remove_authorization: true,
        user_header: Some("X-User".into()),
    })
}

fn forward_auth(dialect: AuthDialect) -> ForwardAuth {
    ForwardAuth {
        dialect,
        service: Some("auth".into()),
        url: "http://auth.local/verify?h=$host".into(),
        response_headers: vec!["X-User".into(), "X-Group-*".into()],
        cookies: vec!["session".into()],
        ..ForwardAuth::default()
    }
}

fn protected(auth: ForwardAuth) -> Fixture {
    filtered(prefix("/"), vec![Filter::ForwardAuth(Box::new(auth))])
}

#[test]
fn source_ranges_apply_to_the_client_that_trusted_proxies_name() {
    let ranges = SourceRanges {
        allow: Some(networks(&["192.0.2.0/24"])),
        deny: networks(&["192.0.2.7/32"]),
    };
    let mut gateway = filtered(prefix("/"), vec![Filter::SourceRanges(ranges)]);
    gateway.check(&[("GET / | x-forwarded-for: 192.0.2.1", "403")]);
    gateway.trusted_proxies.forwarded_headers = networks(&["10.0.0.0/8"]);
    gateway.check(&[
        ("GET / | x-forwarded-for: 192.0.2.1", "web"),
        ("GET / | x-forwarded-for: 192.0.2.7", "403"),
        ("GET / | x-forwarded-for: ::ffff:192.0.2.7", "403"),
        ("GET / | x-forwarded-for: 192.0.2.1, 198.51.100.1", "403"),
        ("GET / | x-forwarded-for: 192.0.2.1:51234", "web"),
        ("GET / | x-forwarded-for: [::ffff:192.0.2.1]", "web"),
    ]);
    let internal = SourceRanges {
        allow: Some(networks(&["10.0.0.0/8"])),
        deny: Vec::new(),
    };
    Fixture {
        trusted_proxies: gateway.trusted_proxies,
        ..filtered(prefix("/"), vec![Filter::SourceRanges(internal)])
    }
    .check(&[
        ("GET /", "web"),
        ("GET / | x-forwarded-for: 10.0.0.9, unknown", "403"),
    ]);
    let nobody = SourceRanges {
        allow: Some(Vec::new()),
        deny: Vec::new(),
    };
    filtered(prefix("/"), vec![Filter::SourceRanges(nobody)]).check(&[("GET /", "403")]);
}

#[test]
fn limit_exempts_networks() {
    for (exempt, expected) in [("10.0.0.0/8", "web"), ("192.0.2.0/24", "429")] {
        let limit = Limit {
            zone: "a".into(),
            quota: Quota::InFlight(1),
            exempt: networks(&[exempt]),
            status: 429,
        };
        filtered(prefix("/"), vec![Filter::Limit(limit)]).check(&[("GET /", expected)]);
    }
}

#[test]
fn basic_auth_needs_the_password_of_that_user() {
    let gateway = filtered(prefix("/"), vec![basic_auth()]);
    gateway.check(&[
        ("GET / | authorization: basic YW5uOnNlY3JldA", "web"),
        // `ann:wrong` and `bob:secret`.
        ("GET / | authorization: Basic YW5uOndyb25n", "401"),
        ("GET / | authorization: Basic Ym9iOnNlY3JldA==", "401"),
        ("GET / | authorization: Bearer YW5uOnNlY3JldA==", "401"),
        (
            &format!("GET / | {ANN} | authorization: Basic Ym9iOg=="),
            "401",
        ),
        ("OPTIONS /", "401"),
    ]);
    assert_eq!(
        gateway.send("GET /").response["www-authenticate"],
        r#"Basic realm="a \"b\"""#
    );
    let headers = gateway
        .send(&format!("GET / | {ANN} | x-user: root | x_user: root"))
        .request
        .headers;
    assert_eq!(headers["x-user"], "ann");
    assert!(!headers.contains_key("x_user") && !headers.contains_key("authorization"));
}

#[test]
fn filter_that_cannot_be_enforced_closes_the_route() {
    let page = Filter::Respond(Page {
        status: 200,
        ..Page::default()
    });
    for (filter, expected) in [
        (Filter::Unknown(UnknownFilter), "503"),
        (Filter::Unavailable("reason".into()), "503"),
        (Filter::BasicAuth(BasicAuth::default()), "500"),
    ] {
        filtered(prefix("/"), vec![page.clone(), filter]).check(&[("GET /", expected)]);
    }
}

#[test]
fn later_filters_wait_for_a_check() {
    let mirror = Filter::Mirror(Mirror {
        service: "copy".into(),
        numerator: 1,
        denominator: 1,
    });
    let gateway = filtered(prefix("/"), vec![basic_auth(), mirror]);
    assert_eq!(
        gateway
            .send("GET / | authorization: Basic YW5uOndyb25n")
            .mirrors
            .len(),
        0
    );
    assert_eq!(gateway.send(&format!("GET / | {ANN}")).mirrors.len(), 1);
}

#[test]
fn authentication_server_learns_the_request_only_from_the_gateway() {
    let request = "POST /public/../a?b | cookie: c | authorization: d | content-length: 1 | x-original-url: /public \
                   | x_original_uri: /public | x-forwarded-uri: /public";
    let only_listed = ForwardAuth {
        request_headers: Some(Vec::new()),
        ..forward_auth(AuthDialect::GatewayApi)
    };
    for (auth, method, expected) in [
        (
            forward_auth(AuthDialect::Nginx),
            "GET",
            "authorization: d | cookie: c | x-auth-request-redirect: /a?b | x-original-method: POST \
             | x-original-url: http://a.com/a?b | x-sent-from: nginx-ingress-controller",
        ),
        (
            forward_auth(AuthDialect::Traefik),
            "GET",
            "authorization: d | cookie: c | x-forwarded-method: POST | x-forwarded-uri: /a?b",
        ),
        (only_listed, "POST", "authorization: d | content-length: 0"),
    ] {
        let (service, mut head) = protected(auth).send(request).auth_request.unwrap();
        assert_eq!(
            format!("{service} {} {}", head.method, head.uri),
            format!("auth {method} /verify?h=a.com")
        );
        assert_eq!(
            [&head.headers["host"], &head.headers["x-forwarded-host"]],
            ["auth.local", "a.com"]
        );
        let common = "host cdn-loop x-real-ip x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-proto";
        message::remove_matching(&mut head.headers, |name| {
            common.split(' ').any(|header| header == name)
        });
        assert_eq!(text(&head.headers), expected);
    }
}

#[test]
fn authentication_server_learns_the_normal_form() {
    let mut gateway = protected(ForwardAuth {
        url: "http://$http_host/check$request_uri".into(),
        ..forward_auth(AuthDialect::Nginx)
    });
    gateway.trusted_proxies.forwarded_headers = networks(&["10.0.0.0/8"]);
    let forged = "host: A.com.:81 | x-forwarded-host: public.com | x-forwarded-for: 10.9.9.9, 192.0.2.1 \
                  | x-forwarded-prefix: /public | forwarded: for=10.9.9.9";
    for (sent, forwarded) in [
        ("/%61dmin", "/%61dmin"),
        ("/./admin", "/./admin"),
        ("//admin", "/admin"),
    ] {
        let handled = gateway.send(&format!("GET {sent} | {forged}"));
        let Parts { uri, headers, .. } = handled.auth_request.unwrap().1;
        assert_eq!(
            [uri.path(), handled.request.uri.path()],
            ["/check/admin", forwarded]
        );
        assert_eq!(
            ["x-original-url", "x-forwarded-host", "x-forwarded-for"].map(|name| &headers[name]),
            ["http://a.com:81/admin", "a.com:81", "192.0.2.1"]
        );
        assert!(
            !text(&headers).contains("public") && !headers.contains_key("forwarded"),
            "{headers:?}"
        );
    }
}

#[test]
fn authentication_server_of_traefik_learns_the_path_without_its_prefix() {
    let auth = Filter::ForwardAuth(Box::new(forward_auth(AuthDialect::Traefik)));
    let gateway = filtered(
        prefix("/"),
        vec![Filter::StripPrefix(vec!["/app".into()]), auth],
    );
    let headers = gateway
        .send("GET /app/%61dmin?a")
        .auth_request
        .unwrap()
        .1
        .headers;
    assert_eq!(
        [&headers["x-forwarded-prefix"], &headers["x-forwarded-uri"]],
        ["/app", "/admin?a"]
    );
}

#[test]
fn earlier_mirror_gets_no_forged_identity() {
    let mirror = Filter::Mirror(Mirror {
        service: "copy".into(),
        numerator: 1,
        denominator: 1,
    });
    let auth = Filter::ForwardAuth(Box::new(forward_auth(AuthDialect::GatewayApi)));
    let handled = filtered(prefix("/"), vec![mirror, auth]).send("GET / | x_user: root");
    assert!(!handled.mirrored_headers[0].contains_key("x_user"));
}

#[test]
fn status_of_the_authentication_server_has_the_meaning_of_the_dialect() {
    for (dialect, expected) in [
        (
            AuthDialect::Nginx,
            ["500", "web", "web", "500", "401", "403", "500"],
        ),
        (
            AuthDialect::Traefik,
            ["500", "web", "web", "299", "299", "299", "299"],
        ),
        (
            AuthDialect::GatewayApi,
            ["500", "web", "299", "299", "299", "299", "299"],
        ),
    ] {
        let mut gateway = protected(forward_auth(dialect));
        let outcomes = [101, 200, 202, 302, 401, 403, 404].map(|status| {
            gateway.auth_response = (status, "");
            gateway.send("GET /").outcome
        });
        assert_eq!(outcomes, expected, "{dialect:?}");
    }
}

#[test]
fn identity_comes_only_from_the_authentication_server() {
    let mut gateway = protected(forward_auth(AuthDialect::Nginx));
    gateway.auth_response = (
        200,
        "x-group-a: 1 | x-other: 1 | set-cookie: session=1 | set-cookie: other=1",
    );
    let mut handled =
        gateway.send("GET / | x-user: root | x.user: root | x_group_admin: 1 | x-group-a: 2");
    message::remove_matching(&mut handled.request.headers, |name| {
        !name.starts_with('x') || name.starts_with("x-forwarded") || name == "x-real-ip"
    });
    assert_eq!(text(&handled.request.headers), "x-group-a: 1");
    assert_eq!(text(&handled.response), "set-cookie: session=1");
}

#[test]
fn redirect_to_sign_in_has_cookies_and_cors_headers() {
    let sign_in = Some("https://$host/start?rd=$escaped_request_uri".into());
    let auth = Filter::ForwardAuth(Box::new(ForwardAuth {
        sign_in,
        ..forward_auth(AuthDialect::Nginx)
    }));
    let cors = Filter::LiteralCors(Cors {
        allow_origins: vec!["*".into()],
        ..Cors::default()
    });
    let mut gateway = filtered(prefix("/"), vec![cors, auth]);
    gateway.auth_response = (401, "set-cookie: state=1");
    let response = gateway.send("GET /a?b=1&c").response;
    assert_eq!(
        response["location"],
        "https://a.com/start?rd=%2Fa%3Fb%3D1%26c"
    );
    assert_eq!(
        [
            &response["set-cookie"],
            &response["access-control-allow-origin"]
        ],
        ["state=1", "*"]
    );
}

#[test]
fn only_a_route_that_was_meant_for_it_is_the_authentication_server() {
    let named = |name: &str, hostname: &str, path: &str| model::Route {
        name: name.into(),
        hostnames: hostname.split_terminator(' ').map(String::from).collect(),
        ..route("server", prefix(path))
    };
    let default_backend = model::Route {
        matches: Vec::new(),
        ..named("Ingress/app/x", "auth.com", "/")
    };
    for (url, hostname, server, expected) in [
        (
            "http://$host/oauth2/auth",
            "a.com",
            named("Ingress/auth/x", "a.com", "/oauth2"),
            "web",
        ),
        (
            "http://$host/oauth2/auth",
            "",
            named("Ingress/app/x", "", "/oauth2"),
            "web",
        ),
        (
            "http://auth.com:8080/verify",
            "a.com",
            named("Ingress/sso/x", "auth.com", "/"),
            "web",
        ),
        (
            "http://auth.com:8080/verify",
            "a.com",
            named("Ingress/app/x", "auth.com", "/"),
            "web",
        ),
        // Any namespace can take a hostname that has no owner.
        (
            "http://auth.com:8080/verify",
            "a.com",
            named("Ingress/other/x", "auth.com", "/"),
            "503",
        ),
        // The application, a default backend, and hosts that the client has chosen.
        (
            "http://$host/oauth2/auth",
            "a.com",
            named("Ingress/app/x", "a.com", "/"),
            "503",
        ),
        (
            "http://auth.com:8080/verify",
            "a.com",
            named("Ingress/app/x", "", "/"),
            "503",
        ),
        (
            "http://auth.com:8080/verify",
            "a.com",
            default_backend,
            "503",
        ),
        (
            "http://$host/oauth2/auth",
            "",
            named("Ingress/other/x", "a.com", "/oauth2"),
            "503",
        ),
        (
            "http://auth.$host:8080/verify",
            "",
            named("Ingress/app/x", "auth.a.com", "/"),
            "503",
        ),
        // The protected route itself.
        (
            "http://$host/admin/auth",
            "a.com",
            named("Ingress/app/x", "b.com", "/"),
            "503",
        ),
    ] {
        let auth = ForwardAuth {
            url: url.into(),
            server_namespaces: vec!["sso".into()],
            ..ForwardAuth::default()
        };
        let protected = model::Route {
            filters: vec![Filter::ForwardAuth(Box::new(auth))],
            backends: vec![backend("web", 1)],
            ..named("Ingress/app/web", hostname, "/admin")
        };
        let handled = Fixture::http(vec![protected, server]).send("GET /admin");
        assert_eq!(handled.outcome, expected, "{url} {hostname}");
        assert_eq!(
            handled
                .auth_request
                .is_some_and(|(service, _)| service == "server"),
            expected == "web"
        );
    }
}

#[test]
fn neither_a_fallback_nor_a_canary_is_the_authentication_server() {
    let auth = ForwardAuth {
        url: "http://$host/oauth2/auth".into(),
        ..ForwardAuth::default()
    };
    let app = model::Route {
        filters: vec![Filter::ForwardAuth(Box::new(auth))],
        ..route("web", prefix("/"))
    };
    let filters = vec![Filter::FallbackService("sorry".into())];
    let server = model::Route {
        filters,
        ..route("server", prefix("/oauth2"))
    };
    let canary = Some(Canary {
        cookie: Some("next".into()),
        ..Canary::default()
    });
    let mut gateway = Fixture::http(vec![
        app,
        server,
        model::Route {
            canary,
            ..route("next", prefix("/oauth2"))
        },
    ]);
    let endpoints = vec!["10.1.0.1:80".parse().unwrap()];
    gateway.services.insert(
        "next".into(),
        Service {
            endpoints,
            ..Service::default()
        },
    );
    gateway.check(&[
        ("GET /oauth2", "sorry"),
        ("GET /oauth2 | cookie: next=always", "next"),
    ]);
    for request in ["GET /", "GET / | cookie: next=always"] {
        assert_eq!(
            gateway.send(request).auth_request.unwrap().0,
            "server",
            "{request}"
        );
    }
}

#[test]
fn route_with_client_certificates_is_closed_without_tls() {
    let policy = |verification| {
        Filter::ClientCertificate(ClientCertificate {
            verification,
            ..Default::default()
        })
    };
    let request = "GET / | ssl-client-verify: SUCCESS | ssl_client_subject_dn: CN=root";
    filtered(prefix("/"), vec![policy(Verification::Required)]).check(&[(request, "400")]);
    let headers = filtered(prefix("/"), vec![policy(Verification::Optional)])
        .send(request)
        .request
        .headers;
    assert_eq!(headers["ssl-client-verify"], "NONE");
    assert!(!headers.contains_key("ssl_client_subject_dn"));
}
