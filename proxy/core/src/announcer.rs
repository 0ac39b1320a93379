//! Elects the node that holds each address of the load balancer pool. The election uses only the
//! ARP or NDP packets on the nodes' network.
//!
//! As in VRRP (RFC 9568), the node that has the address announces it regularly, and the others wait
//! for its silence. As in address conflict detection (RFC 5227), a node takes the address only if
//! nobody answers its probes. No API server is involved: see `docs/adr/020-load-balancers.md`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

use client_core::clock::MonotonicTime;

/// Time after the last [`Action::Announce`] at which the kernel must remove the address, in case
/// this process hangs or was killed.
///
/// Until then the kernel answers probes, and the node's rules and gateway serve the address. So the
/// lifetime covers the restart of a hung agent. It is a lease, because no other node can remove the
/// address.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(15);
/// Time between two announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// Time without an announcement after which a node probes. One announcement may be lost.
///
/// Silence only starts the probes, which the holder's kernel answers even if its agent is stalled.
/// So two nodes have the address only if packets between them are lost.
const SILENCE: Duration = Duration::from_millis(1100);
/// Maximum additional delay, which depends on node and address. It spreads the addresses over the
/// nodes.
const MAX_SKEW_MS: u64 = 300;
/// Number of unanswered probes before a node takes an address.
const PROBES: u8 = 2;
/// Time to wait for the answer to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// A host that answers this many probes without ever announcing is not a node, and is reported as a
/// conflict. A killed node also answers silently, but its address expires before this limit.
const ANSWERS_BEFORE_CONFLICT: u32 = 16;

/// MAC address.
pub type Mac = [u8; 6];

/// What the node must do for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask whether another host has the address.
    Probe,
    /// Report that this node takes the address. [`Action::Announce`] follows.
    ReportTakeover,
    /// Add or renew the address for [`ADDRESS_LIFETIME`], and announce it to all hosts.
    Announce,
    /// Remove the address.
    Withdraw,
    /// Report that a host outside the cluster has the address.
    ReportConflict(Mac),
}

/// ARP or NDP packet of another host that has an address.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// The address.
    pub address: IpAddr,
    /// MAC address of that host.
    pub sender: Mac,
    /// Whether the packet is an announcement, rather than a reply or a request for another address.
    pub is_announcement: bool,
}

/// State machine of one node, for all addresses that it may announce.
#[derive(Debug)]
pub struct Announcer {
    node_name: String,
    candidates: BTreeMap<IpAddr, Candidate>,
    actions: Vec<(IpAddr, Action)>,
}

#[derive(Debug)]
struct Candidate {
    state: State,
    /// Time of the next step.
    due: MonotonicTime,
    /// Delay that keeps the nodes from probing at the same time. See [`MAX_SKEW_MS`].
    skew: Duration,
    /// Number of answered probes since the last announcement of another host.
    answered_probes: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Another host may hold the address. The field counts the unanswered probes.
    Standby(u8),
    /// This node has the address.
    Active,
}

impl Candidate {
    fn new(node_name: &str, address: IpAddr, now: MonotonicTime) -> Self {
        let mut hasher = DefaultHasher::new();
        (node_name, address).hash(&mut hasher);
        let skew = Duration::from_millis(hasher.finish() % MAX_SKEW_MS);

        Self {
            state: State::Standby(0),
            due: now + skew,
            skew,
            answered_probes: 0,
        }
    }
}

impl Announcer {
    /// Creates the state machine of a node, without addresses.
    pub fn new(node_name: &str) -> Announcer {
        Announcer {
            node_name: node_name.to_owned(),
            candidates: BTreeMap::new(),
            actions: Vec::new(),
        }
    }

    /// Sets the addresses that this node may announce.
    pub fn set_addresses(&mut self, addresses: impl Iterator<Item = IpAddr>, now: MonotonicTime) {
        let mut previous = std::mem::take(&mut self.candidates);
        for address in addresses {
            let candidate = previous
                .remove(&address)
                .unwrap_or_else(|| Candidate::new(&self.node_name, address, now));
            self.candidates.insert(address, candidate);
        }

        // The remaining candidates may no longer be announced.
        for (address, candidate) in previous {
            if candidate.state == State::Active {
                self.actions.push((address, Action::Withdraw));
            }
        }
    }

    /// Handles a packet of another host. `local_mac` is the MAC address of this node.
    pub fn handle_claim(&mut self, claim: Claim, local_mac: Mac, now: MonotonicTime) {
        if claim.sender == local_mac {
            return;
        }
        let Some(candidate) = self.candidates.get_mut(&claim.address) else {
            return;
        };

        match candidate.state {
            // Two nodes took the address at the same time, or during a network partition. The node
            // with the lower MAC address keeps it.
            State::Active if claim.is_announcement && claim.sender < local_mac => {
                self.actions.push((claim.address, Action::Withdraw));
            }
            State::Active => return,
            State::Standby(_) if claim.is_announcement => candidate.answered_probes = 0,
            // No probe is outstanding, so this packet is not an answer.
            State::Standby(0) => {}
            State::Standby(_) => {
                candidate.answered_probes = candidate.answered_probes.saturating_add(1);
                if candidate.answered_probes == ANSWERS_BEFORE_CONFLICT {
                    self.actions
                        .push((claim.address, Action::ReportConflict(claim.sender)));
                }
            }
        }

        candidate.state = State::Standby(0);
        candidate.due = now + SILENCE + candidate.skew;
    }

    /// Returns the time at which [`Announcer::poll_actions`] must be called, even without other
    /// events.
    pub fn poll_timeout(&self) -> Option<MonotonicTime> {
        self.candidates
            .values()
            .map(|candidate| candidate.due)
            .min()
    }

    /// Returns the actions that are due, in order.
    pub fn poll_actions(&mut self, now: MonotonicTime) -> Vec<(IpAddr, Action)> {
        for (address, candidate) in &mut self.candidates {
            if candidate.due > now {
                continue;
            }

            // An active node made its last announcement one interval before `due`. The kernel has
            // removed the address if that announcement is older than the address's lifetime.
            let has_expired = now + ANNOUNCE_INTERVAL >= candidate.due + ADDRESS_LIFETIME;
            let (state, delay, actions): (_, _, &[Action]) = match candidate.state {
                // This process was suspended, and another node may have the address by now.
                State::Active if has_expired => (
                    State::Standby(1),
                    PROBE_TIMEOUT,
                    &[Action::Withdraw, Action::Probe],
                ),
                State::Active => (State::Active, ANNOUNCE_INTERVAL, &[Action::Announce]),
                State::Standby(PROBES) => (
                    State::Active,
                    ANNOUNCE_INTERVAL,
                    &[Action::ReportTakeover, Action::Announce],
                ),
                State::Standby(sent) => (State::Standby(sent + 1), PROBE_TIMEOUT, &[Action::Probe]),
            };

            candidate.state = state;
            candidate.due = now + delay;
            self.actions
                .extend(actions.iter().map(|action| (*address, *action)));
        }
        std::mem::take(&mut self.actions)
    }
}
