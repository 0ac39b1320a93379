//! Heads of HTTP messages: validation, hop-by-hop headers, and the responses of the gateway itself.

use std::borrow::Cow;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Response, StatusCode, Uri, Version};

use crate::{path, upgrade};

/// Maximum length of a DNS name with its final dot. The limit also bounds the work of routing,
/// which looks up one wildcard per label.
const MAX_NAME_LENGTH: usize = 254;
/// Header with an item for each proxy that a request has passed (RFC 8586). Unlike `Via`, it does
/// not make backends turn off compression.
pub(crate) const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");
/// Item of the gateway in [`CDN_LOOP`].
const PSEUDONYM: &str = "orlop";
/// Maximum number of times that a request passes a gateway. Several passes are legitimate, because
/// an application can itself be a proxy for another route.
const MAX_PASSES: usize = 10;

/// Status codes of gRPC: <https://grpc.io/docs/guides/status-codes/>.
mod grpc {
    pub(super) const DEADLINE_EXCEEDED: u16 = 4;
    pub(super) const RESOURCE_EXHAUSTED: u16 = 8;
    pub(super) const UNIMPLEMENTED: u16 = 12;
    pub(super) const INTERNAL: u16 = 13;
    pub(super) const UNAVAILABLE: u16 = 14;
}

/// Extension of the gateway's own response for a route that it cannot serve. A maintenance page
/// does not have it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BrokenRoute;

/// Reason for an error response of the gateway itself. The message is its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The request is malformed or ambiguous.
    #[error("bad request: {0}")]
    BadRequest(&'static str),
    /// No route matches.
    #[error("no route matches the host and path of this request")]
    NoRoute,
    /// The method is CONNECT.
    #[error("the gateway does not support the method CONNECT")]
    Connect,
    /// The client has stopped sending the body.
    #[error("the request body did not arrive in time")]
    BodyTimeout,
    /// The body exceeds the limit of the route.
    #[error("the request body is larger than the route allows")]
    BodyTooLarge,
    /// The TLS connection was established for another virtual host.
    #[error("this connection is for another host; open a new one with the host as server name")]
    Misdirected,
    /// The route has no valid backend, or an invalid filter.
    #[error("the route has an invalid backend or filter; see its status")]
    InvalidRoute,
    /// The request has passed the gateway too often.
    #[error(
        "the request keeps returning to the gateway; check whether an endpoint of the service is \
         a node"
    )]
    Loop,
    /// The response of the backend is not valid HTTP.
    #[error("the backend sent an invalid response")]
    InvalidResponse,
    /// The service has no endpoints.
    #[error("the service has no ready endpoints")]
    NoEndpoints,
    /// The service was scaled to zero or is being replaced, and no pod became ready while the
    /// request was held.
    #[error(
        "the service is starting, but no pod became ready in time; try again, or see `orlop why` \
         for its workload"
    )]
    NotStarted,
    /// The connection to the backend could not be established, or broke.
    #[error("the connection to the backend failed")]
    BackendUnavailable,
    /// A timeout of the route has expired.
    #[error("the backend did not respond in time")]
    Timeout,
    /// The authentication server of the route cannot be asked, for this reason.
    #[error("cannot ask the authentication server: {0}")]
    AuthUnavailable(&'static str),
    /// The request has waited too long for the verification of its password.
    #[error("too many passwords are being verified; try again later")]
    TooManyPasswords,
}

// === impl Failure ===

impl Failure {
    /// Returns the response. For gRPC it has status 200, and the failure as `grpc-status`.
    pub fn response(self, is_grpc: bool) -> Response<Bytes> {
        let (status, grpc_status) = match self {
            Failure::BadRequest(_) => (StatusCode::BAD_REQUEST, grpc::INTERNAL),
            Failure::NoRoute => (StatusCode::NOT_FOUND, grpc::UNIMPLEMENTED),
            Failure::Connect => (StatusCode::NOT_IMPLEMENTED, grpc::UNIMPLEMENTED),
            Failure::BodyTimeout => (StatusCode::REQUEST_TIMEOUT, grpc::DEADLINE_EXCEEDED),
            Failure::BodyTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, grpc::RESOURCE_EXHAUSTED),
            Failure::Misdirected => (StatusCode::MISDIRECTED_REQUEST, grpc::UNAVAILABLE),
            Failure::InvalidRoute => (StatusCode::INTERNAL_SERVER_ERROR, grpc::UNAVAILABLE),
            Failure::Loop => (StatusCode::LOOP_DETECTED, grpc::INTERNAL),
            Failure::InvalidResponse => (StatusCode::BAD_GATEWAY, grpc::UNAVAILABLE),
            Failure::NoEndpoints
            | Failure::NotStarted
            | Failure::BackendUnavailable
            | Failure::AuthUnavailable(_)
            | Failure::TooManyPasswords => (StatusCode::SERVICE_UNAVAILABLE, grpc::UNAVAILABLE),
            Failure::Timeout => (StatusCode::GATEWAY_TIMEOUT, grpc::DEADLINE_EXCEEDED),
        };
        if !is_grpc {
            return text_response(status, format!("{self}\n"));
        }

