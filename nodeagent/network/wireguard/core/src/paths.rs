//! Selects the path to one peer: directly to one of its endpoints, or through the relay of a
//! server.
//!
//! A path is used only while it answers probes. Both hosts probe all candidates at the same time,
//! which opens their NATs for each other. Each host selects its own direction.
//!
//! A path that misses a probe is not replaced at once. Until it answers again or is given up,
//! packets also take a second path, and WireGuard drops the duplicates. So a lost path causes a
//! short gap, and a lossy one does not flap.

mod candidate;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use overlay::status::NoDirectPath;

use crate::MIN_MTU;
use candidate::Candidate;

/// Interval at which [`PathSelector::handle_tick`] is called.
pub const TICK: Duration = Duration::from_millis(200);

/// Interval of probes on the selected path, and on all others during a search.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Duration of a search, and the interval of probes after it, which is below the timeouts of NATs.
const SEARCH_TIME: Duration = Duration::from_secs(20);
const SLOW_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of probes on the other paths while a direct one works.
const STANDBY_INTERVAL: Duration = Duration::from_secs(15);
/// The same for a relay that answers. Each of these probes costs its server two packets, for each
/// pair of active hosts.
const RELAY_STANDBY_INTERVAL: Duration = Duration::from_secs(300);
/// Time without an answer on any path after which the peer may have lost its session.
const HANDSHAKE_AFTER: Duration = Duration::from_millis(1800);
/// Time after which an answer is no longer expected.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a missing path is reported as still being probed.
const SETTLING_TIME: Duration = Duration::from_secs(6);
/// Minimum time on a working path before a faster one of the same kind replaces it.
const MIN_SELECTED_TIME: Duration = Duration::from_secs(10);
/// Minimum gain in round-trip time for that, in addition to a third.
const MIN_RTT_GAIN: Duration = Duration::from_millis(5);
/// Time for which the source address of a ping stays a candidate without an answer.
const LEARNED_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of candidates above which no further one is learned.
const MAX_CANDIDATES: usize = 48;

/// Way on which packets can be sent to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Path {
    /// UDP to an endpoint.
    Direct(SocketAddr),
    /// The relay of the server with this member id.
    Relay(u64),
}

/// Something to send to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A [`Probe::Ping`](crate::probe::Probe::Ping), if there is a session.
    Ping {
        /// Path to test.
        path: Path,
        /// Number of the probe.
        id: u64,
        /// Size in bytes to which it is padded; 0 for none.
        size: u16,
    },
    /// A handshake initiation, on all [`PathSelector::candidates`].
    Handshake,
}

/// State of the paths to one peer.
#[derive(Debug)]
pub struct PathSelector {
    candidates: BTreeMap<Path, Candidate>,
    selected: Option<Path>,
    selected_at: Duration,
    /// Result of [`PathSelector::send_paths`].
    send_paths: Vec<Path>,
    /// Probes that are not answered yet, by their number.
    in_flight: BTreeMap<u64, SentPing>,
    next_id: u64,
    /// Start of the probing, or last time at which a direct path worked.
    search_since: Duration,
    /// Start of the probing, or last answer on any path.
    silent_since: Duration,
    has_answered: bool,
    last_handshake: Option<Duration>,
}

#[derive(Debug)]
struct SentPing {
    path: Path,
    size: u16,
    sent_at: Duration,
}

// === impl Path ===

impl Path {
    /// Returns the endpoint of a direct path.
    pub fn endpoint(self) -> Option<SocketAddr> {
        match self {
            Path::Direct(endpoint) => Some(endpoint),
            Path::Relay(_) => None,
        }
    }

    fn is_direct(self) -> bool {
        self.endpoint().is_some()
    }
}

// === impl PathSelector ===

impl PathSelector {
    /// Returns a selector without candidates. `first_id` is random, so that a late answer to an
    /// earlier selector confirms no path.
    pub fn new(now: Duration, first_id: u64) -> PathSelector {
        PathSelector {
            candidates: BTreeMap::new(),
            selected: None,
            selected_at: now,
            send_paths: Vec::new(),
            in_flight: BTreeMap::new(),
            next_id: first_id,
            search_since: now,
            silent_since: now,
            has_answered: false,
            last_handshake: None,
        }
    }

    /// Sets the peer's endpoints and the connected relays. An endpoint that is not among them stays
    /// while it answers.
    pub fn set_candidates(&mut self, paths: &BTreeSet<Path>, now: Duration) {
        self.candidates
            .retain(|path, _| path.is_direct() || paths.contains(path));
        for (path, candidate) in &mut self.candidates {
            candidate.is_listed = paths.contains(path);
        }

        // A peer can name other endpoints in each ping.
        if self.candidates.len() > MAX_CANDIDATES {
            self.candidates
                .retain(|path, candidate| candidate.is_listed || self.selected == Some(*path));
        }

        for path in paths {
            self.candidates
                .entry(*path)
                .or_insert_with(|| Candidate::new(*path, true, now));
        }
        self.select(now);
    }

