//! Credentials in WebSocket handshakes. A browser cannot set headers in them, and does not apply
//! the same-origin policy.

use api::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header};

use crate::errors::{self, ApiError};
use crate::response::Response;

/// Start of a subprotocol that contains a bearer token, as in `authentication/request/websocket` of
/// Kubernetes.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// Prepares the headers of a protocol upgrade for authentication. Other requests stay unchanged.
///
/// # Errors
///
/// 403 if a page of another site tries to use the client certificate of a browser, 401 or 400 for a
/// malformed token.
pub fn prepare(headers: &mut HeaderMap, has_certificate: bool) -> Result<(), ApiError> {
    if !headers.contains_key(header::UPGRADE) {
        return Ok(());
    }
    if has_certificate && is_cross_site(headers) {
        let message = "a page of another origin cannot open a WebSocket with a client \
            certificate; use a bearer token";
        return Err(Box::new(Response::failure(
            StatusCode::FORBIDDEN,
            "Forbidden",
            message,
        )));
    }
    move_token(headers)
}

/// Whether a browser can have sent the request for a page of another site (RFC 6455, section 10.2).
fn is_cross_site(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else {
        return false;
    };

    // A page cannot set these headers. Proxies such as `kubectl proxy` do, and decide themselves
    // whom they serve.
    let is_bearer = |value: &HeaderValue| value.as_bytes().starts_with(b"Bearer ");
    if headers.contains_key("x-forwarded-for")
        || headers.get(header::AUTHORIZATION).is_some_and(is_bearer)
    {
        return false;
    }

    let Ok(origin) = Uri::try_from(origin.as_bytes()) else {
        return true;
    };
    let (Some(_scheme), Some(authority)) = (origin.scheme(), origin.authority()) else {
        return true;
    };

    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    let is_same_host = authority
        .as_str()
        .trim_end_matches(":443")
        .eq_ignore_ascii_case(host.trim_end_matches(":443"));
    // Libraries that must send an origin, such as the client in Kubernetes' tests, send
    // `http://localhost`.
    !is_same_host && !matches!(authority.host(), "localhost" | "127.0.0.1" | "[::1]")
}

/// Moves a token from the subprotocols to `Authorization`, so that it reaches neither the response
/// nor a backend.
fn move_token(headers: &mut HeaderMap) -> Result<(), ApiError> {
    let unauthorized = || ApiError::from(Status::unauthorized());
    let values = headers
        .get_all(header::SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let (tokens, protocols): (Vec<&str>, Vec<&str>) = values
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .partition(|name| name.starts_with(TOKEN_PROTOCOL));
    let encoded = match tokens.as_slice() {
        [] => return Ok(()),
        [only] => only.strip_prefix(TOKEN_PROTOCOL).unwrap_or_default(),
        _ => return Err(unauthorized()),
    };
    if protocols.is_empty() {
        return Err(errors::bad_request(
            "a token in Sec-WebSocket-Protocol needs another subprotocol for the response",
        ));
    }

    let token = URL_SAFE_NO_PAD
        .decode(encoded)
        .map_err(|_| unauthorized())?;
    let bearer = HeaderValue::from_bytes(&["Bearer ".as_bytes(), token.as_slice()].concat())
        .map_err(|_| unauthorized())?;
    let protocols = HeaderValue::from_str(&protocols.join(", ")).map_err(|_| unauthorized())?;
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols);
    headers.entry(header::AUTHORIZATION).or_insert(bearer);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepared(more: &[(&'static str, &str)], has_certificate: bool) -> Result<HeaderMap, u16> {
        let mut headers = HeaderMap::new();
        for (name, value) in [("upgrade", "websocket"), ("host", "api.example:6443")]
            .iter()
            .chain(more)
        {
            headers.append(*name, HeaderValue::from_str(value).expect("a value"));
        }
        prepare(&mut headers, has_certificate).map_err(|error| error.status.as_u16())?;
        Ok(headers)
    }

    #[test]
    fn token_moves_to_the_authorization_header() {
        let with =
            |protocols: String| prepared(&[("sec-websocket-protocol", protocols.as_str())], false);
        let headers = with(format!("{TOKEN_PROTOCOL}YWJj, v4.channel.k8s.io")).expect("accepted");
        assert_eq!(headers["authorization"], "Bearer abc");
        assert_eq!(headers["sec-websocket-protocol"], "v4.channel.k8s.io");
        assert_eq!(with(format!("{TOKEN_PROTOCOL}YWJj")).err(), Some(400));
        assert_eq!(with(format!("{TOKEN_PROTOCOL}?, a")).err(), Some(401));
        assert_eq!(
            with(format!("{TOKEN_PROTOCOL}YWJj, {TOKEN_PROTOCOL}YWJj, a")).err(),
            Some(401)
        );
    }

    #[test]
    fn other_sites_cannot_use_a_client_certificate() {
        for origin in [
            "https://evil.example",
            "https://api.example:30080",
            "http://localhost.example",
            "null",
        ] {
            assert_eq!(
                prepared(&[("origin", origin)], true).err(),
                Some(403),
                "{origin}"
            );
            assert!(prepared(&[("origin", origin)], false).is_ok(), "{origin}");
            assert!(
                prepared(&[("origin", origin), ("x-forwarded-for", "::1")], true).is_ok(),
                "{origin}"
            );
        }
        for origin in ["https://api.example:6443", "http://localhost"] {
            assert!(prepared(&[("origin", origin)], true).is_ok(), "{origin}");
        }
    }
}
