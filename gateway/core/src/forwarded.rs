//! Determines the address of the client, and passes it on in the `X-Forwarded-*` headers.
//!
//! The *peer* is the other end of the connection. It is also the *client*, unless it is a trusted
//! proxy, whose headers then name the client. The forwarding headers of any other peer are removed,
//! because they could be forged.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::message::{list_items, remove_matching};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Proxies in front of the gateway that may name the address of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustedProxies {
    /// Networks whose connections must begin with a header of the PROXY protocol.
    pub proxy_protocol: Vec<IpNet>,
    /// Networks whose `X-Forwarded-*` and `Forwarded` headers are kept.
    pub forwarded_headers: Vec<IpNet>,
}

/// Other end of a connection, or the address that it named with the PROXY protocol.
#[derive(Clone, Debug)]
pub struct Peer {
    /// IP address.
    pub address: IpAddr,
    /// `address`, formatted once per connection.
    header_value: HeaderValue,
}

// === impl Peer ===

impl From<IpAddr> for Peer {
    fn from(address: IpAddr) -> Peer {
        let address = address.to_canonical();
        Peer {
            address,
            header_value: header_value(address),
        }
    }
}

fn header_value(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).unwrap_or(HeaderValue::from_static("unknown"))
}

// === impl TrustedProxies ===

impl TrustedProxies {
    /// Whether a connection from `address` begins with a header of the PROXY protocol.
    pub fn sends_proxy_protocol(&self, address: IpAddr) -> bool {
        self.proxy_protocol
            .iter()
            .any(|network| network.contains(&address))
    }

    /// Returns whether the forwarding headers of a peer are trusted.
    pub(crate) fn sends_headers(&self, address: IpAddr) -> bool {
        self.forwarded_headers
            .iter()
            .any(|network| network.contains(&address))
    }

    /// Sets the headers that describe the original request, and returns the address of the client:
    /// the last address in the chain that is not a trusted proxy. `port` is the listener's port.
    pub(crate) fn set_headers(
        &self,
        headers: &mut HeaderMap,
        peer: &Peer,
        scheme: &'static str,
        host: &HeaderValue,
        port: u16,
    ) -> IpAddr {
        let mut client = peer.address;
        let mut chain = Vec::new();
        if self.sends_headers(peer.address) {
            // The proxy only replaces the usual spelling. A header such as `X_Real_IP` comes from
            // its client.
            remove_matching(headers, |name| {
                describes_original_request(name)
                    && name.contains(|character| is_punctuation(character) && character != '-')
            });
            chain.extend(list_items(headers, &X_FORWARDED_FOR).map(str::to_owned));
            // Each proxy appends its own peer. Walk back until the first untrusted address, because
            // that sender could have forged all earlier items.
            for address in chain.iter().rev().map(|item| parse_address(item)) {
                client = address;
                if !self.sends_headers(address) {
                    break;
                }
            }
        } else {
            remove_matching(headers, describes_original_request);
        }

        if chain.is_empty() {
            headers.insert(X_FORWARDED_FOR, peer.header_value.clone());
            headers.insert(X_REAL_IP, peer.header_value.clone());
        } else {
            let chain = HeaderValue::try_from(format!("{}, {}", chain.join(", "), peer.address));
            headers.insert(
                X_FORWARDED_FOR,
                chain.unwrap_or_else(|_| peer.header_value.clone()),
            );
            headers.insert(X_REAL_IP, header_value(client));
        }

        // For the remaining headers, keep the values of a trusted proxy.
        let port = original_port(headers, scheme, host, port);
        headers.entry(X_FORWARDED_PORT).or_insert(port);
        headers
            .entry(X_FORWARDED_PROTO)
            .or_insert(HeaderValue::from_static(scheme));
        headers
            .entry(X_FORWARDED_HOST)
            .or_insert_with(|| host.clone());
        client
    }
}

/// Returns the address in an item of `X-Forwarded-For`, to which some proxies add the port. Any
/// other item becomes `0.0.0.0`: the client must not get the permissions of the proxy.
fn parse_address(item: &str) -> IpAddr {
    if let Ok(address) = item.parse() {
        return address;
    }
    if let Ok(socket) = item.parse::<SocketAddr>() {
        return socket.ip();
    }
    if let Some(rest) = item.strip_prefix('[')
        && let Some(in_brackets) = rest.strip_suffix(']')
        && let Ok(address) = in_brackets.parse()
    {
        return address;
    }
    Ipv4Addr::UNSPECIFIED.into()
}

/// Returns the port to which the client has connected. A NAT or a trusted proxy may use a different
/// port than the listener.
fn original_port(
    headers: &HeaderMap,
    scheme: &str,
    host: &HeaderValue,
    listener_port: u16,
) -> HeaderValue {
    let host = headers.get(X_FORWARDED_HOST).unwrap_or(host);
    let forwarded_scheme = headers.get(X_FORWARDED_PROTO);
    let is_https = match forwarded_scheme {
        Some(forwarded_scheme) => forwarded_scheme == "https",
        None => scheme == "https",
    };
    let default_port = if is_https { 443 } else { 80 };
    // Backends would infer the wrong scheme from the default port of the other scheme.
    let misleading_port = if is_https { 80 } else { 443 };

    let port = match port_in_host(host) {
        Some(port) if port != misleading_port => port,
        _ if forwarded_scheme.is_some() => default_port,
        _ => listener_port,
    };

    // The usual ports need no allocation.
    match port {
        80 => HeaderValue::from_static("80"),
        443 => HeaderValue::from_static("443"),
        port => port.into(),
    }
}

fn port_in_host(host: &HeaderValue) -> Option<u16> {
    let (_, port) = host.to_str().ok()?.rsplit_once(':')?;
    port.parse().ok()
}

fn is_punctuation(character: char) -> bool {
    !character.is_ascii_alphanumeric()
}

/// Whether backends expect this header from a proxy. CGI, WSGI and PHP do not distinguish other
/// punctuation from `-`.
fn describes_original_request(name: &str) -> bool {
    let mut words = name.split(is_punctuation);
    match words.next() {
        Some("forwarded") => words.next().is_none(),
        Some("x") => {
            matches!(
                (words.next(), words.next()),
                (Some("forwarded"), _) | (Some("real"), Some("ip"))
            )
        }
        Some("ssl") => words.next() == Some("client") && words.next().is_some(),
        _ => false,
    }
}
