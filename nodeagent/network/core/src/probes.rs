//! Decides which nodes to probe over the pod network, and which of them are unreachable (ADR 030).
//!
//! Probes are sent in rounds, and the state machine counts rounds instead of time. So time in which
//! the prober did not run is never held against a peer. Each round also probes the node itself, and
//! counts only if that probe is answered.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

/// Minimum time between sending the probes of a round and its end.
pub const ROUND_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum pause between two rounds while [`Prober::is_idle`].
pub const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// Maximum number of peers that one node probes.
pub const MAX_PEERS: usize = 64;
/// Number of consecutive rounds without an answer after which a peer is unreachable.
///
/// A lost host cannot confirm its loss, so only silence can show it. Probes take the path of pod
/// traffic, so they also fail while a WireGuard process is starved or hangs. The verdict only
/// makes this node prefer other endpoints: it stops no pod.
const FAILURE_THRESHOLD: u32 = 5;
/// Number of consecutive rounds with an answer after which an unreachable peer is reachable again.
const SUCCESS_THRESHOLD: u32 = 5;
/// Number of rounds for which a Ready peer must be failing before it is reported. The node
/// lifecycle controller marks a lost node earlier, so that it does not appear as a fault of the
/// other nodes' networks.
const REPORT_THRESHOLD: u32 = 40;

/// Node that answers probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its [`probe_address`].
    pub address: IpAddr,
    /// Whether the API shows it as Ready.
    pub is_ready: bool,
}

/// State of the pod network, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum NetworkHealth {
    /// No result yet, or a Ready peer has been failing for too short a time to report it.
    #[default]
    Pending,
    /// All Ready peers answer.
    Healthy,
    /// These Ready peers have not answered for a long time, or never.
    Broken(BTreeSet<String>),
    /// The node does not answer its own probes, so it can neither probe nor be probed.
    ProbesBlocked,
}

/// Results of the probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeReport {
    /// Peers that have answered before, and have stopped. A peer that has never answered is not
    /// included, because a firewall may drop only the probes.
    pub unreachable: BTreeSet<String>,
    /// State for the condition of the Node.
    pub health: NetworkHealth,
}

/// State machine that evaluates rounds of probes.
#[derive(Debug, Default)]
pub struct Prober {
    peers: BTreeMap<String, PeerState>,
    /// Number of consecutive rounds in which the node has not answered itself. `None` before the
    /// first round.
    own_failures: Option<u32>,
}

#[derive(Debug)]
struct PeerState {
    peer: Peer,
    reachability: Reachability,
    /// Number of consecutive rounds whose result contradicts `reachability`.
    contrary_rounds: u32,
    /// Number of consecutive rounds in which the peer was Ready, but not reachable.
    failing_rounds: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reachability {
    NeverAnswered,
    Reachable,
    Unreachable,
}

/// Returns the address at which a node answers probes: the first one of its pod CIDR, which no pod
/// gets.
pub fn probe_address(pod_cidr: IpNet) -> IpAddr {
    pod_cidr.network()
}

/// Returns the peers that the node `own_name` probes: the next [`MAX_PEERS`] in the cyclic order of
/// names. So each node is probed by equally many others.
pub fn select_peers(own_name: &str, candidates: BTreeMap<String, Peer>) -> BTreeMap<String, Peer> {
    let (after, before): (Vec<_>, Vec<_>) = candidates
        .into_iter()
        .partition(|(name, _)| name.as_str() > own_name);
    after.into_iter().chain(before).take(MAX_PEERS).collect()
}

// === impl Prober ===

impl Prober {
    /// Replaces the peers. Those with the same name and address keep their state.
    pub fn set_peers(&mut self, peers: &BTreeMap<String, Peer>) {
        self.peers.retain(|name, state| {
            peers
                .get(name)
                .is_some_and(|peer| peer.address == state.peer.address)
        });
        for (name, peer) in peers {
            self.peers
                .entry(name.clone())
                .or_insert_with(|| PeerState::new(*peer))
                .peer = *peer;
        }
    }

    /// Returns the addresses of the peers.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.peers.values().map(|state| state.peer.address)
    }

    /// Evaluates a round. `answered` are the addresses from which any answer has arrived during it,
    /// also a late one. `own_address` is the address at which the node has probed itself.
    pub fn handle_round(&mut self, own_address: IpAddr, answered: &BTreeSet<IpAddr>) {
        if answered.contains(&own_address) {
            self.own_failures = Some(0);
            for state in self.peers.values_mut() {
                state.handle_round(answered.contains(&state.peer.address));
            }
            return;
        }
        self.own_failures = Some(self.own_failures.unwrap_or(0).saturating_add(1));
        if self.is_blocked() {
            self.peers
                .values_mut()
                .for_each(|state| *state = PeerState::new(state.peer));
        }
    }

    /// Whether the node has no peers and has answered itself, so that the next round is not urgent.
    pub fn is_idle(&self) -> bool {
        self.peers.is_empty() && self.own_failures == Some(0)
    }

    /// Returns the current results.
    pub fn report(&self) -> ProbeReport {
        let unreachable = self.names(|state| state.reachability == Reachability::Unreachable);
        let broken = self.names(|state| state.failing_rounds >= REPORT_THRESHOLD);
        let is_failing = |state: &PeerState| {
            state.peer.is_ready && state.reachability != Reachability::Reachable
        };
        let health = if self.is_blocked() {
            NetworkHealth::ProbesBlocked
        } else if !broken.is_empty() {
            NetworkHealth::Broken(broken)
        } else if self.own_failures != Some(0) || self.peers.values().any(is_failing) {
            NetworkHealth::Pending
        } else {
            NetworkHealth::Healthy
        };
        ProbeReport {
            unreachable,
            health,
        }
    }

    fn is_blocked(&self) -> bool {
        self.own_failures >= Some(FAILURE_THRESHOLD)
    }

    fn names(&self, matches: impl Fn(&PeerState) -> bool) -> BTreeSet<String> {
        self.peers
            .iter()
            .filter(|(_, state)| matches(state))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

// === impl PeerState ===

impl PeerState {
    fn new(peer: Peer) -> PeerState {
        PeerState {
            peer,
            reachability: Reachability::NeverAnswered,
            contrary_rounds: 0,
            failing_rounds: 0,
        }
    }

    fn handle_round(&mut self, has_answered: bool) {
        let (is_contrary, threshold, next) = match self.reachability {
            Reachability::NeverAnswered => (has_answered, 1, Reachability::Reachable),
            Reachability::Reachable => {
                (!has_answered, FAILURE_THRESHOLD, Reachability::Unreachable)
            }
            Reachability::Unreachable => (has_answered, SUCCESS_THRESHOLD, Reachability::Reachable),
        };
        self.contrary_rounds = if is_contrary {
            self.contrary_rounds + 1
        } else {
            0
        };
        if self.contrary_rounds >= threshold {
            (self.reachability, self.contrary_rounds) = (next, 0);
        }
        let is_failing = self.peer.is_ready && self.reachability != Reachability::Reachable;
        self.failing_rounds = if is_failing {
            self.failing_rounds.saturating_add(1)
        } else {
            0
        };
    }
}

#[cfg(test)]
mod tests;
