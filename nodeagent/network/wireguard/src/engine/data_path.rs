//! Packets from the network device, and datagrams from the socket and the relays.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::BytesMut;
use gotatun::noise::TunnResult;
use gotatun::noise::errors::WireGuardError;
use gotatun::noise::handshake::parse_handshake_anon;
use gotatun::packet::{Packet, WgKind, WgPacketType};
use overlay::peers::{HostId, PublicKey};
use wireguard_core::packet::{addresses, clamp_mss};
use wireguard_core::paths::Path;
use wireguard_core::probe::Probe;

use super::peer::Origin;
use super::{Engine, MAX_READS};
use crate::sessions::KeyPair;
use crate::{Error, device, socket};

// === impl Engine ===

impl Engine<'_> {
    /// Encrypts and sends packets of the device. Returns whether it has no more.
    pub(super) fn read_device(&mut self, reader: &mut device::Reader) -> Result<bool, Error> {
        for _ in 0..MAX_READS {
            let packets = match reader.read(self.device) {
                Ok(packets) => packets,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                Err(error) if error.raw_os_error().is_some() => {
                    return Err(Error::Io("read packets", error));
                }
                // A pod can send a packet that cannot be split.
                Err(error) => {
                    tracing::debug!(%error, "cannot split a packet; dropping it");
                    continue;
                }
            };
            for packet in packets {
                let owner =
                    addresses(packet).and_then(|header| self.allowed_ips.owner(header.destination));
                if let Some(peer) = owner.and_then(|owner| self.peers.get_mut(&owner)) {
                    peer.send_packet(&mut self.host, packet, self.now);
                }
            }
        }
        Ok(false)
    }

    /// Handles datagrams of the socket. Returns whether it has no more.
    pub(super) fn read_socket(&mut self, reader: &mut socket::Reader) -> bool {
        for _ in 0..MAX_READS {
            let Ok(datagrams) = reader.read(self.host.socket) else {
                return true;
            };
            for (from, datagram) in datagrams {
                // A pod has sent it, or it has come through the tunnel itself.
                if self.host.endpoints.is_outside(from.remote.ip()) {
                    self.receive(Origin::Udp(from), from.remote, 0, datagram.into());
                }
            }
        }
        false
    }

    pub(super) fn receive_relayed(&mut self, relay: u64, from: HostId, packet: BytesMut) {
        // The rate limit of handshakes needs an address.
        let source = SocketAddr::new(Ipv4Addr::from_bits(from).into(), 0);
        self.receive(Origin::Relay(relay), source, from, packet);
    }

    /// Handles a message that is not authenticated yet. `relayed_from` is only used for a cookie
    /// reply.
    fn receive(
        &mut self,
        origin: Origin,
        source: SocketAddr,
        relayed_from: HostId,
        message: BytesMut,
    ) {
        let kind = WgPacketType(message.first().copied().unwrap_or_default());
        if kind != WgPacketType::HandshakeInit && kind != WgPacketType::HandshakeResp {
            if let Ok(message) = Packet::from_bytes(message).try_into_wg() {
                self.receive_verified(origin, message, None);
            }
            return;
        }
        if matches!(origin, Origin::Udp(_)) && self.handshake_budget == 0 {
            return;
        }
        // The MAC of a handshake shows which key of this host it is for.
        for index in 0..self.host.keys.len() {
            match self.host.keys[index]
                .rate_limiter
                .verify_packet(source, Packet::from_bytes(message.clone()))
            {
                Ok(message) => {
                    self.handshake_budget = self.handshake_budget.saturating_sub(1);
                    return self.receive_verified(origin, message, Some(index));
                }
                Err(TunnResult::WriteToNetwork(cookie)) => {
                    return self.host.reply(relayed_from, origin, &Packet::from(cookie));
                }
                Err(_) => {}
            }
        }
    }

    /// Returns the peer and the keys that a message is for. `own_key` is the index of the key that
    /// a handshake is for.
    fn session_of(&self, message: &WgKind, own_key: Option<usize>) -> Option<(HostId, KeyPair)> {
        let index = match message {
            WgKind::Data(data) => data.header.receiver_idx.get(),
            WgKind::HandshakeResp(response) => response.receiver_idx.get(),
            WgKind::CookieReply(cookie) => cookie.receiver_idx.get(),
            WgKind::HandshakeInit(initiation) => {
                let own = self.host.keys.get(own_key?)?;
                let sender =
                    parse_handshake_anon(&own.key.secret(), &own.public.0.into(), initiation)
                        .ok()?;
                let key = PublicKey(sender.peer_static_public);
                let (id, _) = self
                    .peers
                    .iter()
                    .find(|(_, peer)| peer.host.registration.keys.contains(&key))?;
                return Some((*id, (own.public, key)));
            }
        };
        self.host.indexes.get(&index).copied()
    }

    fn receive_verified(&mut self, origin: Origin, message: WgKind, own_key: Option<usize>) {
        let Some((id, keys)) = self.session_of(&message, own_key) else {
            return;
        };
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let now = self.now;
        let is_initiation = matches!(message, WgKind::HandshakeInit(_));
        if is_initiation {
            peer.activate(&mut self.host, now);
        }
        let Some(active) = &mut peer.active else {
            return;
        };
        let Some(tunn) = active.sessions.get(keys) else {
            return;
        };
        match tunn.handle_incoming_packet(message) {
            TunnResult::WriteToTunnel(payload) => {
                if active.sessions.confirm(keys) {
                    active.paths.handle_session(now);
                    peer.send_due(&mut self.host, now);
                }
                self.receive_payload(id, keys, origin, payload);
            }
            // The response to an initiation, or the keep-alive that confirms a response.
            TunnResult::WriteToNetwork(answer) => {
                let others = active
                    .paths
                    .send_paths()
                    .iter()
                    .filter(|path| **path != origin.path());
                let answer =
                    self.host
                        .send_message(id, keys, answer, &Vec::from_iter(others.copied()));
                self.host.reply(id, origin, &answer);
                active.paths.handle_ping(origin.path(), now);
                active.paths.handle_session(now);
                if !is_initiation {
                    active.sessions.confirm(keys);
                    peer.send_due(&mut self.host, now);
                }
            }
            // The clock of the peer may have been set back. A handshake that this host initiates
            // still works.
            TunnResult::Err(WireGuardError::WrongTai64nTimestamp)
                if active.paths.selected().is_none() =>
            {
                active.paths.handle_ping(origin.path(), now);
            }
            TunnResult::Done | TunnResult::Err(_) => {}
        }
    }

    /// Handles what a peer has sent in its session: an IP packet, a probe or a keep-alive.
    fn receive_payload(&mut self, id: HostId, keys: KeyPair, origin: Origin, mut payload: Packet) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let now = self.now;
        let Some(active) = &mut peer.active else {
            return;
        };
        if let Some(header) = addresses(&payload) {
            let is_for_this_host =
                self.own_id.is_some() && self.allowed_ips.owner(header.destination) == self.own_id;
            if is_for_this_host && self.allowed_ips.owner(header.source) == Some(id) {
                active.used_at = now;
                let packet = &mut payload.buf_mut()[..header.length];
                clamp_mss(packet, active.paths.mtu());
                self.to_device.push(self.device, packet);
            }
            return;
        }
        match Probe::decode(&payload) {
            Some(Probe::Ping { id: ping, sender }) => {
                let pong = Probe::Pong {
                    id: ping,
                    observed: origin.path().endpoint(),
                }
                .encode(0);
                if let Some(packet) = active.sessions.encrypt(Some(keys), pong[..].into()) {
                    self.host.reply(id, origin, &packet);
                }
                active.paths.handle_ping(origin.path(), now);
                if let Some(told) = sender.filter(|told| *told != active.told) {
                    active.told = told;
                    peer.update(&mut self.host, false, now);
                }
            }
            Some(Probe::Pong { id: ping, observed }) => {
                if let (Some(Path::Direct(endpoint)), Some(seen)) =
                    (active.paths.handle_pong(ping, now), observed)
                {
                    self.host.endpoints.observe_at_peer(id, endpoint, seen, now);
                }
                peer.send_due(&mut self.host, now);
            }
            None => {}
        }
    }
}