        let mut response = empty_response(StatusCode::OK);
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/grpc"),
        );
        headers.insert("grpc-status", HeaderValue::from(grpc_status));
        if let Ok(message) = HeaderValue::try_from(self.to_string()) {
            headers.insert("grpc-message", message);
        }
        response
    }
}

pub(crate) fn empty_response(status: StatusCode) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = status;
    response
}

pub(crate) fn text_response(status: StatusCode, text: String) -> Response<Bytes> {
    let mut response = empty_response(status).map(|_| Bytes::from(text));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}

/// Whether a request is a call of gRPC.
pub fn is_grpc(request: &Parts) -> bool {
    if request.version != Version::HTTP_2 {
        return false;
    }
    let Some(content_type) = request.headers.get(header::CONTENT_TYPE) else {
        return false;
    };

    // Accept `application/grpc+proto`, but not `application/grpc-web`.
    let suffix = content_type.as_bytes().strip_prefix(b"application/grpc");
    matches!(suffix, Some([] | [b'+' | b';', ..]))
}

/// Validates a request, and gives it the same form for all versions of HTTP: a URI with only the
/// normalized path and the query, and one `Host` header. Returns that header, which is empty if a
/// client of HTTP/1.0 has sent none, and the path and query as they were sent.
///
/// Hop-by-hop headers are removed, except those that ask for an allowed upgrade or for trailers.
pub(crate) fn normalize_request(request: &mut Parts) -> Result<(HeaderValue, Uri), Failure> {
    if request.method == Method::CONNECT {
        return Err(Failure::Connect);
    }
    let host =
        requested_host(request).ok_or(Failure::BadRequest("it must name exactly one host"))?;
    let headers = &mut request.headers;
    if has_ambiguous_length(headers) {
        return Err(Failure::BadRequest("the length of the body is ambiguous"));
    }

    // Remove the hop-by-hop headers, and then restore those that the backend needs.
    let may_upgrade =
        request.version == Version::HTTP_11 && has_token(headers, &header::CONNECTION, "upgrade");
    let protocols = if may_upgrade {
        upgrade::allowed(list_items(headers, &header::UPGRADE))
    } else {
        None
    };
    let accepts_trailers = has_token(headers, &header::TE, "trailers");
    remove_hop_by_hop(headers);
    remove_matching(headers, is_misleading_header);
    // Room for `CDN-Loop`, `Host` and the forwarding headers. Growing later would move more
    // entries.
    headers.reserve(7);
    record_pass(headers)?;
    if let Some(protocols) = protocols {
        upgrade::set_headers(headers, protocols);
    }
    if accepts_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }

    // The gateway itself sends "100 Continue" when it begins to read the body.
    headers.remove(header::EXPECT);
    headers.insert(header::HOST, host.clone());
    join_cookies(headers);

    let sent = normalize_uri(request)?;
    Ok((host, sent))
}

/// Returns whether a backend might disagree about where the body ends, which would allow request
/// smuggling.
fn has_ambiguous_length(headers: &HeaderMap) -> bool {
    let codings = headers.get_all(header::TRANSFER_ENCODING).iter().count();
    let lengths = headers.get_all(header::CONTENT_LENGTH).iter().count();
    if codings + lengths > 1 {
        return true;
    }

    headers
        .get(header::TRANSFER_ENCODING)
        .is_some_and(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked"))
}

/// Reduces the URI to the normal path and the query. Returns the path and query as they were sent.
fn normalize_uri(request: &mut Parts) -> Result<Uri, Failure> {
    let invalid_path = Failure::BadRequest("the path is malformed or ambiguous");
    // In an absolute URI, `/` can stand for an empty path.
    let sent = match (
        request.uri.scheme(),
        request.uri.path(),
        request.uri.query(),
    ) {
        (Some(_), "/", None) => Some(Uri::default()),
        (Some(_), "/", Some(_)) => with_path(&request.uri, "/".to_owned()),
        _ => request.uri.path_and_query().cloned().map(Uri::from),
    };
    let sent = sent.ok_or(invalid_path)?;

    request.uri = match path::normalize(sent.path()).ok_or(invalid_path)? {
        Cow::Borrowed(_) => sent.clone(),
        Cow::Owned(path) => with_path(&sent, path).ok_or(invalid_path)?,
    };
    Ok(sent)
}

/// Whether a backend may take a header of a client for one that only the gateway sets. CGI and WSGI
/// turn `Proxy` into the variable `HTTP_PROXY` (CVE-2016-5385).
fn is_misleading_header(name: &str) -> bool {
    let is_alias = |other: &&str| name != *other && is_spelling_of(name, other);
    matches!(name, "proxy" | "http2-settings")
        || [
            "content-length",
            "transfer-encoding",
            "keep-alive",
            "proxy-connection",
        ]
        .iter()
        .any(is_alias)
}

/// Notes in a request that it has passed the gateway, or fails if it has done so too often.
fn record_pass(headers: &mut HeaderMap) -> Result<(), Failure> {
    let passes = list_items(headers, &CDN_LOOP)
        .filter(|item| *item == PSEUDONYM)
        .count();
    if passes >= MAX_PASSES {
        return Err(Failure::Loop);
    }
    headers.append(CDN_LOOP, HeaderValue::from_static(PSEUDONYM));
    Ok(())
}

/// Returns the host from the URI or the `Host` header. Returns `None` if it is missing or repeated,
/// or if the two disagree.
fn requested_host(request: &Parts) -> Option<HeaderValue> {
    let mut values = request.headers.get_all(header::HOST).iter();
    let header = values.next();
    if values.next().is_some() {
        return None;
    }

    if let Some(authority) = request.uri.authority() {
        let authority = authority.as_str();
        if let Some(header) = header
            && !header.as_bytes().eq_ignore_ascii_case(authority.as_bytes())
        {
            return None;
        }
        return HeaderValue::from_str(authority).ok();
    }

    // HTTP/1.0 does not require a host.
    if header.is_none() && request.version == Version::HTTP_10 {
        return Some(HeaderValue::from_static(""));
    }
    header.cloned()
}

/// Returns the name in a `Host` header: in lower case, without the port and a final dot. `None` if
/// it is malformed.
pub(crate) fn host_name(host: &HeaderValue) -> Option<Cow<'_, str>> {
    let host = host.to_str().ok()?;
    let (name, port) = match host.rsplit_once(':') {
        // The colons in an IPv6 address such as `[::1]` do not start a port.
        Some(name_and_port) if !host.ends_with(']') => name_and_port,
        _ => (host, ""),
    };

    let is_valid = match name.strip_prefix('[') {
        Some(address) => address
            .strip_suffix(']')?
            .parse::<std::net::Ipv6Addr>()
            .is_ok(),
        None => name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    };
    if !is_valid
        || name.len() > MAX_NAME_LENGTH
        || name.starts_with('.')
        || !port.bytes().all(|byte| byte.is_ascii_digit())
    {
        return None;
    }

    let name = name.strip_suffix('.').unwrap_or(name);
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Some(Cow::Owned(name.to_ascii_lowercase()))
    } else {
        Some(Cow::Borrowed(name))
    }
}

