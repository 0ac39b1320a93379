//! Keeps one client from using up the memory or the file descriptors of the gateway.
//!
//! Each client has a *share*: a number of connections and in-flight requests. It applies only while
//! the gateway is under pressure, because one address can also be a NAT with thousands of users.

use std::net::{IpAddr, Ipv6Addr};

use crate::forwarded::TrustedProxies;

/// Usage of memory or file descriptors from which the gateway is under pressure.
pub const PRESSURE_PERCENT: u64 = 60;
/// Approximate maximum of the buffers of one connection or request, in bytes.
pub(crate) const MAX_BUFFER_BYTES: u64 = 512 << 10;

/// Identity of a client: its IPv4 address, or its IPv6 /64 network, because an IPv6 host can choose
/// any address in that network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientKey(pub IpAddr);

/// Resources of the gateway process.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Memory in bytes.
    pub memory: u64,
    /// Number of file descriptors.
    pub descriptors: u64,
}

// === impl ClientKey ===

impl ClientKey {
    /// Returns the client of a connection, whose peer is `address` after the PROXY protocol. `None`
    /// for a trusted proxy: its connections carry the requests of many clients.
    pub fn new(address: IpAddr, proxies: &TrustedProxies) -> Option<ClientKey> {
        if proxies.sends_headers(address) || proxies.sends_proxy_protocol(address) {
            return None;
        }
        Some(address.into())
    }
}

impl From<IpAddr> for ClientKey {
    fn from(address: IpAddr) -> ClientKey {
        ClientKey(match address.to_canonical() {
            IpAddr::V4(address) => address.into(),
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        })
    }
}

// === impl Limits ===

impl Limits {
    /// Returns the share of a client. With it, the client can use at most a quarter of each
    /// resource.
    pub fn share(self) -> u64 {
        (self.memory / MAX_BUFFER_BYTES).min(self.descriptors) / 4
    }

    /// Whether this number of connections and requests, each of which needs a socket, puts the
    /// gateway under pressure.
    pub fn lacks_descriptors(self, used: u64) -> bool {
        used >= self.descriptors / 100 * PRESSURE_PERCENT
    }

    /// Returns the connections that exceed the share of their client.
    ///
    /// `connections` must be sorted by client, and then from oldest to newest. Each item includes
    /// the cost of the connection, which is 1 plus its in-flight requests.
    pub fn surplus<T>(
        self,
        connections: impl Iterator<Item = (ClientKey, u64, T)>,
    ) -> impl Iterator<Item = (ClientKey, T)> {
        let mut current_client = None;
        let mut used = 0;
        connections.filter_map(move |(client, cost, connection)| {
            if current_client != Some(client) {
                current_client = Some(client);
                used = 0;
            }
            if used + cost > self.share() {
                return Some((client, connection));
            }
            used += cost;
            None
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_an_address_or_network_but_no_trusted_proxy() {
        let proxies = TrustedProxies {
            proxy_protocol: vec!["192.0.2.1/32".parse().unwrap()],
            forwarded_headers: vec!["192.0.2.2/32".parse().unwrap()],
        };
        for (address, expected) in [
            ("192.0.2.1", None),
            ("192.0.2.2", None),
            ("192.0.2.3", Some("192.0.2.3")),
            ("2001:db8:1:2:3:4:5:6", Some("2001:db8:1:2::")),
        ] {
            let expected = expected.map(|text| ClientKey(text.parse().unwrap()));
            assert_eq!(
                ClientKey::new(address.parse().unwrap(), &proxies),
                expected,
                "{address}"
            );
        }
    }

    #[test]
    fn share_follows_the_scarcer_resource() {
        assert_eq!(
            Limits {
                memory: 1 << 30,
                descriptors: 1 << 20
            }
            .share(),
            512
        );
        assert_eq!(
            Limits {
                memory: 1 << 30,
                descriptors: 1024
            }
            .share(),
            256
        );
    }

    #[test]
    fn oldest_connections_that_fit_are_kept() {
        let limits = Limits {
            memory: 1 << 30,
            descriptors: 40,
        };
        let connections = [
            (1, 6, 'a'),
            (1, 5, 'b'),
            (1, 4, 'c'),
            (1, 1, 'd'),
            (2, 10, 'e'),
            (3, 11, 'f'),
        ];
        let connections =
            connections.map(|(host, cost, name)| (ClientKey([10, 0, 0, host].into()), cost, name));
        let surplus: String = limits
            .surplus(connections.into_iter())
            .map(|(_, name)| name)
            .collect();
        assert_eq!(surplus, "bdf");
    }
}
