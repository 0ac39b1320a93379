//! Protocol between the WireGuard process of a node and the relay in a server.
//!
//! It runs over TLS on the port of the API server, with the node's client certificate. Each frame has a length of four
//! bytes (big-endian) and a type of one byte, which is followed by a message in JSON, or by the id of a host and a
//! WireGuard packet for or from it. Frames and messages of unknown types are ignored.

use std::net::SocketAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::peers::{HostId, PeerListUpdate, Registration};
use crate::status::HostReport;

/// Name of the protocol in TLS (ALPN). An incompatible change needs another one.
pub const ALPN: &[u8] = b"orlop-relay/1";

/// Maximum size of a frame to a server, in bytes.
pub const MAX_FRAME_TO_SERVER: usize = 1 << 20;
/// Maximum size of a frame to a host, in bytes. The first one has the whole peer list.
pub const MAX_FRAME_TO_HOST: usize = 32 << 20;
/// Maximum size of a relayed packet, in bytes.
pub const MAX_PACKET: usize = 2048;

/// Interval at which a host sends [`ToServer::KeepAlive`].
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

const MESSAGE: u8 = 0;
const PACKET: u8 = 1;

/// Content of a frame.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame<'a, M> {
    /// Message for the other side.
    Message(M),
    /// WireGuard packet, with its destination if it goes to the server, and otherwise with its sender.
    Packet(HostId, &'a [u8]),
}

/// Message of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ToServer {
    /// First message, after [`ToHost::Welcome`]. The connection replaces an earlier one of this node.
    Hello {
        /// Version of Orlop.
        version: String,
        /// Protocol version of the host.
        #[serde(default)]
        protocol: u32,
        /// Whether the connection may carry packets. One that runs through the overlay network must not.
        relays: bool,
    },
    /// Keys and endpoints of the host, at the start and after each change.
    Register(Registration),
    /// Observations of the host.
    Report(HostReport),
    /// Request for a [`ToHost::KeepAlive`].
    KeepAlive,
}

/// Message of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ToHost {
    /// First message.
    Welcome {
        /// Version of Orlop.
        version: String,
        /// Member id of the server.
        member: u64,
        /// Address of the host, as the server sees it.
        observed: SocketAddr,
    },
    /// Change of the peer list. On each connection, the list is empty at first.
    Peers(PeerListUpdate),
    /// Reason why a registration was not stored, or why the host is refused.
    Rejected(String),
    /// Last message to a host whose Node was deleted.
    Revoked,
    /// Answer to [`ToServer::KeepAlive`].
    KeepAlive,
}

/// Returns the frame of a message, without its length.
pub fn encode_message(message: &impl Serialize) -> Vec<u8> {
    let mut frame = vec![MESSAGE];
    // Messages have no maps with other keys than strings, and writing to a `Vec` cannot fail.
    let _ = serde_json::to_writer(&mut frame, message);
    frame
}

/// Returns the frame of a packet, without its length.
pub fn encode_packet(host: HostId, packet: &[u8]) -> Vec<u8> {
    [&[PACKET][..], &host.to_be_bytes(), packet].concat()
}

/// Decodes a frame without its length. Returns `None` for one that is to be ignored.
pub fn decode<M: DeserializeOwned>(frame: &[u8]) -> Option<Frame<'_, M>> {
    match frame.split_first()? {
        // Error ignored: later versions may send messages that this one does not know.
        (&MESSAGE, json) => serde_json::from_slice(json).ok().map(Frame::Message),
        (&PACKET, rest) => {
            let (host, packet) = rest.split_first_chunk()?;
            (packet.len() <= MAX_PACKET)
                .then(|| Frame::Packet(HostId::from_be_bytes(*host), packet))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_malformed_frames_are_ignored() {
        let hello = ToServer::Hello {
            version: "9".to_owned(),
            protocol: 0,
            relays: true,
        };
        let later_hello = b"\0{\"hello\": {\"version\": \"9\", \"relays\": true, \"later\": 1}}";
        assert_eq!(decode(later_hello), Some(Frame::Message(hello)));
        assert_eq!(
            decode(&encode_message(&ToServer::KeepAlive)),
            Some(Frame::Message(ToServer::KeepAlive))
        );
        assert_eq!(
            decode::<ToServer>(&encode_packet(7, b"data")),
            Some(Frame::Packet(7, &b"data"[..]))
        );
        let too_large = encode_packet(7, &[0; MAX_PACKET + 1]);
        for frame in [
            &b""[..],
            b"\0{\"later\": {}}",
            b"\x01\0\0",
            b"\x02",
            &too_large,
        ] {
            assert_eq!(decode::<ToServer>(frame), None);
        }
    }
}
