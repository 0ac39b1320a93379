//! Filters that steer requests or shape responses.

use super::*;

fn rewrite(pattern: &str, replacement: &str, replaces_matches: bool) -> Filter {
    Filter::RegexRewrite(RegexRewrite {
        pattern: pattern.into(),
        replacement: replacement.into(),
        replaces_matches,
    })
}

fn set_endpoints(gateway: &mut Fixture, service: &str, hosts: &[u8]) {
    let endpoints = hosts
        .iter()
        .map(|host| SocketAddr::from(([10, 1, 0, *host], 80)))
        .collect();
    gateway.services.insert(
        service.into(),
        Service {
            endpoints,
            ..Service::default()
        },
    );
}

fn sticky(lifetime_seconds: Option<u64>) -> Filter {
    Filter::Session(Session {
        name: "Route".into(),
        cookie: Some(CookieAttributes::default()),
        lifetime_seconds,
    })
}

/// Returns a gateway with the route `web` and a canary in a namespace.
fn with_canary(canary: Canary, namespace: &str, filters: Vec<Filter>) -> Fixture {
    let name = format!("Ingress/{namespace}/canary");
    let mut gateway = Fixture::http(vec![
        model::Route {
            name,
            canary: Some(canary),
            ..route("canary", prefix("/"))
        },
        model::Route {
            name: "Ingress/shop/web".into(),
            filters,
            ..route("web", prefix("/"))
        },
    ]);
    set_endpoints(&mut gateway, "web", &[1]);
    set_endpoints(&mut gateway, "canary", &[2]);
    gateway
}

#[test]
fn expressions_for_the_start_of_a_path_rank_by_length() {
    Fixture::http(vec![
        route("root", prefix("/")),
        route("text", path(PathMatch::StartsWith("/a.".into()))),
        route("short", path(PathMatch::RegexPrefix("/api(/|$)".into()))),
        route("long", prefix("/api/version2")),
    ])
    .check(&[
        ("GET /a.b", "text"),
        ("GET /axb", "root"),
        ("GET /API/x", "short"),
        ("GET /apix", "root"),
        ("GET /api/version2/x", "long"),
    ]);
}

#[test]
fn plain_text_in_an_expression_keeps_its_meaning() {
    Fixture::http(vec![
        route("root", prefix("/")),
        route("whole", path(PathMatch::Regex("/a".into()))),
        route("start", path(PathMatch::Regex("/b.*".into()))),
        route("padded", path(PathMatch::RegexPrefix("/c.*.*".into()))),
        route("long", prefix("/c/d")),
    ])
    .check(&[
        ("GET /a", "whole"),
        ("GET /ax", "root"),
        ("GET /bx", "start"),
        ("GET /Bx", "root"),
        ("GET /C", "padded"),
        ("GET /c/d", "padded"),
    ]);
}

#[test]
fn rewrites_apply_in_order_to_the_normal_path() {
    let strip = || Filter::StripPrefix(vec!["/x".into(), "/api".into()]);
    let nginx = |target| vec![rewrite("(?i)^/api(/|$)(.*)", target, false)];
    for (filters, request, expected) in [
        (nginx("/$2"), "/API/a%20b?q", "/a%20b?q"),
        (nginx("/$2"), "/%61pi", "/"),
        (nginx("/$2"), "/other?q", "/other?q"),
        (nginx("/i.php?p=${2}x"), "/api/a?q", "/i.php?p=ax&q"),
        (nginx("/$$?"), "/api/a?q", "/$"),
        (vec![rewrite("a", "b", true)], "/a/ca", "/b/cb"),
        (vec![strip()], "/api?q", "/?q"),
        (vec![strip(), rewrite("^", "/v1", true)], "/api/a", "/v1/a"),
    ] {
        let handled = filtered(prefix("/"), filters).send(&format!("GET {request}"));
        assert_eq!(
            (&*handled.outcome, &*handled.request.uri.to_string()),
            ("web", expected),
            "{request}"
        );
    }
    let gateway = filtered(prefix("/"), vec![strip()]);
    assert_eq!(
        gateway.send("GET /api/a").request.headers["x-forwarded-prefix"],
        "/api"
    );
    gateway.check(&[("GET /api../secret", "400")]);
    assert!(rewrite("a", "$request_id", false).validate().is_err());
}

