//! Targets for the gateway: what clients send, and the routes that users write.

use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use annotations_core::class::Dialect;
use annotations_core::reading;
use gateway_core::forwarded::TrustedProxies;
use gateway_core::model::{
    AcmeChallenges, Backend, Config, Filter, HeaderModifier, Listener, Match, PathMatch, Protocol,
    Route, VirtualHost,
};
use gateway_core::plan::{Action, Check, Connection, Context, plan_request};
use gateway_core::proxy_protocol::{self, Parsed};
use gateway_core::router::Router;
use http::Request;
use http::request::Parts;

const LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 80);

/// Routes to the service `open`, except for `/admin`, which removes the header `X-Role` and goes to `protected`.
static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    let admin = Match {
        path: PathMatch::Prefix("/admin".into()),
        ..Match::default()
    };
    let filter = Filter::RequestHeaders(HeaderModifier {
        remove: vec!["x-role".into()],
        ..Default::default()
    });
    router(vec![
        route_to("open", Match::default(), Vec::new()),
        route_to("protected", admin, vec![filter]),
    ])
});

/// Plans a request, whose first line is its target and whose other lines are headers. It must neither reach `/admin`
/// unprotected, nor forge a header.
pub fn request(input: &[u8]) {
    let Some(mut request) = parse_request(input) else {
        return;
    };
    let Some(service) = plan(&ROUTER, &mut request) else {
        return;
    };
    let path = request.uri.path();
    let is_admin = (0..32).any(|quirks| first_segment(path, quirks).eq_ignore_ascii_case(b"admin"));
    assert!(
        service == "protected" || !is_admin,
        "{path} is not protected"
    );
    // The names that CGI gives to the headers.
    let variables = request
        .headers
        .iter()
        .map(|(name, _)| name.as_str().replace(|it: char| !it.is_alphanumeric(), "_"));
    let variables = Vec::from_iter(variables);
    let count = |name: &str| {
        variables
            .iter()
            .filter(|variable| *variable == name)
            .count()
    };
    assert_eq!(
        (count("x_forwarded_for"), count("x_real_ip"), count("proxy")),
        (1, 1, 0)
    );
    assert_eq!(request.headers["x-forwarded-for"], "192.0.2.1");
    assert!(service == "open" || count("x_role") == 0);
}

/// Compiles a match and filters, which are JSON in the first line, and plans the request in the other lines.
pub fn route(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    let Ok((conditions, filters)) = serde_json::from_slice(parts.next().unwrap_or_default()) else {
        return;
    };
    let router = router(vec![route_to("web", conditions, filters)]);
    if let Some(mut request) = parts.next().and_then(parse_request) {
        plan(&router, &mut request);
    }
}

/// Reads a header of the PROXY protocol as the gateway does. The parser must make progress, and end.
pub fn proxy_header(input: &[u8]) {
    let mut length = 0;
    while let Some(Parsed::Incomplete(missing)) = input.get(..length).map(proxy_protocol::parse) {
        assert!(missing > 0 && length + missing <= 16 + usize::from(u16::MAX));
        length += missing;
    }
}

/// Reads annotations, one `KEY=VALUE` per line, as those of an Ingress and of a Service, in each dialect.
pub fn annotations(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let annotations = || text.lines().filter_map(|line| line.split_once('='));
    for dialect in [Dialect::Orlop, Dialect::Nginx, Dialect::Traefik] {
        for read in [
            reading::read(annotations(), dialect),
            reading::read_service(annotations(), dialect),
        ] {
            assert!(
                read.findings
                    .iter()
                    .all(|finding| !finding.reason.is_empty())
            );
        }
    }
}

fn route_to(service: &str, conditions: Match, filters: Vec<Filter>) -> Route {
    let backends = vec![Backend {
        service: Some(service.into()),
        weight: 1,
        ..Backend::default()
    }];
    Route {
        matches: vec![conditions],
        filters,
        backends,
        ..Route::default()
    }
}

fn router(routes: Vec<Route>) -> Router {
    let listener = Listener {
        address: LISTENER,
        hosts: vec![VirtualHost::new("", Protocol::Http(routes))],
    };
    Router::new(&Config {
        listeners: vec![listener],
        ..Config::default()
    })
}

fn parse_request(input: &[u8]) -> Option<Parts> {
    let mut lines = input.split(|byte| *byte == b'\n');
    let mut request = Request::builder().uri(lines.next()?);
    for line in lines {
        let mut fields = line.splitn(2, |byte| *byte == b':');
        if let (Some(name), Some(value)) = (fields.next(), fields.next()) {
            request = request.header(name, value);
        }
    }
    let (mut request, ()) = request.body(()).ok()?.into_parts();
    request
        .headers
        .entry("host")
        .or_insert(http::HeaderValue::from_static("a.test"));
    Some(request)
}

/// Returns the service that gets a request, if any.
fn plan(router: &Router, request: &mut Parts) -> Option<String> {
    let acme = &AcmeChallenges::default();
    let trusted_proxies = &TrustedProxies::default();
    let connection = Connection {
        listener: LISTENER,
        peer: IpAddr::from([192, 0, 2, 1]).into(),
        tls: None,
    };
    let context = Context {
        router,
        acme,
        trusted_proxies,
        services: &Default::default(),
        unix_time: || 0,
    };
    let mut plan = plan_request(context, &connection, request, &mut || 0);
    // All checks pass, so that the filters after them run too.
    while let Some(pending) = plan.take_pending() {
        if let Check::ForwardAuth(server) = pending.check {
            pending.auth_request(server, request, &mut || 0).ok()?;
        }
        plan.resume(*pending, request, &mut || 0);
    }
    plan.effects.apply_to_response(&mut http::HeaderMap::new());
    match plan.action {
        Ok(Action::Forward(service, ..)) => Some(service.to_owned()),
        _ => None,
    }
}

/// Returns the first segment of a path as a backend reads it. Each bit of `quirks` selects one way in which backends
/// differ. This is written independently of the gateway's own readings.
fn first_segment(path: &str, quirks: u8) -> Vec<u8> {
    let [
        has_parameters,
        decodes_first,
        has_backslash,
        merges,
        resolves,
    ] = [1, 2, 4, 8, 16].map(|bit| quirks & bit != 0);
    let decode = |bytes: &[u8]| Vec::from_iter(percent_encoding::percent_decode(bytes));
    let path = if decodes_first {
        decode(path.as_bytes())
    } else {
        path.into()
    };
    let mut segments = Vec::new();
    for segment in path
        .split(|byte| *byte == b'/' || has_backslash && *byte == b'\\')
        .skip(1)
    {
        let segment = segment
            .split(|byte| has_parameters && *byte == b';')
            .next()
            .unwrap_or_default();
        let segment = if decodes_first {
            segment.to_vec()
        } else {
            decode(segment)
        };
        match &segment[..] {
            b"" if merges => {}
            b"." if resolves => {}
            b".." if resolves => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    segments.into_iter().next().unwrap_or_default()
}
