//! Combines the two directions between two hosts into one path, with its reason and what to do about it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay::status::{HostStatus, NetworkStatus, NoDirectPath, PathKind, PeerReport};
use serde::Serialize;

use crate::render::printable;

/// Number of hosts up to which nodes probe each other without traffic.
const MAX_FULL_MESH: usize = 64;
/// Maximum number of characters of a name in a report.
const MAX_NAME_CHARS: usize = 63;
/// Maximum number of endpoints of a host that advice names.
const MAX_ENDPOINTS: usize = 2;

/// State of the path between two hosts. A greater one needs more attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum PathState {
    /// One of the nodes is not ready.
    Down,
    /// Not probed, because the hosts have no traffic in a large cluster.
    Idle,
    /// Encrypted, in UDP datagrams.
    Direct,
    /// Not encrypted, in a trusted network.
    Plain,
    /// Encrypted, through a server.
    Relayed,
    /// The first probes are not answered yet.
    Connecting,
    /// A report is missing or out of date.
    Unknown,
    /// No probe is answered.
    Unreachable,
}

/// Path between two hosts. It has the worse state, MTU and round-trip time of its two directions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Pair {
    /// Names of the nodes.
    pub nodes: [String; 2],
    /// State.
    pub state: PathState,
    /// Server that relays the packets.
    pub relay: Option<String>,
    /// Whether no other server could relay them.
    pub is_only_relay: bool,
    /// Size in bytes of the largest IP packet.
    pub mtu: Option<u16>,
    /// Round-trip time in microseconds.
    pub rtt_micros: Option<u32>,
    /// Why the path is not direct; may be empty.
    pub reason: String,
    /// How to get a direct path; empty if nothing needs to be done.
    #[serde(skip)]
    pub advice: String,
}

/// Current reports of all hosts.
pub struct Reports<'a> {
    /// Hosts by their names.
    pub hosts: BTreeMap<&'a str, &'a HostStatus>,
    down: BTreeSet<&'a str>,
    /// By the names of the reporting node and of its peer.
    directions: BTreeMap<(&'a str, &'a str), &'a PeerReport>,
}

// === impl PathState ===

impl PathState {
    /// Returns the word for users.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

// === impl Pair ===

impl Pair {
    /// Returns the state with its relay: `relayed by s1`.
    pub fn path_text(&self) -> String {
        match &self.relay {
            Some(relay) if self.is_only_relay => format!("relayed by {relay} (the only relay)"),
            Some(relay) => format!("relayed by {relay}"),
            None => self.state.as_str().to_owned(),
        }
    }

    /// Returns the round-trip time: `12.3ms`.
    pub fn rtt_text(&self) -> Option<String> {
        self.rtt_micros
            .map(|micros| format!("{:.1}ms", f64::from(micros) / 1000.0))
    }

