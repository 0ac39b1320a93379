//! Another host: its sessions and paths, and the sending of packets, probes and handshakes to it.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use gotatun::packet::{Packet, WgKind};
use overlay::peers::{self, HostId, MAX_ENDPOINTS, PublicKey};
use wireguard_core::packet::clamp_mss;
use wireguard_core::paths::{Action, Path, PathSelector};
use wireguard_core::probe::{Advertisement, Probe};

use super::Host;
use crate::sessions::{KeyPair, Sessions};
use crate::socket::Addresses;

/// Number of peers up to which all are probed. With more, only those with recent traffic are.
pub(super) const MAX_ALWAYS_ACTIVE: usize = 64;
/// Time without traffic after which a peer is no longer probed, in a large cluster.
const IDLE_TIME: Duration = Duration::from_secs(120);
/// Maximum number of packets that wait for a session.
const MAX_WAITING: usize = 32;
/// WireGuard pads packets to a multiple of this many bytes, but not beyond the MTU.
const PADDING: usize = 16;

/// Way on which a packet has arrived.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Udp(Addresses),
    Relay(u64),
}

/// State of another host.
pub(super) struct Peer {
    pub(super) name: String,
    pub(super) host: peers::Host,
    /// Endpoint of the last direct path.
    pub(super) last_endpoint: Option<SocketAddr>,
    /// `None` while it is idle.
    pub(super) active: Option<Active>,
}

/// State of a peer that is probed.
pub(super) struct Active {
    pub(super) sessions: Sessions,
    pub(super) paths: PathSelector,
    /// What the peer has last said about its endpoints.
    pub(super) told: Advertisement,
    /// Time of the last IP packet in either direction.
    pub(super) used_at: Duration,
    waiting: VecDeque<BytesMut>,
    /// Path and MTU at the last tick.
    reported: (Option<Path>, u16),
}

// === impl Origin ===

impl Origin {
    pub(super) fn path(self) -> Path {
        match self {
            Origin::Udp(addresses) => Path::Direct(addresses.remote),
            Origin::Relay(relay) => Path::Relay(relay),
        }
    }
}

// === impl Host ===

impl Host<'_> {
    fn send(&mut self, to: HostId, path: Path, packet: &[u8]) {
        match path {
            Path::Direct(remote) => self.to_socket.push(
                self.socket,
                Addresses {
                    remote,
                    local: None,
                },
                packet,
            ),
            Path::Relay(relay) => self.servers.send(relay, to, packet),
        }
    }

    /// Sends a packet back on the way on which another one has arrived.
    pub(super) fn reply(&mut self, to: HostId, origin: Origin, packet: &[u8]) {
        match origin {
            Origin::Udp(addresses) => self.to_socket.push(self.socket, addresses, packet),
            Origin::Relay(relay) => self.servers.send(relay, to, packet),
        }
    }

    /// Sends a message of the WireGuard protocol on several paths, and records the index of a handshake.
    pub(super) fn send_message(
        &mut self,
        to: HostId,
        keys: KeyPair,
        message: WgKind,
        paths: &[Path],
    ) -> Packet {
        let index = match &message {
            WgKind::HandshakeInit(initiation) => Some(initiation.sender_idx.get()),
            WgKind::HandshakeResp(response) => Some(response.sender_idx.get()),
            WgKind::CookieReply(_) | WgKind::Data(_) => None,
        };
        self.indexes.extend(index.map(|index| (index, (to, keys))));
        let packet = Packet::from(message);
        paths.iter().for_each(|path| self.send(to, *path, &packet));
        packet
    }
}

// === impl Peer ===

impl Peer {
    pub(super) fn new(name: String, last_endpoint: Option<SocketAddr>) -> Peer {
        Peer {
            name,
            host: peers::Host::default(),
            last_endpoint,
            active: None,
        }
    }

    /// Starts to probe the peer, unless it is active already.
    pub(super) fn activate(&mut self, host: &mut Host<'_>, now: Duration) {
        if self.active.is_none() {
            self.update(host, true, now);
        }
    }

    /// Applies the current keys and candidates. With `activates`, also to an idle peer.
    pub(super) fn update(&mut self, host: &mut Host<'_>, activates: bool, now: Duration) {
        if activates && self.active.is_none() {
            let (sessions, told, waiting, reported) = Default::default();
            let paths = PathSelector::new(now, rand::random::<u32>().into());
            self.active = Some(Active {
                sessions,
                paths,
                told,
                used_at: now,
                waiting,
                reported,
            });
        }
        let Some(active) = &mut self.active else {
            return;
        };
        let listed = &self.host.registration;
        active
            .sessions
            .set_keys(&host.keys, &listed.keys, &host.index_table);
        // A server behind 1:1 NAT does not know the address at which this host has reached it.
        let link = self
            .host
            .server
            .as_ref()
            .and_then(|server| host.servers.direct_link(server));
        let of_server = link
            .zip(listed.endpoints.first())
            .map(|(link, own)| SocketAddr::new(link.ip, own.port()));
        let told = active.told.endpoints.iter().take(MAX_ENDPOINTS);
        let endpoints = listed
            .endpoints
            .iter()
            .chain(told)
            .copied()
            .chain(self.last_endpoint)
            .chain(of_server);
        let direct = endpoints
            .filter(|endpoint| host.endpoints.is_candidate(*endpoint))
            .map(Path::Direct);
        let relays = host
            .servers
            .links()
            .filter(|(_, link)| link.packets.is_some());
        let candidates: BTreeSet<Path> = direct
            .chain(relays.map(|(key, _)| Path::Relay(key)))
            .collect();
        active.paths.set_candidates(&candidates, now);
        self.send_due(host, now);
    }

