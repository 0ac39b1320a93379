//! Simulation of the path selection of several hosts and two relays, with NATs, loss, reordering
//! and faults.
//!
//! `ORLOP_PATH_SEEDS` sets the number of runs.

mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay::status::NoDirectPath;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::MIN_MTU;
use crate::endpoints::Endpoints;
use crate::paths::{Action, Path, PathSelector, TICK};
use crate::probe::{Advertisement, Probe};
use network::{Kind, PORT, Site};

const HOSTS: usize = 4;

/// Deliberate bug, which the checks must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    IgnoresAdvertisements,
    DoesNotPad,
    UsesOnlySelectedPath,
    RestartsSelectionOnLoss,
}

#[derive(Clone, Debug)]
enum Message {
    Initiation,
    Response,
    Probe(Probe),
    /// Traffic of pods.
    Data,
}

struct Packet {
    from: usize,
    to: usize,
    /// Path as the receiver sees it, and the destination of a datagram.
    path: Path,
    destination: Option<SocketAddr>,
    message: Message,
}

/// What a host knows of one peer.
struct Peer {
    paths: PathSelector,
    told: Advertisement,
    has_session: bool,
    selected: Option<Path>,
    switches: u32,
    received_at: Duration,
    longest_gap: Duration,
}

struct Cluster {
    rng: ChaCha8Rng,
    bug: Option<Bug>,
    now: Duration,
    /// Probability that a datagram is lost.
    loss: f64,
    sites: Vec<Site>,
    endpoints: Vec<Endpoints>,
    relays: BTreeSet<u64>,
    peers: BTreeMap<(usize, usize), Peer>,
    /// Packets in flight, by their arrival.
    queue: BTreeMap<(Duration, u64), Packet>,
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..HOSTS)
        .flat_map(|a| (0..HOSTS).map(move |b| (a, b)))
        .filter(|(a, b)| a != b)
}

impl Peer {
    fn new(now: Duration, first_id: u64) -> Peer {
        Peer {
            paths: PathSelector::new(now, first_id),
            told: Advertisement::default(),
            has_session: false,
            selected: None,
            switches: 0,
            received_at: now,
            longest_gap: Duration::ZERO,
        }
    }
}

impl Cluster {
    fn new(seed: u64, bug: Option<Bug>) -> Cluster {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        Cluster {
            bug,
            now: Duration::ZERO,
            loss: [0.0, 0.02, 0.1][rng.random_range(0..3)],
            sites: (1..=HOSTS as u8)
                .map(|number| Site::random(number, &mut rng))
                .collect(),
            endpoints: (0..HOSTS)
                .map(|_| Endpoints::new(PORT, Vec::new()))
                .collect(),
            relays: [1, 2].into(),
            peers: pairs()
                .map(|pair| (pair, Peer::new(Duration::ZERO, rng.random())))
                .collect(),
            queue: BTreeMap::new(),
            rng,
        }
    }

    fn peer(&mut self, pair: (usize, usize)) -> &mut Peer {
        self.peers.get_mut(&pair).unwrap()
    }

    fn send(&mut self, (from, to): (usize, usize), path: Path, size: u16, message: Message) {
        // The random part reorders packets.
        let mut delay = self.sites[from].delay + self.sites[to].delay;
        delay += Duration::from_millis(self.rng.random_range(0..40));
        let arrives_on = match path {
            Path::Relay(relay) if !self.relays.contains(&relay) => return,
            Path::Relay(_) => {
                delay += Duration::from_millis(30);
                path
            }
            Path::Direct(endpoint) => {
                let source = self.sites[from].send(endpoint, self.now, &mut self.rng);
                let fits = size <= self.sites[from].mtu.min(self.sites[to].mtu);
                let Some(source) = source else {
                    return;
                };
                if !fits || self.rng.random_bool(self.loss) {
                    return;
                }
                Path::Direct(source)
            }
        };
        let packet = Packet {
            from,
            to,
            path: arrives_on,
            destination: path.endpoint(),
            message,
        };
        self.queue
            .insert((self.now + delay, self.rng.random()), packet);
    }

