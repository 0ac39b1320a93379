//! Requests that try to avoid a rule by spelling a path or a header in another way.

use super::*;

/// Returns a route to the service `app` that removes the header `X-Role`.
fn protected(conditions: Match) -> model::Route {
    let changes = HeaderModifier {
        remove: vec!["X-Role".into()],
        ..Default::default()
    };
    model::Route {
        filters: vec![Filter::RequestHeaders(changes)],
        ..route("app", conditions)
    }
}

/// Checks the service and the URI that it gets, or the status code.
#[track_caller]
fn check(gateway: &Fixture, cases: &[(&str, &str)]) {
    for (uri, expected) in cases {
        let Handled {
            outcome, request, ..
        } = gateway.send(&format!("GET {uri}"));
        let is_status = outcome.parse::<u16>().is_ok();
        assert_eq!(
            if is_status {
                outcome
            } else {
                format!("{outcome} {}", request.uri)
            },
            *expected,
            "{uri}"
        );
    }
}

#[test]
fn path_is_forwarded_as_sent_if_no_route_depends_on_its_reading() {
    let gateway = Fixture::http(vec![
        route("app", prefix("/")),
        route("login", prefix("/admin")),
    ]);
    for uri in [
        "/bucket//key",
        "/p/group%2fproject?a//b",
        "/a/./b/../c",
        "/%7Ea%2B;v=1",
        "/Admin",
        "//a",
    ] {
        check(&gateway, &[(uri, &format!("app {uri}"))]);
    }
    check(
        &gateway,
        &[
            ("/%61dmin//a%2Fb", "login /%61dmin//a%2Fb"),
            ("/../etc", "app /etc"),
        ],
    );
}

#[test]
fn path_with_readings_of_different_routes_is_normalized_or_refused() {
    let gateway = Fixture::http(vec![
        route("app", prefix("/")),
        route("login", prefix("/admin")),
    ]);
    check(
        &gateway,
        &[
            ("/admin%2Fusers", "400"),
            ("/admin%5cusers", "400"),
            ("/%2Fadmin", "400"),
            ("/admin%252Fusers", "400"),
            ("/admin;x/users", "400"),
            ("/;/admin", "400"),
            ("/.;/admin", "400"),
            ("/admin%3Bx", "400"),
            ("/a/%252e%252e/admin", "400"),
            ("//admin/users", "login /admin/users"),
            ("//a/admin", "app /a/admin"),
            ("/a/../admin", "login /admin"),
            ("/admin/../a", "app /a"),
            ("/a/..//admin//../b", "app /b"),
        ],
    );
}

#[test]
fn paths_that_no_route_exposes_are_not_reached() {
    let gateway = Fixture::http(vec![
        route("app", prefix("/public")),
        route("app", prefix("/a%2Fb")),
    ]);
    check(
        &gateway,
        &[
            ("/private/../public", "app /public"),
            ("/public/%252e%252e/private", "400"),
            ("/public%2Fa", "404"),
            ("/a%2fb/c", "app /a%2fb/c"),
        ],
    );
}

#[test]
fn protected_route_is_not_avoided_on_a_lenient_backend() {
    let closed = model::Route {
        backends: vec![Backend::default()],
        ..route("", prefix("/metrics"))
    };
    let gateway = Fixture::http(vec![
        route("app", prefix("/")),
        closed,
        model::Route {
            backends: Vec::new(),
            ..route("", prefix("/unsupported"))
        },
        protected(prefix("/admin")),
        protected(path(PathMatch::Exact("/Env".into()))),
        protected(path(PathMatch::Regex("/v[0-9]/keys/.*".into()))),
        route("app", path(PathMatch::Exact("/admin/health".into()))),
    ]);
    for uri in [
        "/ADMIN/users",
        "/Admin%2Fusers",
        "/adm%C4%B1n",
        "/admin.",
        "/admin%20/a",
        "/admin%3Fa",
        "/admin;a",
        "/env",
        "/Env/",
        "/V1/keys/a",
        "/Metrics",
        "/Unsupported",
    ] {
        check(&gateway, &[(uri, "400")]);
    }
    for uri in [
        "/Administrator",
        "/admin/Users",
        "/admin/health",
        "/admin/health;a",
    ] {
        check(&gateway, &[(uri, &format!("app {uri}"))]);
    }
}