#[test]
fn redirect_has_a_condition_and_variables() {
    let url = || RedirectCondition::Url("^http://a.com/(old)".into());
    for (condition, location, request, expected) in [
        (
            RedirectCondition::Always,
            "https://b.com$request_uri",
            "GET /a?q",
            "301 https://b.com/a?q",
        ),
        (
            RedirectCondition::Always,
            "/$arg_a/$cookie_b/$http_c_d",
            "GET /?a=1 | cookie: x=0; b=2 | c-d: 3",
            "301 /1/2/3",
        ),
        (
            RedirectCondition::Path("^/$".into()),
            "/app",
            "GET /a",
            "web ",
        ),
        (
            url(),
            "http://b.com/$1er",
            "POST /old/x?q",
            "308 http://b.com/older/x?q",
        ),
        (url(), "http://a.com/$1", "GET /old", "web "),
        (
            RedirectCondition::SchemeIsNot("https".into()),
            "https://$host",
            "GET / | x-forwarded-proto: https",
            "301 https://a.com",
        ),
    ] {
        let redirect = RedirectTo {
            condition,
            location: location.into(),
            status: 301,
            preserves_method: true,
        };
        let handled = filtered(prefix("/"), vec![Filter::RedirectTo(redirect)]).send(request);
        let location = handled
            .response
            .get("location")
            .map_or("", |value| value.to_str().unwrap());
        assert_eq!(format!("{} {location}", handled.outcome), expected);
    }
}

#[test]
fn canary_decides_by_header_then_cookie_then_weight() {
    let canary = Canary {
        header: Some("c".into()),
        cookie: Some("c".into()),
        weight: 10,
        weight_total: 100,
        ..Canary::default()
    };
    let mut gateway = with_canary(canary.clone(), "shop", Vec::new());
    gateway.check(&[
        ("GET /", "canary"),
        ("GET / | c: never | cookie: c=always", "web"),
        ("GET / | cookie: c=never", "web"),
    ]);
    gateway.random = 10;
    gateway.check(&[
        ("GET / | c: other", "web"),
        ("GET / | c: always", "canary"),
        ("GET / | cookie: c=always", "canary"),
    ]);
    set_endpoints(&mut gateway, "canary", &[]);
    gateway.check(&[("GET / | c: always", "web")]);
    let by_value = Canary {
        header_value: Some("v".into()),
        weight: 0,
        ..canary
    };
    with_canary(by_value, "shop", Vec::new())
        .check(&[("GET / | c: v", "canary"), ("GET / | c: always", "web")]);
}

#[test]
fn canary_has_the_protection_and_the_namespace_of_its_primary_route() {
    let all = || Canary {
        weight: 1,
        weight_total: 1,
        ..Canary::default()
    };
    let nobody = Filter::SourceRanges(SourceRanges {
        allow: Some(Vec::new()),
        deny: Vec::new(),
    });
    with_canary(all(), "shop", vec![nobody]).check(&[("GET /", "403")]);
    with_canary(all(), "shop", vec![Filter::BasicAuth(BasicAuth::default())])
        .check(&[("GET /", "500")]);
    with_canary(all(), "other", Vec::new()).check(&[("GET /", "web")]);
}

#[test]
fn session_stays_with_its_backend_and_endpoint_while_they_exist() {
    let half = Canary {
        weight: 1,
        weight_total: 2,
        ..Canary::default()
    };
    let mut gateway = with_canary(half, "shop", vec![sticky(Some(60))]);
    let set_cookie = gateway.send("GET /").response["set-cookie"]
        .to_str()
        .unwrap()
        .to_owned();
    let request = format!(
        "GET / | cookie: {}",
        set_cookie.strip_suffix("; Path=/; HttpOnly").unwrap()
    );
    gateway.random = 1;
    set_endpoints(&mut gateway, "canary", &[3, 2, 4]);
    let handled = gateway.send(&request);
    assert_eq!(
        (&*handled.outcome, handled.endpoint),
        ("canary", "10.1.0.2:80".parse().ok())
    );
    assert!(handled.response.is_empty());
    // The time of the fixture is 0x3e8.
    gateway.check(&[
        (&request.replace(".3e8", ".1"), "web"),
        ("GET / | cookie: Route=x", "web"),
    ]);
    set_endpoints(&mut gateway, "canary", &[3]);
    let handled = gateway.send(&request);
    assert_eq!(
        (
            &*handled.outcome,
            handled.response.contains_key("set-cookie")
        ),
        ("web", true)
    );
}

