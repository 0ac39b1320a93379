//! Upgrades of HTTP/1.1 connections to other protocols (RFC 9110, section 7.8).

use http::header::{self, HeaderMap, HeaderValue};

/// Protocols that carry further HTTP requests, which the gateway would not see.
const TUNNELS: [&str; 3] = ["h2", "http", "tls"];

/// Returns the `Upgrade` header for the backend, with only the allowed protocols. Returns `None` if
/// no offered protocol is allowed.
pub(crate) fn allowed<'a>(offered: impl Iterator<Item = &'a str>) -> Option<HeaderValue> {
    let protocols: Vec<_> = offered.filter(|protocol| is_allowed(protocol)).collect();
    let list = protocols.join(", ");
    if list.is_empty() {
        return None;
    }
    HeaderValue::try_from(list).ok()
}

/// Returns whether a protocol, given as `NAME` or `NAME/VERSION`, is well-formed and not a tunnel.
fn is_allowed(protocol: &str) -> bool {
    let protocol = protocol.to_ascii_lowercase();
    let is_well_formed = protocol
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._/+".contains(&byte));

    // Some servers switch to HTTP/2 if `h2c` occurs anywhere in the header.
    let name = protocol.split('/').next().unwrap_or_default();
    let is_tunnel = TUNNELS.contains(&name) || protocol.contains("h2c");
    is_well_formed && !is_tunnel
}

/// Returns the protocol to which a response with status 101 switches. `None` if the request has not
/// offered it.
pub fn accepted(request: &HeaderMap, response: &HeaderMap) -> Option<HeaderValue> {
    let offered = request.get(header::UPGRADE)?;
    // A response without the header is taken to accept the offer, if that is a single protocol.
    let accepted = response.get(header::UPGRADE).unwrap_or(offered);

    for protocol in offered.to_str().ok()?.split(", ") {
        if protocol
            .as_bytes()
            .eq_ignore_ascii_case(accepted.as_bytes())
        {
            return Some(accepted.clone());
        }
    }
    None
}

/// Sets the headers that request or confirm an upgrade.
pub fn set_headers(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocols);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_switches_only_to_an_offered_protocol() {
        let headers = |text: &str| HeaderMap::from_iter([(header::UPGRADE, text.parse().unwrap())]);
        assert_eq!(accepted(&headers("a, b"), &headers("B")).unwrap(), "B");
        assert_eq!(
            accepted(&headers("websocket"), &HeaderMap::new()).unwrap(),
            "websocket"
        );
        assert_eq!(accepted(&headers("websocket"), &headers("h2c")), None);
        assert_eq!(accepted(&HeaderMap::new(), &headers("websocket")), None);
    }
}
