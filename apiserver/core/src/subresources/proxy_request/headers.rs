//! Headers of proxied requests and responses. Hop-by-hop headers and credentials are removed, and
//! `Location` is rewritten.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::plan_types::connect_plan::{ProxyBackend, ProxyRequest};

/// Hop-by-hop headers, which apply to one connection only.
const HOP_BY_HOP: [HeaderName; 9] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// Returns the headers of the request to the backend.
pub fn request_headers(headers: &HeaderMap, proxied: &ProxyRequest) -> HeaderMap {
    let mut out = forwarded_request_headers(headers);
    let path = proxied
        .target
        .split_once('?')
        .map_or(&*proxied.target, |(path, _)| path);
    if let Ok(uri) = HeaderValue::from_str(&format!("{}{path}", proxied.prefix)) {
        out.insert(FORWARDED_URI, uri);
    }
    out
}

/// Returns the headers of a client that a backend may see, without credentials and impersonation.
/// `Connection: Upgrade` is set if the client requests an upgrade.
pub(crate) fn forwarded_request_headers(headers: &HeaderMap) -> HeaderMap {
    let mut out = without_hop_by_hop(headers);
    // The HTTP client sets the length of the body. The server has answered `Expect` already.
    for name in [
        header::AUTHORIZATION,
        header::CONTENT_LENGTH,
        header::EXPECT,
    ] {
        out.remove(name);
    }
    remove_prefixed(&mut out, "impersonate-");

    if let Some(upgrade) = upgrade(headers) {
        out.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        out.insert(header::UPGRADE, upgrade.clone());
    }
    out
}

/// Returns the headers of a backend that the client may see. The headers of an upgrade are removed
/// too.
pub fn forwarded_response_headers(headers: &HeaderMap) -> HeaderMap {
    let mut out = without_hop_by_hop(headers);
    // The backend must not allow other origins to read the API.
    remove_prefixed(&mut out, "access-control-");
    out
}

/// Removes all headers whose names start with `prefix`, in lower case.
pub(crate) fn remove_prefixed(headers: &mut HeaderMap, prefix: &str) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| name.as_str().starts_with(prefix))
        .cloned()
        .collect();
    for name in names {
        headers.remove(name);
    }
}

/// Returns the headers of the response to the client, with a `Location` that leads through the
/// proxy.
pub fn response_headers(headers: &HeaderMap, proxied: &ProxyRequest, host: &str) -> HeaderMap {
    let mut out = forwarded_response_headers(headers);
    let location = out
        .get(header::LOCATION)
        .and_then(|location| location.to_str().ok());
    if let Some(rewritten) = location.map(|location| rewrite_location(location, proxied, host))
        && let Ok(rewritten) = HeaderValue::from_str(&rewritten)
    {
        out.insert(header::LOCATION, rewritten);
    }
    out
}

/// Returns the protocol that the client wants to upgrade to.
pub fn upgrade(headers: &HeaderMap) -> Option<&HeaderValue> {
    if !connection_options(headers).any(|option| option.eq_ignore_ascii_case("upgrade")) {
        return None;
    }
    headers.get(header::UPGRADE)
}

fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

fn without_hop_by_hop(headers: &HeaderMap) -> HeaderMap {
    let mut out = headers.clone();
    for option in connection_options(headers) {
        out.remove(option);
    }
    for name in HOP_BY_HOP {
        out.remove(name);
    }
    out
}

