//! Session persistence and consistent hashing. Both give the same result on all nodes, which share no state.

use std::net::SocketAddr;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::headers::{header_name, is_fixed};
use super::matched::cookie;
use crate::model::{self, CookieAttributes};
use crate::route_error::RouteError;

/// Compiled [`model::Session`].
#[derive(Debug)]
pub(crate) struct SessionPolicy {
    carrier: Carrier,
    lifetime_seconds: Option<u64>,
}

#[derive(Debug)]
enum Carrier {
    Cookie {
        name: String,
        attributes: String,
        is_always_secure: bool,
    },
    Header(HeaderName),
}

/// Session of one request.
#[derive(Debug)]
pub(crate) struct Session<'a> {
    policy: &'a SessionPolicy,
    /// Hashes of the service and the endpoint that the client asks for.
    token: Option<(u64, u64)>,
    is_https: bool,
    /// Seconds since 1970.
    now: u64,
}

/// Returns a hash that is the same in all versions: FNV-1a, followed by the finalizer of SplitMix64.
pub(super) fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let hash = bytes.iter().fold(seed ^ 0xcbf2_9ce4_8422_2325, step);
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

/// Returns the hash of an endpoint. The highest one for a seed selects an endpoint consistently (rendezvous hashing).
pub(super) fn endpoint_hash(seed: u64, endpoint: SocketAddr) -> u64 {
    let seed = hash(seed, &endpoint.port().to_be_bytes());
    match endpoint {
        SocketAddr::V4(address) => hash(seed, &address.ip().octets()),
        SocketAddr::V6(address) => hash(seed, &address.ip().octets()),
    }
}

fn token(service: &str, endpoint: SocketAddr) -> (u64, u64) {
    let service = hash(0, service.as_bytes());
    (service, endpoint_hash(service, endpoint))
}

// === impl SessionPolicy ===

impl SessionPolicy {
    pub(super) fn new(session: &model::Session) -> Result<SessionPolicy, RouteError> {
        // The names of cookies and headers have the same syntax.
        let name = header_name(&session.name)?;
        let carrier = match &session.cookie {
            Some(cookie) => Carrier::Cookie {
                name: session.name.clone(),
                attributes: attributes(cookie)?,
                is_always_secure: cookie.secure,
            },
            None if is_fixed(&name) => return Err(RouteError::HeaderName(session.name.clone())),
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
            token: value.and_then(|value| self.parse(value, now)),
            is_https,
            now,
        }
    }

    /// Parses `SERVICE.ENDPOINT.TIME`, unless it has expired.
    fn parse(&self, value: &[u8], now: u64) -> Option<(u64, u64)> {
        let mut numbers = str::from_utf8(value)
            .ok()?
            .split('.')
            .map(|it| u64::from_str_radix(it, 16).ok());
        let service = numbers.next()??;
        let endpoint = numbers.next()??;
        let issued = numbers.next()??;
        let is_current = self
            .lifetime_seconds
            .is_none_or(|lifetime| now.saturating_sub(issued) < lifetime);
        is_current.then_some((service, endpoint))
    }
}

fn attributes(cookie: &CookieAttributes) -> Result<String, RouteError> {
    let max_age = cookie.max_age_seconds.map(|seconds| seconds.to_string());
    let mut text = String::new();
    for (name, value) in [
        ("Path", Some(cookie.path.as_deref().unwrap_or("/"))),
        ("Domain", cookie.domain.as_deref()),
        ("Max-Age", max_age.as_deref()),
        ("SameSite", cookie.same_site.as_deref()),
    ] {
        let Some(value) = value else { continue };
        if value.contains(|it: char| it == ';' || !it.is_ascii_graphic()) {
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
    /// Returns the endpoint of the session, if it is among these of a service.
    pub(crate) fn endpoint(&self, service: &str, endpoints: &[SocketAddr]) -> Option<SocketAddr> {
        let (service, wanted) = self
            .token
            .filter(|token| token.0 == hash(0, service.as_bytes()))?;
        endpoints
            .iter()
            .copied()
            .find(|endpoint| endpoint_hash(service, *endpoint) == wanted)
    }

    /// Adds the cookie or header for the endpoint that has responded, unless the client has it already.
    pub(super) fn persist(&self, service: &str, endpoint: SocketAddr, headers: &mut HeaderMap) {
        let token = token(service, endpoint);
        if self.token == Some(token) {
            return;
        }
        let value = format!("{:x}.{:x}.{:x}", token.0, token.1, self.now);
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