    fn receive(
        &mut self,
        Packet {
            from,
            to,
            path,
            destination,
            message,
        }: Packet,
    ) {
        let now = self.now;
        let pair = (to, from);
        let bug = self.bug;
        if path
            .endpoint()
            .zip(destination)
            .is_some_and(|(from, at)| !self.sites[to].accepts(from, at, now))
        {
            return;
        }
        let peer = self.peer(pair);
        match message {
            Message::Initiation | Message::Response => {
                peer.has_session = true;
                peer.paths.handle_session(now);
                if matches!(message, Message::Initiation) {
                    self.send(pair, path, 0, Message::Response);
                }
            }
            _ if !peer.has_session => {}
            Message::Data => peer.received_at = now,
            Message::Probe(Probe::Ping { id, sender }) => {
                peer.paths.handle_ping(path, now);
                if let Some(sender) = sender
                    && bug != Some(Bug::IgnoresAdvertisements)
                {
                    peer.told = sender;
                }
                self.send(
                    pair,
                    path,
                    0,
                    Message::Probe(Probe::Pong {
                        id,
                        observed: path.endpoint(),
                    }),
                );
            }
            Message::Probe(Probe::Pong { id, observed }) => {
                if let (Some(Path::Direct(endpoint)), Some(seen)) =
                    (peer.paths.handle_pong(id, now), observed)
                {
                    self.endpoints[to].observe_at_peer(from as u32, endpoint, seen, now);
                }
            }
        }
    }

    fn tick(&mut self, pair @ (from, to): (usize, usize)) {
        let now = self.now;
        let bug = self.bug;
        let offered = [
            self.endpoints[to].stable(),
            self.peers[&pair].told.endpoints.clone(),
        ]
        .concat();
        let direct = offered
            .into_iter()
            .filter(|endpoint| self.endpoints[from].is_candidate(*endpoint))
            .map(Path::Direct);
        // A host does not know that a relay has failed.
        let candidates = direct.chain([1, 2].map(Path::Relay)).collect();
        let peer = self.peer(pair);
        if bug == Some(Bug::RestartsSelectionOnLoss)
            && peer.selected.is_some()
            && peer.paths.send_paths().len() > 1
        {
            peer.paths = PathSelector::new(now, 0);
        }
        peer.paths.set_candidates(&candidates, now);
        for action in peer.paths.handle_tick(now) {
            match action {
                Action::Handshake => {
                    for path in Vec::from_iter(self.peers[&pair].paths.candidates()) {
                        self.send(pair, path, 0, Message::Initiation);
                    }
                }
                Action::Ping { path, id, size } if self.peers[&pair].has_session => {
                    let sender = path
                        .endpoint()
                        .is_none()
                        .then(|| self.endpoints[from].advertisement());
                    let size = if bug == Some(Bug::DoesNotPad) {
                        0
                    } else {
                        size
                    };
                    self.send(pair, path, size, Message::Probe(Probe::Ping { id, sender }));
                }
                Action::Ping { .. } => {}
            }
        }
        let peer = self.peer(pair);
        peer.switches += u32::from(
            std::mem::replace(&mut peer.selected, peer.paths.selected()) != peer.selected,
        );
        peer.longest_gap = peer.longest_gap.max(now - peer.received_at);
        let paths = if bug == Some(Bug::UsesOnlySelectedPath) {
            Vec::from_iter(peer.selected)
        } else {
            peer.paths.send_paths().to_vec()
        };
        let size = peer.paths.mtu();
        paths
            .into_iter()
            .for_each(|path| self.send(pair, path, size, Message::Data));
    }

    /// Runs for `duration`. Returns the longest gap in the traffic of a pair, and the most switches
    /// of a path.
    fn run(&mut self, duration: Duration) -> (Duration, u32) {
        for peer in self.peers.values_mut() {
            (peer.switches, peer.longest_gap) = (0, Duration::ZERO);
        }
        let end = self.now + duration;
        while self.now < end {
            let next = self.now + TICK;
            while let Some(entry) = self
                .queue
                .first_entry()
                .filter(|entry| entry.key().0 <= next)
            {
                let ((at, _), packet) = entry.remove_entry();
                self.now = at;
                self.receive(packet);
            }
            self.now = next;
            for (site, endpoints) in self.sites.iter().zip(&mut self.endpoints) {
                endpoints.set_local(&[site.local()].into());
                endpoints.observe_at_server(1, site.public);
                endpoints.expire(&[1], next);
            }
            pairs().for_each(|pair| self.tick(pair));
        }
        let gap = self
            .peers
            .values()
            .map(|peer| peer.longest_gap)
            .max()
            .unwrap();
        (
            gap,
            self.peers.values().map(|peer| peer.switches).max().unwrap(),
        )
    }

    /// Returns whether hole punching without guessing ports can connect two hosts.
    fn can_be_direct(&self, a: usize, b: usize) -> bool {
        // A host learns the port of its NAT from a public peer.
        let has_observer = self
            .sites
            .iter()
            .any(|site| site.kind == Kind::Public && !site.is_blocked);
        let is_predictable = |kind| kind == Kind::Home || kind == Kind::Cone && has_observer;
        let a = &self.sites[a];
        let b = &self.sites[b];
        let is_open = |site: &Site| matches!(site.kind, Kind::Public | Kind::Ipv6Only);
        !a.is_blocked
            && !b.is_blocked
            && a.public.is_ipv4() == b.public.is_ipv4()
            && a.mtu.min(b.mtu) >= MIN_MTU
            && (is_open(a) || is_open(b) || is_predictable(a.kind) && is_predictable(b.kind))
    }

