//! Extracts from a redirect what is needed to detect two common mistakes: a redirect loop, and a
//! redirect to an *internal address* such as `localhost:3000`, which clients cannot reach.
//!
//! URLs are compared as the client sees them, before any filter rewrites them.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;

use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, Method, Response, Uri, header};

use crate::https_redirect::is_forwarded_https;

/// Maximum length of the host and port of a redirect that is reported.
const MAX_ADDRESS_BYTES: usize = 100;

/// What a client has requested, before filters change it.
#[derive(Debug)]
pub struct Requested {
    target: Option<PathAndQuery>,
    is_https: bool,
    is_get_or_head: bool,
}

/// Redirect of a GET request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// Hash of the requested URL.
    pub(super) from: u64,
    /// Hash of the URL in the `Location` header.
    pub(super) to: u64,
    /// Path of the location.
    pub(super) path: String,
    /// Host and port of the location, if that is an internal address.
    pub(super) internal_address: Option<String>,
}

impl Requested {
    /// Notes a request that is not planned yet.
    pub fn new(request: &Parts, has_tls: bool) -> Requested {
        // Believe even an untrusted proxy here. Routing ignores its header, which is a common cause
        // of loops.
        let is_https = has_tls || is_forwarded_https(&request.headers) == Some(true);
        let is_get_or_head = matches!(request.method, Method::GET | Method::HEAD);
        Requested {
            target: request.uri.path_and_query().cloned(),
            is_https,
            is_get_or_head,
        }
    }

    /// Returns the path, without the query.
    pub fn path(&self) -> &str {
        self.target.as_ref().map_or("/", PathAndQuery::path)
    }

    /// Returns the redirect in a response, if it can be part of a loop or leads to an internal
    /// address. `headers` belong to the request as it was sent to `endpoint`.
    pub fn redirect<B>(
        &self,
        headers: &HeaderMap,
        response: &Response<B>,
        endpoint: Option<SocketAddr>,
    ) -> Option<Redirect> {
        if !self.is_get_or_head || !is_redirect(response.status().as_u16()) {
            return None;
        }

        let host = headers.get("x-forwarded-host")?.to_str().ok()?;
        let from = hash_url(self.is_https, host, self.target.as_ref()?);

        let location = Uri::try_from(response.headers().get(header::LOCATION)?.as_bytes()).ok()?;
        let internal_address =
            endpoint.and_then(|endpoint| internal_address(&location, host, endpoint));

        // A redirect that sets a first cookie is no loop, because the next request will differ.
        let sets_first_cookie = response.headers().contains_key(header::SET_COOKIE)
            && !headers.contains_key(header::COOKIE);
        if sets_first_cookie && internal_address.is_none() {
            return None;
        }

        let is_https = location
            .scheme_str()
            .map_or(self.is_https, |scheme| scheme == "https");
        let host = location
            .authority()
            .map_or(host, |authority| authority.as_str());
        let to = hash_url(is_https, host, location.path_and_query()?);
        Some(Redirect {
            from,
            to,
            path: location.path().to_owned(),
            internal_address,
        })
    }
}

pub(super) fn is_redirect(status: u16) -> bool {
    matches!(status, 301..=303 | 307 | 308)
}

/// Returns the host and port of a location that is on localhost, has a name without a domain, or
/// has the address or the port of the endpoint. `requested` is the host and port that the client
/// has used.
fn internal_address(location: &Uri, requested: &str, endpoint: SocketAddr) -> Option<String> {
    let is_local = |host: &str| {
        ["localhost", "127.0.0.1", "0.0.0.0", "[::1]"].contains(&host)
            || host.ends_with(".localhost")
    };
    let target = location.authority()?;
    if target.as_str().len() > MAX_ADDRESS_BYTES || target.as_str().contains('@') {
        return None;
    }

    // A redirect to localhost is intended if the client already uses localhost, or if a login
    // passes its code to a local program.
    let requested = Authority::try_from(requested).ok()?;
    if is_local(requested.host())
        || location
            .query()
            .is_some_and(|query| query.contains("code="))
    {
        return None;
    }

    let host = target.host();
    let is_internal = if host.eq_ignore_ascii_case(requested.host()) {
        // The backend has put its own port behind the public hostname.
        let port = target.port_u16().filter(|port| ![80, 443].contains(port));
        port == Some(endpoint.port()) && port != requested.port_u16()
    } else {
        is_local(host) || !host.contains(['.', ':']) || host == endpoint.ip().to_string()
    };
    if is_internal {
        Some(target.to_string())
    } else {
        None
    }
}

fn hash_url(is_https: bool, host: &str, target: &PathAndQuery) -> u64 {
    let host = host
        .strip_suffix(if is_https { ":443" } else { ":80" })
        .unwrap_or(host);
    let mut hasher = DefaultHasher::new();
    is_https.hash(&mut hasher);
    host.to_ascii_lowercase().hash(&mut hasher);
    target.path().hash(&mut hasher);
    target.query().hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn urls_are_compared_as_the_client_sees_them() {
        for (method, has_tls, scheme, location, cookie, is_loop) in [
            (
                "GET",
                true,
                "",
                "https://A.test:443/shop?a",
                "x-other",
                true,
            ),
            ("GET", false, "", "/shop?a", "x-other", true),
            (
                "GET",
                false,
                "https",
                "https://a.test/shop?a",
                "x-other",
                true,
            ),
            ("GET", false, "", "https://a.test/shop?a", "x-other", false),
            ("GET", true, "", "/shop", "x-other", false),
            ("GET", true, "", "/shop?a", "set-cookie", false),
            ("POST", true, "", "/shop?a", "x-other", false),
        ] {
            let request = Request::builder().method(method).uri("/shop?a");
            let request = request
                .header("x-forwarded-host", "a.test")
                .header("x-forwarded-proto", scheme);
            let (request, ()) = request.body(()).unwrap().into_parts();
            let response = Response::builder()
                .status(302)
                .header("location", location)
                .header(cookie, "a=b");

            let requested = Requested::new(&request, has_tls);
            let redirect = requested.redirect(&request.headers, &response.body(()).unwrap(), None);
            assert_eq!(
                redirect.is_some_and(|redirect| redirect.from == redirect.to),
                is_loop,
                "{method} {location} {cookie}"
            );
        }
    }

    #[test]
    fn addresses_of_the_backend_are_internal() {
        let endpoint = SocketAddr::from(([10, 42, 0, 2], 8080));
        for (requested, location, expected) in [
            (
                "a.test",
                "http://localhost:3000/login",
                Some("localhost:3000"),
            ),
            ("a.test", "http://web/", Some("web")),
            ("a.test", "http://10.42.0.2:8080/", Some("10.42.0.2:8080")),
            ("a.test", "http://a.test:8080/shop/", Some("a.test:8080")),
            ("a.test:8080", "http://a.test:8080/shop/", None),
            ("a.test", "https://login.test:8080/", None),
            ("a.test", "/login", None),
            ("a.test", "http://127.0.0.1:5000/callback?code=a", None),
            ("shop.localhost", "http://localhost:3000/", None),
        ] {
            let found = internal_address(&Uri::from_static(location), requested, endpoint);
            assert_eq!(found.as_deref(), expected, "{requested} {location}");
        }
    }
}