/// Returns a URI with `path` and the query of `uri`.
pub(crate) fn with_path(uri: &Uri, mut path: String) -> Option<Uri> {
    if let Some(query) = uri.query() {
        path.extend(["?", query]);
    }
    PathAndQuery::try_from(path).ok().map(Uri::from)
}

/// Joins all `Cookie` headers. HTTP/2 can split the header, but HTTP/1.1 allows only one (RFC 9113,
/// section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    if headers.get_all(header::COOKIE).iter().nth(1).is_some()
        && let Ok(cookies) = HeaderValue::from_bytes(&join_values(headers, &header::COOKIE, b"; "))
    {
        headers.insert(header::COOKIE, cookies);
    }
}

/// Joins all values of a header with `separator`.
pub(crate) fn join_values(headers: &HeaderMap, name: &HeaderName, separator: &[u8]) -> Vec<u8> {
    headers
        .get_all(name)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect::<Vec<_>>()
        .join(separator)
}

/// Whether a header applies to one connection only (RFC 9110, section 7.6.1).
pub(crate) fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade"
    )
}

/// Removes the headers that apply to one connection only, including those that `Connection` names.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if !headers.keys().any(|name| is_hop_by_hop(name.as_str())) {
        return;
    }

    let connection_options =
        list_items(headers, &header::CONNECTION).filter(|name| headers.contains_key(*name));
    let connection_options: Vec<HeaderName> = connection_options
        .filter_map(|name| name.parse().ok())
        .collect();
    for name in connection_options {
        headers.remove(name);
    }

    // `Transfer-Encoding` overrides `Content-Length`, so the length may be wrong (RFC 9112, section
    // 6.3).
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    remove_matching(headers, is_hop_by_hop);
}

/// Whether backends may take two lower-case header names for the same. CGI, WSGI and PHP replace
/// punctuation with `_`.
pub(crate) fn is_spelling_of(name: &str, other: &str) -> bool {
    let is_same =
        |(a, b): (u8, u8)| a == b || (!a.is_ascii_alphanumeric() && !b.is_ascii_alphanumeric());
    name.len() == other.len() && name.bytes().zip(other.bytes()).all(is_same)
}

/// Removes a header in all spellings that a backend may take for it, such as `X_User` and `X.User`
/// for `X-User`.
pub fn remove_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    remove_matching(headers, |other| is_spelling_of(other, name.as_str()));
}

pub(crate) fn remove_matching(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| matches(name.as_str()))
        .cloned()
        .collect();
    for name in names {
        headers.remove(name);
    }
}

/// Returns the items of a header whose values are comma-separated lists.
pub(crate) fn list_items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    // Split before decoding, so that bytes from the client cannot hide an item that a proxy has
    // appended.
    let items = headers
        .get_all(name)
        .into_iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    items
        .map(|item| str::from_utf8(item).map_or("unknown", str::trim))
        .filter(|item| !item.is_empty())
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    list_items(headers, name).any(|item| item.eq_ignore_ascii_case(token))
}
