//! Address of the client: who may name it, and the headers that pass it on to backends.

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

    pub(crate) fn sends_headers(&self, address: IpAddr) -> bool {
        self.forwarded_headers
            .iter()
            .any(|network| network.contains(&address))
    }

    /// Sets the headers that describe the original request, and returns the address of the client: the last one in the
    /// chain that is not a trusted proxy. `port` is that of the listener.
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
            // The proxy has replaced only the usual spelling. Any other is from its client.
            remove_matching(headers, |name| {
                describes_original_request(name)
                    && name.contains(|it| is_punctuation(it) && it != '-')
            });
            chain.extend(list_items(headers, &X_FORWARDED_FOR).map(str::to_owned));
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

/// Returns the address in an item of `X-Forwarded-For`, to which some proxies add the port. Any other item becomes
/// `0.0.0.0`: the client must not get the permissions of the proxy.
fn parse_address(item: &str) -> IpAddr {
    let with_port = || item.parse::<SocketAddr>().ok().map(|address| address.ip());
    let in_brackets = || item.strip_prefix('[')?.strip_suffix(']')?.parse().ok();
    item.parse()
        .ok()
        .or_else(with_port)
        .or_else(in_brackets)
        .unwrap_or(Ipv4Addr::UNSPECIFIED.into())
}

/// Returns the port to which the client has connected. A NAT or a trusted proxy may use another one than the listener.
fn original_port(
    headers: &HeaderMap,
    scheme: &str,
    host: &HeaderValue,
    listener: u16,
) -> HeaderValue {
    let host = headers.get(X_FORWARDED_HOST).unwrap_or(host);
    let named = host
        .to_str()
        .ok()
        .and_then(|host| host.rsplit_once(':')?.1.parse::<u16>().ok());
    // Backends take the default port of the other scheme for a statement about the scheme.
    let is_https = || {
        headers
            .get(X_FORWARDED_PROTO)
            .map_or(scheme == "https", |it| it == "https")
    };
    let named = named.filter(|port| *port != if is_https() { 80 } else { 443 });
    let default = || {
        headers
            .get(X_FORWARDED_PROTO)
            .map(|scheme| if scheme == "https" { 443 } else { 80 })
    };
    match named.or_else(default).unwrap_or(listener) {
        80 => HeaderValue::from_static("80"),
        443 => HeaderValue::from_static("443"),
        port => port.into(),
    }
}

fn is_punctuation(character: char) -> bool {
    !character.is_ascii_alphanumeric()
}

/// Whether backends expect this header from a proxy. CGI, WSGI and PHP do not distinguish other punctuation from `-`.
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