    /// Returns everything in one line.
    pub fn line(&self) -> String {
        let [a, b] = &self.nodes;
        let parts = [
            Some(format!("{a} and {b}: {}", self.path_text())),
            self.mtu.map(|mtu| format!("MTU {mtu}")),
            self.rtt_text().map(|rtt| format!("round trip {rtt}")),
            (!self.reason.is_empty()).then(|| format!("because {}", self.reason)),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

// === impl Reports ===

impl<'a> Reports<'a> {
    /// Indexes the reports. `is_down` gets the name of a node.
    pub fn new(status: &'a NetworkStatus, is_down: &dyn Fn(&str) -> bool) -> Self {
        let hosts: BTreeMap<_, _> = status
            .hosts
            .iter()
            .map(|host| (host.name.as_str(), host))
            .collect();
        let mut directions = BTreeMap::new();
        for host in &status.hosts {
            let peers = host
                .current_report()
                .into_iter()
                .flat_map(|report| &report.peers);
            let peers = peers
                .filter(|peer| peer.name != host.name && hosts.contains_key(peer.name.as_str()));
            directions.extend(peers.map(|peer| ((host.name.as_str(), peer.name.as_str()), peer)));
        }
        let down = hosts.keys().copied().filter(|name| is_down(name)).collect();
        Self {
            hosts,
            down,
            directions,
        }
    }

    /// Whether the node of a host is known not to be ready.
    pub fn is_down(&self, host: &HostStatus) -> bool {
        self.down.contains(host.name.as_str())
    }

    /// Returns all pairs, or in a large cluster those with a report.
    pub fn pairs(&self) -> Vec<Pair> {
        let names: BTreeSet<(&str, &str)> = if self.hosts.len() > MAX_FULL_MESH {
            self.directions
                .keys()
                .map(|&(a, b)| (a.min(b), a.max(b)))
                .collect()
        } else {
            let all = self
                .hosts
                .keys()
                .flat_map(|a| self.hosts.keys().map(move |b| (*a, *b)));
            all.filter(|(a, b)| a < b).collect()
        };
        names
            .into_iter()
            .filter_map(|(a, b)| self.pair(a, b))
            .collect()
    }

    /// Returns the path between two nodes; `None` if one of them is no host.
    pub fn pair(&self, a: &str, b: &str) -> Option<Pair> {
        let a = *self.hosts.get(a)?;
        let b = *self.hosts.get(b)?;
        let mut pair = Pair {
            nodes: [a.name.clone(), b.name.clone()],
            state: PathState::Down,
            relay: None,
            is_only_relay: false,
            mtu: None,
            rtt_micros: None,
            reason: String::new(),
            advice: String::new(),
        };
        if let Some(down) = [a, b].into_iter().find(|host| self.is_down(host)) {
            return Some(Pair {
                reason: format!("{} is not ready", down.name),
                ..pair
            });
        }
        let (from, to) = if self.state(b, a) > self.state(a, b) {
            (b, a)
        } else {
            (a, b)
        };
        let worse = self.direction(from, to);
        pair.state = self.state(from, to);
        if matches!(
            pair.state,
            PathState::Direct | PathState::Plain | PathState::Relayed
        ) {
            let both = || worse.into_iter().chain(self.direction(to, from));
            pair.mtu = both().map(|direction| direction.mtu).min();
            pair.rtt_micros = both().filter_map(|direction| direction.rtt_us).max();
        }
        if let Some(PathKind::Relayed { server }) = worse.map(|direction| &direction.path) {
            pair.relay = Some(printable(server, MAX_NAME_CHARS));
            pair.is_only_relay = common_relays(a, b).iter().all(|other| other == server);
        }
        (pair.reason, pair.advice) =
            match (pair.state, worse.and_then(|direction| direction.reason)) {
                (PathState::Relayed | PathState::Unreachable, reason) => {
                    explain(reason.unwrap_or(NoDirectPath::NoAnswer), from, to)
                }
                (PathState::Unknown, _) => {
                    (format!("{} has not reported it", from.name), String::new())
                }
                (PathState::Plain, _) => (
                    "their network is declared trusted".to_owned(),
                    String::new(),
                ),
                _ => Default::default(),
            };
        Some(pair)
    }

    /// Returns what `from` reports about its path to `to`.
    pub fn direction(&self, from: &'a HostStatus, to: &'a HostStatus) -> Option<&'a PeerReport> {
        self.directions
            .get(&(from.name.as_str(), to.name.as_str()))
            .copied()
    }

    fn state(&self, from: &'a HostStatus, to: &'a HostStatus) -> PathState {
        match self.direction(from, to).map(|direction| &direction.path) {
            Some(PathKind::Direct { .. }) => PathState::Direct,
            Some(PathKind::Relayed { .. }) => PathState::Relayed,
            Some(PathKind::Plain) => PathState::Plain,
            Some(PathKind::Connecting) => PathState::Connecting,
            Some(PathKind::Unreachable) => PathState::Unreachable,
            None if self.hosts.len() > MAX_FULL_MESH && from.current_report().is_some() => {
                PathState::Idle
            }
            Some(PathKind::Unknown) | None => PathState::Unknown,
        }
    }
}

/// Returns the servers that a host reaches without the overlay network. They can relay for it.
pub(super) fn relays(host: &HostStatus) -> BTreeSet<&str> {
    let servers = host
        .current_report()
        .into_iter()
        .flat_map(|report| &report.servers);
    servers
        .filter(|server| server.address.is_some() && !server.through_overlay)
        .map(|server| server.name.as_str())
        .collect()
}

/// Returns the servers that can relay between two hosts.
pub(super) fn common_relays<'a>(a: &'a HostStatus, b: &'a HostStatus) -> Vec<&'a str> {
    relays(a).intersection(&relays(b)).copied().collect()
}

/// Returns why `from` has no direct path to `to`, and what to do.
fn explain(reason: NoDirectPath, from: &HostStatus, to: &HostStatus) -> (String, String) {
    let open_port = || {
        format!(
            "let UDP reach {} or {}",
            with_endpoints(to),
            with_endpoints(from)
        )
    };
    let symmetric = |host: &HostStatus| {
        (
            format!("{} is behind a symmetric NAT", host.name),
            open_port(),
        )
    };
    match reason {
        NoDirectPath::Probing => (
            "a direct path is still being probed".to_owned(),
            String::new(),
        ),
        NoDirectPath::NoCommonFamily => (
            "one has only IPv4, and the other only IPv6".to_owned(),
            format!(
                "give {} or {} an address of the other IP family",
                to.name, from.name
            ),
        ),
        NoDirectPath::OwnSymmetricNat => symmetric(from),
        NoDirectPath::PeerSymmetricNat => symmetric(to),
        NoDirectPath::MtuTooSmall => (
            "large UDP packets are lost".to_owned(),
            format!(
                "raise the MTU of the networks between {} and {}",
                from.name, to.name
            ),
        ),
        NoDirectPath::NoAnswer => ("no UDP probe is answered".to_owned(), open_port()),
    }
}

fn with_endpoints(host: &HostStatus) -> String {
    // Behind NAT, other hosts send to the address of the router.
    let is_private = |endpoint: &&SocketAddr| matches!(endpoint.ip(), IpAddr::V4(address) if address.is_private());
    let has_public = !host.endpoints.iter().all(|endpoint| is_private(&endpoint));
    let endpoints = host
        .endpoints
        .iter()
        .filter(|endpoint| !has_public || !is_private(endpoint));
    let endpoints: Vec<String> = endpoints
        .take(MAX_ENDPOINTS)
        .map(ToString::to_string)
        .collect();
    if endpoints.is_empty() {
        host.name.clone()
    } else {
        format!("{} ({})", host.name, endpoints.join(", "))
    }
}