/// Rewrites a URL of the backend so that it leads through the proxy. Other hosts and relative
/// references stay unchanged.
pub(super) fn rewrite_location(location: &str, proxied: &ProxyRequest, host: &str) -> String {
    // Split the URL into scheme, authority and path.
    let authority_start = match location.split_once("://") {
        Some((scheme, _)) if scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
            scheme.len() + "://".len()
        }
        _ if location.starts_with("//") => "//".len(),
        _ => 0,
    };
    let (scheme_prefix, rest) = location.split_at(authority_start);
    let authority_len = if scheme_prefix.is_empty() {
        0
    } else {
        rest.find(['/', '?', '#']).unwrap_or(rest.len())
    };
    let (authority, path) = rest.split_at(authority_len);

    let is_backend = match &proxied.backend {
        ProxyBackend::Address { ip, port, .. } => {
            std::net::SocketAddr::new(*ip, *port).to_string() == authority
                || ip.to_string() == authority
        }
        ProxyBackend::Agent => false,
    };
    let origin = if authority.is_empty() || is_backend {
        ""
    } else if authority == host {
        &location[..authority_start + authority_len]
    } else {
        return location.to_owned();
    };

    let is_absolute = path.starts_with('/') || (path.is_empty() && !authority.is_empty());
    if !is_absolute {
        return location.to_owned();
    }

    // Add the prefix of the proxy, unless the backend has already done so.
    match path.strip_prefix(&*proxied.prefix) {
        Some(rest) if rest.is_empty() || rest.starts_with(['/', '?', '#']) => {
            format!("{origin}{path}")
        }
        _ => format!("{origin}{}{path}", proxied.prefix),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxied() -> ProxyRequest {
        ProxyRequest {
            backend: ProxyBackend::Address {
                tls: false,
                ip: [10, 0, 0, 1].into(),
                port: 8080,
            },
            target: "/a/b?c=d".into(),
            prefix: "/api/v1/namespaces/n/pods/p/proxy".into(),
        }
    }

    fn map(headers: &[(&'static str, &'static str)]) -> HeaderMap {
        headers
            .iter()
            .map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .collect()
    }

    #[test]
    fn removes_credentials_and_hop_by_hop_headers() {
        let sent = map(&[
            ("authorization", "Bearer x"),
            ("impersonate-user", "eve"),
            ("impersonate-extra-a", "b"),
            ("connection", "close, x-private"),
            ("x-private", "1"),
            ("keep-alive", "5"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("content-length", "7"),
            ("upgrade", "websocket"),
            ("host", "server:6443"),
            ("cookie", "a=b"),
        ]);
        let passed = request_headers(&sent, &proxied());
        let expected = map(&[
            ("host", "server:6443"),
            ("cookie", "a=b"),
            ("x-forwarded-uri", "/api/v1/namespaces/n/pods/p/proxy/a/b"),
        ]);
        assert_eq!(passed, expected);
    }

    #[test]
    fn forwards_upgrade_headers() {
        let sent = map(&[
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "websocket"),
        ]);
        let passed = request_headers(&sent, &proxied());
        assert_eq!(
            (&passed["connection"], &passed["upgrade"]),
            (&"Upgrade".parse().expect("a value"), &sent["upgrade"])
        );
        assert!(upgrade(&map(&[("upgrade", "websocket")])).is_none());
    }

    #[test]
    fn removes_cors_headers_and_rewrites_location() {
        let received = map(&[
            ("access-control-allow-origin", "*"),
            ("connection", "keep-alive"),
            ("content-length", "3"),
            ("location", "/login"),
        ]);
        let passed = response_headers(&received, &proxied(), "server:6443");
        let expected = map(&[
            ("content-length", "3"),
            ("location", "/api/v1/namespaces/n/pods/p/proxy/login"),
        ]);
        assert_eq!(passed, expected);
    }

    #[track_caller]
    fn check(location: &str, expected: &str) {
        assert_eq!(
            rewrite_location(location, &proxied(), "server:6443"),
            expected,
            "{location}"
        );
    }

    #[test]
    fn locations_lead_through_the_proxy() {
        let prefix = proxied().prefix;
        check("/x?y#z", &format!("{prefix}/x?y#z"));
        check("/", &format!("{prefix}/"));
        check("http://10.0.0.1:8080/x/", &format!("{prefix}/x/"));
        check("http://10.0.0.1:8080", &prefix);
        check("//10.0.0.1:8080/x", &format!("{prefix}/x"));
        check(
            "https://server:6443/x",
            &format!("https://server:6443{prefix}/x"),
        );
        check(&format!("{prefix}/x"), &format!("{prefix}/x"));
        check(
            &format!("{prefix}-other"),
            &format!("{prefix}{prefix}-other"),
        );
        for unchanged in [
            "x/y",
            "../x",
            "?a=/b",
            "https://example.com/x",
            "http://10.0.0.1:81/x",
            "//other/x",
            "x?u=http://10.0.0.1:8080/",
        ] {
            check(unchanged, unchanged);
        }
    }
}