#[test]
fn hash_moves_only_the_keys_of_a_removed_endpoint() {
    let mut gateway = filtered(prefix("/"), vec![Filter::HashBy("$uri".into())]);
    let mut endpoints = |hosts: &[u8]| {
        set_endpoints(&mut gateway, "web", hosts);
        Vec::from_iter((0..30).map(|key| gateway.send(&format!("GET /{key}")).endpoint.unwrap()))
    };
    let before = endpoints(&[1, 2, 3]);
    let after = endpoints(&[2, 1]);
    let moved: Vec<_> = before
        .iter()
        .zip(&after)
        .filter(|(old, new)| old != new)
        .map(|(old, _)| old)
        .collect();
    assert!(!moved.is_empty() && moved.iter().all(|old| old.to_string() == "10.1.0.3:80"));
}

#[test]
fn fallback_service_replaces_one_without_endpoints() {
    let mut gateway = filtered(prefix("/"), vec![Filter::FallbackService("sorry".into())]);
    gateway.check(&[("GET /", "sorry")]);
    set_endpoints(&mut gateway, "web", &[1]);
    gateway.check(&[("GET /", "web")]);
}

#[test]
fn fallback_service_does_not_replace_one_that_is_scaled_to_zero() {
    let mut gateway = filtered(prefix("/"), vec![Filter::FallbackService("sorry".into())]);
    gateway.services.insert(
        "web".into(),
        Service {
            idle_service: Some("a/web".into()),
            ..Service::default()
        },
    );
    gateway.check(&[("GET /", "web")]);
}

#[test]
fn literal_cors_does_not_reflect_origins_for_a_wildcard() {
    let gateway = |origin: &str| {
        let cors = Cors {
            allow_origins: vec![origin.into()],
            allow_credentials: true,
            ..Cors::default()
        };
        filtered(prefix("/"), vec![Filter::LiteralCors(cors)])
    };
    assert_eq!(
        gateway("*").send("GET / | origin: https://b.com").response["access-control-allow-origin"],
        "*"
    );
    gateway("https://*.b.com").check(&[
        ("OPTIONS / | origin: https://x.b.com", "204"),
        ("OPTIONS / | origin: https://y.x.b.com", "web"),
    ]);
}

#[test]
fn only_whole_text_is_compressed_for_clients_that_accept_it() {
    let filters = crate::filter::Filter::compile(
        &[Filter::Compress(Compression {
            min_bytes: 10,
            ..Default::default()
        })],
        &mut crate::pattern::Patterns::default(),
    );
    let filters = filters.unwrap();
    let html = "content-type: text/html; charset=utf-8";
    let compress = |accepted: &str, status: u16, response: &str| {
        let (request, ()) = Request::get("/")
            .header("accept-encoding", accepted)
            .body(())
            .unwrap()
            .into_parts();
        let mut effects = Effects::default();
        let mut response = headers(response);
        effects.prepare(&filters, &request);
        (
            effects
                .compress(status.try_into().unwrap(), &mut response, || Some(()))
                .is_some(),
            text(&response),
        )
    };
    assert_eq!(
        compress(
            "br, GZIP;q=0.5",
            200,
            &format!("{html} | content-length: 10 | etag: \"a\"")
        ),
        (
            true,
            format!("content-encoding: gzip | {html} | etag: W/\"a\" | vary: Accept-Encoding")
        )
    );
    assert_eq!(
        compress("*, gzip;q=0", 200, html),
        (false, format!("{html} | vary: Accept-Encoding"))
    );
    assert!(!compress("gzip", 206, html).0 && !compress("gzip", 304, html).0);
    for other in [
        "content-length: 9",
        "content-encoding: br",
        "cache-control: public, no-transform",
    ] {
        assert!(
            !compress("gzip", 200, &format!("{html} | {other}")).0,
            "{other}"
        );
    }
    for media_type in ["text/event-stream", "image/png", "application/grpc+json"] {
        assert!(
            !compress("gzip", 200, &format!("content-type: {media_type}")).0,
            "{media_type}"
        );
    }
}
