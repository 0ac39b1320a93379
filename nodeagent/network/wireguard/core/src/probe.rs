//! Probes between two hosts. They are payloads of the WireGuard session, so they are authenticated
//! and cannot be replayed.
//!
//! A probe is JSON. Its first byte, `{`, cannot begin an IP packet.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// Message that tests a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Probe {
    /// Request, which is answered on the path on which it has arrived.
    Ping {
        /// Number that the answer repeats.
        id: u64,
        /// Endpoints of the sender. Only pings through a relay have them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        sender: Option<Advertisement>,
    },
    /// Answer.
    Pong {
        /// Number of the request.
        id: u64,
        /// Source address of the request, unless it was relayed.
        observed: Option<SocketAddr>,
    },
}

/// What a host tells a peer, so that the peer can find a direct path to it. Unlike the peer list,
/// it needs no quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Advertisement {
    /// Addresses at which the host may be reachable.
    pub endpoints: Vec<SocketAddr>,
    /// Whether its NAT selects another port for each destination.
    pub has_symmetric_nat: bool,
}

// === impl Probe ===

impl Probe {
    /// Returns the payload, padded to at least `size` bytes.
    pub fn encode(&self, size: u16) -> Vec<u8> {
        // A probe has no maps, so it can always be encoded.
        let mut payload = serde_json::to_vec(self).unwrap_or_default();
        payload.resize(payload.len().max(size.into()), b' ');
        payload
    }

    /// Returns the probe in a payload. `None` for an IP packet, and for a message of a later
    /// version.
    pub fn decode(payload: &[u8]) -> Option<Probe> {
        if payload.first() == Some(&b'{') {
            // Error ignored: later versions may send messages that this one does not know.
            serde_json::from_slice(payload).ok()
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_probe_has_the_requested_size() {
        let ping = Probe::Ping {
            id: u64::MAX,
            sender: None,
        };
        let payload = ping.encode(1280);
        assert_eq!((payload.len(), Probe::decode(&payload)), (1280, Some(ping)));
        assert_eq!(crate::packet::addresses(&payload), None);
    }
}
