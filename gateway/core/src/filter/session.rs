//! Session persistence and consistent hashing, which both keep a client with one endpoint.
//!
//! The nodes share no state. Instead, the client stores a *token* in a cookie or header: hashes of
//! the service and the endpoint. Any node finds the endpoint again by hashing the current
//! endpoints.

use std::net::SocketAddr;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::headers::{header_name, is_reserved};
use super::matched::cookie;
use crate::model::{self, CookieAttributes};
use crate::route_error::RouteError;

/// Compiled [`model::Session`].
#[derive(Debug)]
pub(crate) struct SessionPolicy {
    carrier: Carrier,
    lifetime_seconds: Option<u64>,
}

/// Place in which the client sends its token.
#[derive(Debug)]
enum Carrier {
    Cookie {
        name: String,
        attributes: String,
        is_always_secure: bool,
    },
    Header(HeaderName),
}

/// Identifies the endpoint of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Token {
    service_hash: u64,
    endpoint_hash: u64,
}

/// Session of one request.
#[derive(Debug)]
pub(crate) struct Session<'a> {
    policy: &'a SessionPolicy,
    /// Token that the client sent, if it is well-formed and has not expired.
    token: Option<Token>,
    is_https: bool,
    /// Seconds since 1970.
    now: u64,
}

/// Returns a hash that must stay the same in all versions of Orlop, because clients store it:
/// FNV-1a, followed by the finalizer of SplitMix64.
pub(super) fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let hash = bytes.iter().fold(seed ^ 0xcbf2_9ce4_8422_2325, step);
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

/// Returns the hash of an endpoint. The highest one for a seed selects an endpoint consistently
/// (rendezvous hashing).
pub(super) fn endpoint_hash(seed: u64, endpoint: SocketAddr) -> u64 {
    let seed = hash(seed, &endpoint.port().to_be_bytes());
    match endpoint {
        SocketAddr::V4(address) => hash(seed, &address.ip().octets()),
        SocketAddr::V6(address) => hash(seed, &address.ip().octets()),
    }
}

// === impl Token ===

impl Token {
    fn new(service: &str, endpoint: SocketAddr) -> Token {
        let service_hash = hash(0, service.as_bytes());
        Token {
            service_hash,
            endpoint_hash: endpoint_hash(service_hash, endpoint),
        }
    }
}

// === impl SessionPolicy ===

impl SessionPolicy {
    pub(super) fn new(session: &model::Session) -> Result<SessionPolicy, RouteError> {
        // The names of cookies and headers have the same syntax.
        let name = header_name(&session.name)?;
        let carrier = match &session.cookie {
            Some(cookie) => Carrier::Cookie {
                name: session.name.clone(),
                attributes: format_attributes(cookie)?,
                is_always_secure: cookie.secure,
            },
            None if is_reserved(&name) => return Err(RouteError::HeaderName(session.name.clone())),
            None => Carrier::Header(name),
        };
        Ok(SessionPolicy {
            carrier,
            lifetime_seconds: session.lifetime_seconds,
        })
    }

    /// Returns the session of a request. `now` is in seconds since 1970.
    pub(crate) fn session(&self, request: &Parts, is_https: bool, now: u64) -> Session<'_> {
        let value = match &self.carrier {
            Carrier::Cookie { name, .. } => cookie(request, name),
            Carrier::Header(name) => request.headers.get(name).map(HeaderValue::as_bytes),
        };
        Session {
            policy: self,
            token: value.and_then(|value| self.parse_token(value, now)),
            is_https,
            now,
        }
    }

    /// Parses the three hexadecimal numbers `SERVICE.ENDPOINT.TIME`. Returns `None` if the token is
    /// malformed or has expired.
    fn parse_token(&self, value: &[u8], now: u64) -> Option<Token> {
        let mut fields = str::from_utf8(value).ok()?.split('.');
        let mut next_number = || u64::from_str_radix(fields.next()?, 16).ok();
        let token = Token {
            service_hash: next_number()?,
            endpoint_hash: next_number()?,
        };
        let issued_at = next_number()?;

        if let Some(lifetime) = self.lifetime_seconds
            && now.saturating_sub(issued_at) >= lifetime
        {
            return None;
        }
        Some(token)
    }
}

/// Formats the attributes of the cookie, such as `; Path=/; HttpOnly`.
fn format_attributes(cookie: &CookieAttributes) -> Result<String, RouteError> {
    let max_age = cookie.max_age_seconds.map(|seconds| seconds.to_string());
    let mut text = String::new();
    for (name, value) in [
        ("Path", Some(cookie.path.as_deref().unwrap_or("/"))),
        ("Domain", cookie.domain.as_deref()),
        ("Max-Age", max_age.as_deref()),
        ("SameSite", cookie.same_site.as_deref()),
    ] {
        let Some(value) = value else { continue };
        if value.contains(|character: char| character == ';' || !character.is_ascii_graphic()) {
            return Err(RouteError::CookieAttribute(value.to_owned()));
        }
        text.extend(["; ", name, "=", value]);
    }
    if !cookie.allow_scripts {
        text.push_str("; HttpOnly");
    }
    Ok(text)
}

// === impl Session ===

impl Session<'_> {
    /// Returns the endpoint of the session, if it is still among the `endpoints` of `service`.
    pub(crate) fn endpoint(&self, service: &str, endpoints: &[SocketAddr]) -> Option<SocketAddr> {
        let token = self.token?;
        if token.service_hash != hash(0, service.as_bytes()) {
            return None;
        }

        endpoints
            .iter()
            .copied()
            .find(|endpoint| endpoint_hash(token.service_hash, *endpoint) == token.endpoint_hash)
    }

    /// Adds the cookie or header for the endpoint that has responded, unless the client has it
    /// already.
    pub(super) fn persist(&self, service: &str, endpoint: SocketAddr, headers: &mut HeaderMap) {
        let token = Token::new(service, endpoint);
        if self.token == Some(token) {
            return;
        }

        let value = format!(
            "{:x}.{:x}.{:x}",
            token.service_hash, token.endpoint_hash, self.now
        );
        let (name, value) = match &self.policy.carrier {
            Carrier::Cookie {
                name,
                attributes,
                is_always_secure,
            } => {
                let secure = if self.is_https || *is_always_secure {
                    "; Secure"
                } else {
                    ""
                };
                (
                    header::SET_COOKIE,
                    format!("{name}={value}{attributes}{secure}"),
                )
            }
            Carrier::Header(name) => {
                headers.remove(name);
                (name.clone(), value)
            }
        };
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.append(name, value);
        }
    }
}