    /// Handles a ping or a handshake of the peer that has arrived on `path`. Its source becomes a
    /// candidate: behind a symmetric NAT, it is the only address that works.
    pub fn handle_ping(&mut self, path: Path, now: Duration) {
        if path.is_direct() && self.candidates.len() < MAX_CANDIDATES {
            self.candidates
                .entry(path)
                .or_insert_with(|| Candidate::new(path, false, now));
        }
        if let Some(candidate) = self.candidates.get_mut(&path) {
            candidate.handle_ping(now);
        }
    }

    /// Handles the answer to the probe `id`. Returns the path that it confirms.
    pub fn handle_pong(&mut self, id: u64, now: Duration) -> Option<Path> {
        let ping = self.in_flight.remove(&id)?;
        self.candidates
            .get_mut(&ping.path)?
            .handle_answer(ping.size, ping.sent_at, now);
        (self.silent_since, self.has_answered) = (now, true);
        self.select(now);
        Some(ping.path)
    }

    /// Handles a new WireGuard session. Without a working path, all candidates are probed at the
    /// next tick.
    pub fn handle_session(&mut self, now: Duration) {
        self.last_handshake = Some(now);
        if self.working(now).is_none() {
            self.candidates.values_mut().for_each(Candidate::probe_now);
        }
    }

    /// Starts a new search, because the addresses of this host have changed.
    pub fn handle_network_change(&mut self, now: Duration) {
        self.search_since = now;
        self.candidates.values_mut().for_each(Candidate::probe_now);
    }

    /// Returns what is to be sent now. It may be called more often than every [`TICK`].
    pub fn handle_tick(&mut self, now: Duration) -> Vec<Action> {
        // Drop what has expired, and select again.
        self.in_flight
            .retain(|_, ping| now - ping.sent_at < ANSWER_TIMEOUT);
        self.candidates.retain(|_, candidate| {
            candidate.is_listed
                || candidate.is_usable()
                || now - candidate.heard_at < LEARNED_LIFETIME
        });
        self.candidates
            .values_mut()
            .for_each(|candidate| candidate.expire(now));
        self.select(now);

        let is_direct = self.working(now).is_some_and(Path::is_direct);
        if is_direct {
            self.search_since = now;
        }

        let search_interval = if now - self.search_since < SEARCH_TIME {
            PROBE_INTERVAL
        } else {
            SLOW_INTERVAL
        };
        let mut actions = Vec::from_iter(self.poll_handshake(search_interval, now));

        // Probe each candidate. Those that are not needed now are probed less often.
        for (path, candidate) in &mut self.candidates {
            let is_selected = self.selected == Some(*path);
            let interval = if is_selected || candidate.is_recent(now) {
                PROBE_INTERVAL
            } else if is_direct && !path.is_direct() && candidate.is_usable() {
                RELAY_STANDBY_INTERVAL
            } else if is_direct {
                STANDBY_INTERVAL
            } else if candidate.is_usable() {
                PROBE_INTERVAL
            } else {
                search_interval
            };
            for size in candidate.poll_probes(interval, is_selected, now) {
                self.next_id = self.next_id.wrapping_add(1);
                self.in_flight.insert(
                    self.next_id,
                    SentPing {
                        path: *path,
                        size,
                        sent_at: now,
                    },
                );
                actions.push(Action::Ping {
                    path: *path,
                    id: self.next_id,
                    size,
                });
            }
        }
        actions
    }

    fn poll_handshake(&mut self, interval: Duration, now: Duration) -> Option<Action> {
        let is_silent = !self.has_answered || now - self.silent_since >= HANDSHAKE_AFTER;
        let is_due = self.last_handshake.is_none_or(|at| now - at >= interval);
        if !is_silent || !is_due || self.candidates.is_empty() {
            return None;
        }

        self.last_handshake = Some(now);
        Some(Action::Handshake)
    }

    /// Returns the selected path, if it has answered its last probe.
    fn working(&self, now: Duration) -> Option<Path> {
        self.selected.filter(|path| {
            self.candidates
                .get(path)
                .is_some_and(|candidate| candidate.is_working(now))
        })
    }

