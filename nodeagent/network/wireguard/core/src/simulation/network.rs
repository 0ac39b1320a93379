//! Simulated internet: NATs that filter and forget, and links that delay, reorder, lose and limit the size of packets.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;

/// Port on which all hosts listen.
pub const PORT: u16 = 7;

/// How a host is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Public,
    /// NAT that keeps the port, and accepts only responses.
    Home,
    /// The same, with one other port for all destinations.
    Cone,
    /// The same, with another port for each destination.
    Symmetric,
    NoUdp,
    Ipv6Only,
}

/// Connection of one host.
#[derive(Debug)]
pub struct Site {
    pub kind: Kind,
    /// Address at which the internet sees it.
    pub public: IpAddr,
    /// Size in bytes of the largest payload that passes.
    pub mtu: u16,
    /// Delay in one direction.
    pub delay: Duration,
    /// Time after which the NAT forgets an unused mapping.
    pub nat_timeout: Duration,
    /// Whether the uplink drops UDP at present.
    pub is_blocked: bool,
    /// Port and last use of the mapping for each destination.
    mappings: BTreeMap<SocketAddr, (u16, Duration)>,
}

impl Site {
    pub fn random(number: u8, rng: &mut ChaCha8Rng) -> Site {
        const KINDS: [Kind; 9] = {
            use Kind::*;
            [
                Public, Public, Home, Home, Home, Cone, Symmetric, NoUdp, Ipv6Only,
            ]
        };
        let kind = KINDS[rng.random_range(0..KINDS.len())];
        let ipv6 = IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()]);
        Site {
            kind,
            public: if kind == Kind::Ipv6Only {
                ipv6
            } else {
                [203, 0, 113, number].into()
            },
            mtu: [1420, 1420, 1420, 1412, 1340, 1280, 1200][rng.random_range(0..7)],
            delay: Duration::from_millis(rng.random_range(1..80)),
            nat_timeout: Duration::from_secs(rng.random_range(10..120)),
            is_blocked: kind == Kind::NoUdp,
            mappings: BTreeMap::new(),
        }
    }

    fn has_nat(&self) -> bool {
        matches!(self.kind, Kind::Home | Kind::Cone | Kind::Symmetric)
    }

    /// Returns the address of the host's network device. It is the same behind all NATs.
    pub fn local(&self) -> IpAddr {
        if self.has_nat() {
            [192, 168, 1, 2].into()
        } else {
            self.public
        }
    }

    /// Drops all mappings, as after a restart of the router.
    pub fn forget(&mut self) {
        self.mappings.clear();
    }

    /// Returns the source address with which a datagram leaves; `None` if it is dropped.
    pub fn send(
        &mut self,
        to: SocketAddr,
        now: Duration,
        rng: &mut ChaCha8Rng,
    ) -> Option<SocketAddr> {
        self.mappings
            .retain(|_, (_, used)| now - *used < self.nat_timeout);
        let port = match self.kind {
            Kind::Symmetric => rng.random_range(1024..u16::MAX),
            Kind::Cone => 1000,
            _ => PORT,
        };
        let mapping = self.mappings.entry(to).or_insert((port, now));
        mapping.1 = now;
        (!self.is_blocked && to.is_ipv4() == self.public.is_ipv4())
            .then_some((self.public, mapping.0).into())
    }

    /// Returns whether a datagram reaches the host.
    pub fn accepts(&self, from: SocketAddr, to: SocketAddr, now: Duration) -> bool {
        let is_mapped =
            |(port, used): &(u16, Duration)| *port == to.port() && now - *used < self.nat_timeout;
        let is_open = if self.has_nat() {
            self.mappings.get(&from).is_some_and(is_mapped)
        } else {
            to.port() == PORT
        };
        to.ip() == self.public && is_open && !self.is_blocked
    }
}