    /// Checks that each pair has the best possible path, with a reason and an MTU that fit the
    /// network.
    fn check_paths(&self) -> Result<(), String> {
        for (a, b) in pairs() {
            let paths = &self.peers[&(a, b)].paths;
            let sites = [&self.sites[a], &self.sites[b]];
            let is_direct = paths
                .selected()
                .ok_or(format!("no path: {sites:?}"))?
                .endpoint()
                .is_some();
            let limit = sites[0].mtu.min(sites[1].mtu);
            let is_reason = |reason| paths.reason(false, false, self.now) == Some(reason);
            let problem = if is_direct != self.can_be_direct(a, b) {
                "wrong kind of path"
            } else if is_direct
                && (paths.mtu() > limit || self.loss == 0.0 && paths.mtu() + 20 <= limit)
            {
                "wrong MTU"
            } else if is_reason(NoDirectPath::MtuTooSmall) && limit >= MIN_MTU
                || is_reason(NoDirectPath::NoCommonFamily)
                    && sites[0].public.is_ipv4() == sites[1].public.is_ipv4()
            {
                "wrong reason"
            } else {
                continue;
            };
            return Err(format!("{problem}: {sites:?} {paths:?}"));
        }
        Ok(())
    }

    /// Injects one fault. Returns its name, and the longest acceptable gap in the traffic.
    fn inject_fault(&mut self) -> (&'static str, Duration) {
        let host = self.rng.random_range(0..HOSTS);
        let site = &mut self.sites[host];
        match self.rng.random_range(0..6) {
            0 => {
                site.forget();
                ("a NAT forgets", seconds(3))
            }
            1 => {
                if let IpAddr::V4(address) = &mut site.public {
                    *address = (address.to_bits() + 256).into();
                }
                site.forget();
                ("a new address", seconds(3))
            }
            2 => {
                site.is_blocked = !site.is_blocked || site.kind == Kind::NoUdp;
                ("UDP is blocked or allowed", seconds(3))
            }
            3 => {
                self.relays = [self.rng.random_range(1..=2)].into();
                ("a relay fails", seconds(3))
            }
            4 => {
                site.mtu = site.mtu.min(1300);
                ("the MTU shrinks", seconds(12))
            }
            _ => {
                for pair in pairs().filter(|(from, _)| *from == host) {
                    *self.peer(pair) = Peer::new(self.now, self.rng.random());
                }
                ("a restart", seconds(3))
            }
        }
    }
}

fn simulate(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, bug);
    let mut fault = ("the start", seconds(3));
    for _ in 0..3 {
        let (gap, switches) = cluster.run(seconds(40));
        if gap >= fault.1 || switches > 4 {
            return Err(format!(
                "gap of {gap:?} and {switches} switches after {}",
                fault.0
            ));
        }
        cluster
            .check_paths()
            .map_err(|problem| format!("after {}: {problem}", fault.0))?;
        let (gap, switches) = cluster.run(seconds(40));
        if gap >= seconds(3) || switches > 0 {
            return Err(format!(
                "gap of {gap:?} and {switches} switches without a fault, after {}",
                fault.0
            ));
        }
        fault = cluster.inject_fault();
    }
    Ok(())
}

#[test]
fn every_pair_gets_the_best_path_and_none_flaps() {
    let seeds = std::env::var("ORLOP_PATH_SEEDS").map_or(20, |count| count.parse().unwrap());
    let failed: Vec<String> = (0..seeds)
        .filter_map(|seed| Some(format!("seed {seed}: {}", simulate(seed, None).err()?)))
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn deliberate_bugs_are_found() {
    use Bug::*;
    for bug in [
        IgnoresAdvertisements,
        DoesNotPad,
        UsesOnlySelectedPath,
        RestartsSelectionOnLoss,
    ] {
        assert!(
            (0..100).any(|seed| simulate(seed, Some(bug)).is_err()),
            "{bug:?}"
        );
    }
}

#[test]
fn path_that_fails_again_and_again_is_held_back() {
    let mut cluster = Cluster::new(0, None);
    for (number, site) in (1..).zip(&mut cluster.sites) {
        (site.kind, site.public, site.mtu, site.is_blocked) =
            (Kind::Public, [203, 0, 113, number].into(), 1420, false);
    }
    let mut switches = Vec::new();
    for round in 0..20 {
        cluster.sites[0].is_blocked = round % 2 == 1;
        switches.push(cluster.run(seconds(10)).1);
    }
    assert!(
        switches[1] > 0 && switches[10..].iter().all(|count| *count == 0),
        "{switches:?}"
    );
}