    fn select(&mut self, now: Duration) {
        let current = self
            .selected
            .and_then(|path| Some((path, self.candidates.get(&path)?)));
        let current = current.filter(|(_, candidate)| candidate.is_usable());
        let others = || {
            let others = self
                .candidates
                .iter()
                .filter(|(path, _)| Some(**path) != self.selected);
            others.filter(|(_, candidate)| candidate.is_working(now))
        };
        let rank = |(path, candidate): &(&Path, &Candidate)| {
            (
                candidate.is_held_back(now),
                !path.is_direct(),
                candidate.min_rtt,
            )
        };
        let best = others().min_by_key(rank);

        // Leave a usable path only for a direct one, or for a clearly faster one of the same sort.
        let next = match (current, best) {
            (Some((path, current)), Some((other, candidate))) => {
                let is_faster =
                    candidate.min_rtt + MIN_RTT_GAIN.max(current.min_rtt / 3) < current.min_rtt;
                let is_better = if other.is_direct() == path.is_direct() {
                    is_faster && now - self.selected_at >= MIN_SELECTED_TIME
                } else {
                    other.is_direct()
                };
                Some(if is_better && !candidate.is_held_back(now) {
                    *other
                } else {
                    path
                })
            }
            (Some((path, _)), None) => Some(path),
            (None, best) => best.map(|(path, _)| *path),
        };

        let second = best.map(|(path, _)| *path);
        if next != self.selected {
            self.selected = next;
            self.selected_at = now;
        }

        // While the selected path is in doubt, packets also go over another one.
        self.send_paths.clear();
        self.send_paths.extend(next);
        if self.working(now).is_none() {
            // A relay that has not answered yet may still deliver.
            let relays = self
                .candidates
                .keys()
                .filter(|path| !path.is_direct() && Some(**path) != next);
            match second {
                Some(second) => self.send_paths.push(second),
                None => self.send_paths.extend(relays),
            }
        }
    }

    /// Returns the selected path.
    pub fn selected(&self) -> Option<Path> {
        self.selected
    }

    /// Returns the paths on which each packet is sent: usually only the selected one.
    pub fn send_paths(&self) -> &[Path] {
        &self.send_paths
    }

    /// Returns all paths that are probed.
    pub fn candidates(&self) -> impl Iterator<Item = Path> {
        self.candidates.keys().copied()
    }

    /// Returns the MTU in bytes of the selected path.
    pub fn mtu(&self) -> u16 {
        self.selected
            .and_then(|path| self.candidates.get(&path)?.mtu())
            .unwrap_or(MIN_MTU)
    }

    /// Returns the smoothed round-trip time of the selected path.
    pub fn rtt(&self) -> Option<Duration> {
        self.candidates.get(&self.selected?)?.rtt
    }

    /// Returns whether the probing has only just started.
    pub fn is_connecting(&self, now: Duration) -> bool {
        !self.has_answered && now - self.silent_since < SETTLING_TIME
    }

    /// Returns why no direct path is selected; `None` if one is. `own_nat` and `peer_nat` say
    /// whether the hosts are behind a symmetric NAT.
    pub fn reason(&self, own_nat: bool, peer_nat: bool, now: Duration) -> Option<NoDirectPath> {
        if self.selected.is_some_and(Path::is_direct) {
            return None;
        }

        let mut direct = self
            .candidates
            .iter()
            .filter(|(path, _)| path.is_direct())
            .map(|(_, candidate)| candidate);
        Some(
            if now - self.search_since < SETTLING_TIME || direct.clone().any(Candidate::is_usable) {
                NoDirectPath::Probing
            } else if direct.clone().next().is_none() {
                NoDirectPath::NoCommonFamily
            } else if direct.any(Candidate::answers) {
                NoDirectPath::MtuTooSmall
            } else if own_nat {
                NoDirectPath::OwnSymmetricNat
            } else if peer_nat {
                NoDirectPath::PeerSymmetricNat
            } else {
                NoDirectPath::NoAnswer
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_that_keeps_naming_new_endpoints_has_few_candidates() {
        let mut selector = PathSelector::new(Duration::ZERO, 0);
        for port in 1..1000 {
            let path = Path::Direct(SocketAddr::from(([192, 0, 2, 1], port)));
            selector.set_candidates(&BTreeSet::from([path]), Duration::ZERO);
            assert!(selector.candidates.contains_key(&path));
            assert!(selector.candidates.len() <= MAX_CANDIDATES + 1);
        }
    }

    #[test]
    fn relay_is_rarely_probed_until_the_direct_path_is_late() {
        let direct = Path::Direct(SocketAddr::from(([192, 0, 2, 1], 1)));
        let mut selector = PathSelector::new(Duration::ZERO, 0);
        selector.set_candidates(&BTreeSet::from([direct, Path::Relay(1)]), Duration::ZERO);

        let mut now = Duration::ZERO;
        let mut relayed_probes = |seconds, direct_answers| {
            let end = now + Duration::from_secs(seconds);
            let mut count = 0;
            while now < end {
                now += TICK;
                for action in selector.handle_tick(now) {
                    let Action::Ping { path, id, .. } = action else {
                        continue;
                    };
                    count += u32::from(path != direct);
                    if path != direct || direct_answers {
                        selector.handle_pong(id, now);
                    }
                }
            }
            count
        };

        assert!(relayed_probes(10, true) > 0);
        assert_eq!(relayed_probes(600, true), 2);
        assert!(relayed_probes(2, false) > 0);
    }
}
