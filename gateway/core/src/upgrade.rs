//! Upgrades of HTTP/1.1 connections to other protocols (RFC 9110, section 7.8).

use http::header::{self, HeaderMap, HeaderValue};

/// Protocols that carry further HTTP requests, which the gateway would not see.
const TUNNELS: [&str; 3] = ["h2", "http", "tls"];

/// Returns those of the protocols that a request offers to which it may upgrade. `None` if there are none.
pub(crate) fn allowed<'a>(offered: impl Iterator<Item = &'a str>) -> Option<HeaderValue> {
    let is_allowed = |protocol: &&str| {
        let protocol = protocol.to_ascii_lowercase();
        // Some servers only search the header for `h2c`.
        protocol
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._/+".contains(&byte))
            && !protocol.contains("h2c")
            && protocol
                .split('/')
                .next()
                .is_some_and(|name| !TUNNELS.contains(&name))
    };
    let protocols = Vec::from_iter(offered.filter(is_allowed)).join(", ");
    HeaderValue::try_from(protocols)
        .ok()
        .filter(|protocols| !protocols.is_empty())
}

/// Returns the protocol to which a response with status 101 switches. `None` if the request has not offered it.
pub fn accepted(request: &HeaderMap, response: &HeaderMap) -> Option<HeaderValue> {
    let offered = request.get(header::UPGRADE)?;
    let accepted = response.get(header::UPGRADE).unwrap_or(offered);
    let mut protocols = offered.to_str().ok()?.split(", ");
    protocols
        .any(|it| it.as_bytes().eq_ignore_ascii_case(accepted.as_bytes()))
        .then(|| accepted.clone())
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