#[test]
fn redirect_is_not_avoided_and_protected_route_gets_no_parent_segment() {
    let redirect = Redirect {
        hostname: Some("b.com".into()),
        is_conditional: false,
        ..Redirect::to_https()
    };
    let moved = model::Route {
        filters: vec![Filter::Redirect(redirect)],
        ..route("app", prefix("/moved"))
    };
    let gateway = Fixture::http(vec![
        route("app", prefix("/")),
        moved,
        protected(prefix("/admin")),
    ]);
    check(
        &gateway,
        &[
            ("/moved%2Fa", "400"),
            ("/Moved", "app /Moved"),
            ("/admin/a/../b", "app /admin/b"),
        ],
    );
}

#[test]
fn rewrite_keeps_the_spelling_and_stays_below_its_prefix() {
    let path = Some(PathModifier::ReplacePrefix("/files".into()));
    let gateway = filtered(
        prefix("/s3"),
        vec![Filter::Rewrite(Rewrite {
            hostname: None,
            path,
        })],
    );
    check(
        &gateway,
        &[
            ("/s3/a//b%2Bc", "web /files/a//b%2Bc"),
            ("/s3/../s3/a", "web /files/a"),
        ],
    );
}

#[test]
fn rewrite_within_a_segment_does_not_reach_a_protected_path() {
    let pattern = "/api/?(.*)".into();
    let rewrite = RegexRewrite {
        pattern,
        replacement: "/$1".into(),
        replaces_matches: false,
    };
    for filter in [
        Filter::StripPrefix(vec!["/api".into()]),
        Filter::RegexRewrite(rewrite),
    ] {
        let open = model::Route {
            filters: vec![filter],
            ..route("app", path(PathMatch::StartsWith("/api".into())))
        };
        let gateway = Fixture::http(vec![open, protected(prefix("/api/admin"))]);
        check(
            &gateway,
            &[
                ("/apiadmin/a", "400"),
                ("/apiAdmin;a", "400"),
                ("/apis", "app /s"),
                ("/api", "app /"),
            ],
        );
    }
}

#[test]
fn header_that_a_route_removes_arrives_in_no_spelling() {
    let gateway = Fixture::http(vec![protected(prefix("/"))]);
    let headers = gateway
        .send("GET / | x_role: 1 | x.role: 1 | x-role: 1 | x_rule: 2")
        .request
        .headers;
    assert!(
        !text(&headers).contains("role") && headers.contains_key("x_rule"),
        "{headers:?}"
    );
}

#[test]
fn request_in_a_loop_is_refused() {
    let request = |passes| format!("GET / | cdn-loop: other{}", ", orlop".repeat(passes));
    Fixture::http(vec![route("web", prefix("/"))])
        .check(&[(&request(9), "web"), (&request(10), "508")]);
}

#[test]
fn client_claims_neither_a_certificate_nor_another_scheme() {
    let gateway = Fixture::http(vec![route("web", prefix("/"))]);
    let request =
        "GET / | host: a.com:443 | ssl-client-verify: SUCCESS | ssl_client_subject_dn: CN=root";
    let headers = gateway.send(request).request.headers;
    assert!(
        !text(&headers).contains("ssl") && headers["x-forwarded-port"] == "8080",
        "{headers:?}"
    );
    assert_eq!(
        gateway.send("GET / | host: a.com:81").request.headers["x-forwarded-port"],
        "81"
    );
}

#[test]
fn empty_path_of_an_absolute_uri_is_the_root() {
    let gateway = Fixture::http(vec![route("web", prefix("/"))]);
    for (uri, expected) in [
        ("http://a.com", "/"),
        ("http://a.com/", "/"),
        ("http://a.com?q", "/?q"),
    ] {
        let handled = gateway.send(&format!("GET {uri}"));
        assert_eq!(
            (&*handled.outcome, &*handled.request.uri.to_string()),
            ("web", expected),
            "{uri}"
        );
    }
}