    pub(super) fn handle_network_change(&mut self, now: Duration) {
        if let Some(active) = &mut self.active {
            active.paths.handle_network_change(now);
        }
    }

    /// Sends what is due. Returns whether the path or its MTU has changed.
    pub(super) fn tick(&mut self, host: &mut Host<'_>, stays_active: bool, now: Duration) -> bool {
        self.active
            .take_if(|active| !stays_active && now - active.used_at > IDLE_TIME);
        self.send_due(host, now);
        let Some(active) = &mut self.active else {
            return false;
        };
        for (keys, message) in active.sessions.poll_timers(now) {
            host.send_message(self.host.id, keys, message, active.paths.send_paths());
        }
        let current = (active.paths.selected(), active.paths.mtu());
        self.last_endpoint = current.0.and_then(Path::endpoint).or(self.last_endpoint);
        let has_changed = std::mem::replace(&mut active.reported, current) != current;
        if has_changed {
            tracing::info!(peer = self.name, path = ?current.0, mtu = current.1, "the path has changed");
        }
        has_changed
    }

    /// Sends the probes and handshakes that the path selection asks for, and the packets that have waited.
    pub(super) fn send_due(&mut self, host: &mut Host<'_>, now: Duration) {
        let Some(active) = &mut self.active else {
            return;
        };
        let id = self.host.id;
        for action in active.paths.handle_tick(now) {
            match action {
                Action::Handshake => {
                    let paths = Vec::from_iter(active.paths.candidates());
                    for (keys, initiation) in active.sessions.initiate() {
                        host.send_message(id, keys, initiation, &paths);
                    }
                }
                Action::Ping {
                    path,
                    id: ping,
                    size,
                } => {
                    let sender = path
                        .endpoint()
                        .is_none()
                        .then(|| host.endpoints.advertisement());
                    let payload = Probe::Ping { id: ping, sender }.encode(size);
                    if let Some(packet) = active
                        .sessions
                        .encrypt(active.sessions.current(), payload[..].into())
                    {
                        // Alone: a probe that is too large for the network device would fail its whole batch.
                        host.to_socket.flush(host.socket);
                        host.send(id, path, &packet);
                        host.to_socket.flush(host.socket);
                    }
                }
            }
        }
        if active.paths.selected().is_some() {
            for packet in std::mem::take(&mut active.waiting) {
                active.send_packet(host, id, packet);
            }
        }
    }

    /// Encrypts and sends an IP packet.
    pub(super) fn send_packet(&mut self, host: &mut Host<'_>, packet: &[u8], now: Duration) {
        self.activate(host, now);
        let Some(active) = &mut self.active else {
            return;
        };
        active.used_at = now;
        let mut payload = BytesMut::with_capacity(packet.len() + PADDING);
        payload.extend_from_slice(packet);
        if !active.paths.is_connecting(now) {
            active.send_packet(host, self.host.id, payload);
        } else if active.waiting.len() < MAX_WAITING {
            active.waiting.push_back(payload);
        }
    }

    /// Returns whether this host must keep its keys before `newest` for this peer.
    pub(super) fn needs_earlier_key(&self, newest: PublicKey) -> bool {
        self.active.as_ref().is_some_and(|active| {
            let is_reachable = active.paths.selected().is_some();
            let has_newest = active
                .sessions
                .current()
                .is_some_and(|(own, _)| own == newest);
            !has_newest && (is_reachable || self.host.server.is_some())
        })
    }
}

// === impl Active ===

impl Active {
    fn send_packet(&mut self, host: &mut Host<'_>, to: HostId, mut payload: BytesMut) {
        let mtu = self.paths.mtu();
        let length = payload.len();
        clamp_mss(&mut payload, mtu);
        payload.resize(
            length.next_multiple_of(PADDING).min(mtu.into()).max(length),
            0,
        );
        let Some(packet) = self.sessions.encrypt(self.sessions.current(), payload) else {
            return;
        };
        let paths = self.paths.send_paths();
        paths.iter().for_each(|path| host.send(to, *path, &packet));
        // The MTU of the route has not been lowered yet.
        if length > mtu.into() && paths.iter().all(|path| path.endpoint().is_some()) {
            let relays = self
                .paths
                .candidates()
                .filter(|path| path.endpoint().is_none());
            relays.for_each(|path| host.send(to, path, &packet));
        }
    }
}
