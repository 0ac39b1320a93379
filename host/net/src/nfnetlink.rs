//! Netfilter netlink messages, and a socket that sends a batch and waits for the kernel's acknowledgement.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::sockopt::{RcvBufForce, ReceiveTimeout, SndBufForce};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto,
    setsockopt, socket,
};
use nix::sys::time::TimeVal;

const NLM_F_REQUEST: u16 = 1;
/// Request an acknowledgement also on success.
pub const NLM_F_ACK: u16 = 4;
/// Request all objects of a type.
pub const NLM_F_DUMP: u16 = 0x300;
/// Create the object if it does not exist.
pub const NLM_F_CREATE: u16 = 0x400;
/// Append to the list.
pub const NLM_F_APPEND: u16 = 0x800;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLA_F_NESTED: u16 = 0x8000;
const NLA_TYPE_MASK: u16 = 0x3fff;
const HEADER_BYTES: usize = 16;
/// The kernel normally responds within microseconds.
const RESPONSE_TIMEOUT_SECONDS: i64 = 10;

/// Failed netlink request.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// The socket failed.
    #[error("netlink socket failed")]
    Socket(#[from] Errno),
    /// The kernel rejected a message of the batch. Nothing of the batch was applied.
    #[error("the kernel rejected {description}")]
    Refused {
        /// Description of the rejected message.
        description: String,
        /// Error code of the kernel.
        #[source]
        errno: Errno,
    },
}

/// Attributes of a message, in order of insertion.
#[derive(Clone, Debug, Default)]
pub struct NlAttributes(Vec<u8>);

impl NlAttributes {
    /// Adds raw bytes.
    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let length = (4 + value.len()) as u16;
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// Adds a null-terminated string.
    pub fn text(self, kind: u16, value: &str) -> Self {
        let mut bytes = value.as_bytes().to_vec();
        bytes.push(0);
        self.bytes(kind, &bytes)
    }

    /// Adds a number in network byte order.
    pub fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    /// Adds nested attributes.
    pub fn nested(self, kind: u16, inner: NlAttributes) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no attributes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns the value of a text attribute, without the terminating null.
pub fn text(bytes: &[u8], kind: u16) -> Option<String> {
    let value = attribute(bytes, kind)?;
    Some(String::from_utf8_lossy(value.strip_suffix(&[0]).unwrap_or(value)).into_owned())
}

/// Returns the value of a number attribute in network byte order.
pub fn number(bytes: &[u8], kind: u16) -> Option<u32> {
    Some(u32::from_be_bytes(attribute(bytes, kind)?.try_into().ok()?))
}

/// Parses attributes into type and value.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(bytes.get(0..2)?.try_into().ok()?));
        let kind = u16::from_ne_bytes(bytes.get(2..4)?.try_into().ok()?) & NLA_TYPE_MASK;
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

/// Returns the value of the first attribute of a type.
pub fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes)
        .find(|(found, _)| *found == kind)
        .map(|(_, value)| value)
}

/// Messages to send together.
#[derive(Debug, Default)]
pub struct NlBatch {
    bytes: Vec<u8>,
    /// Offset of the last message.
    last: usize,
    descriptions: Vec<String>,
}

impl NlBatch {
    /// Adds a message. `kind` is subsystem and message type; `family` and `resource` are fields of the netfilter
    /// header; `description` is for errors.
    pub fn message(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        attributes: &NlAttributes,
        description: String,
    ) {
        let length = (HEADER_BYTES + 4 + attributes.len()) as u32;
        let sequence = self.descriptions.len() as u32;
        self.last = self.bytes.len();
        self.bytes.extend_from_slice(&length.to_ne_bytes());
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
        self.bytes
            .extend_from_slice(&(flags | NLM_F_REQUEST).to_ne_bytes());
        self.bytes.extend_from_slice(&sequence.to_ne_bytes());
        self.bytes.extend_from_slice(&0u32.to_ne_bytes());
        self.bytes.extend_from_slice(&[family, 0]);
        self.bytes.extend_from_slice(&resource.to_be_bytes());
        self.bytes.extend_from_slice(&attributes.0);
        self.descriptions.push(description);
    }

    /// Requests an acknowledgement of the last message.
    pub fn acknowledge_last(&mut self) {
        const FLAGS_OFFSET: usize = 6;
        if let Some(flags) = self
            .bytes
            .get_mut(self.last + FLAGS_OFFSET..self.last + FLAGS_OFFSET + 2)
        {
            let [low, high] = NLM_F_ACK.to_ne_bytes();
            flags[0] |= low;
            flags[1] |= high;
        }
    }

    /// Returns the number of messages.
    pub fn count(&self) -> usize {
        self.descriptions.len()
    }
}

/// Netfilter netlink socket, in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Socket {
    socket: OwnedFd,
}

impl Socket {
    /// Opens a socket in the network namespace of the calling thread.
    pub fn open() -> Result<Socket, NetlinkError> {
        let protocol = SockProtocol::NetlinkNetFilter;
        let socket = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            protocol,
        )?;
        setsockopt(
            &socket,
            ReceiveTimeout,
            &TimeVal::new(RESPONSE_TIMEOUT_SECONDS, 0),
        )?;
        Ok(Socket { socket })
    }

    /// Sends a batch and waits for the acknowledgement of message `last`, the only one that requests it.
    pub fn send(&self, batch: &NlBatch, last: usize) -> Result<(), NetlinkError> {
        self.write(batch)?;
        let mut rejection = None;
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            for message in messages(buffer.get(..length).unwrap_or_default()) {
                let Some(code) = message.error else { continue };
                if code != 0 && rejection.is_none() {
                    let description = batch
                        .descriptions
                        .get(message.sequence as usize)
                        .cloned()
                        .unwrap_or_default();
                    rejection = Some(NetlinkError::Refused {
                        description,
                        errno: Errno::from_raw(-code),
                    });
                }
                if message.sequence as usize == last || (code != 0 && message.sequence == 0) {
                    return rejection.map_or(Ok(()), Err);
                }
            }
        }
    }

    /// Sends a dump request and calls `each` with the payload of each response, without the netfilter header.
    pub fn dump(&self, request: &NlBatch, mut each: impl FnMut(&[u8])) -> Result<(), NetlinkError> {
        self.write(request)?;
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            for message in messages(buffer.get(..length).unwrap_or_default()) {
                match (message.kind, message.error) {
                    (NLMSG_DONE, _) => return Ok(()),
                    (_, Some(code)) => {
                        let description = request.descriptions.first().cloned().unwrap_or_default();
                        return Err(NetlinkError::Refused {
                            description,
                            errno: Errno::from_raw(-code),
                        });
                    }
                    _ => each(message.payload.get(4..).unwrap_or_default()),
                }
            }
        }
    }

    fn write(&self, batch: &NlBatch) -> Result<(), NetlinkError> {
        // The kernel needs a batch in one piece, and sends an error for each rejected message.
        let buffer_bytes = batch.bytes.len() * 2 + (1 << 20);
        setsockopt(&self.socket, SndBufForce, &buffer_bytes)?;
        setsockopt(&self.socket, RcvBufForce, &buffer_bytes)?;
        let kernel = NetlinkAddr::new(0, 0);
        sendto(
            self.socket.as_fd().as_raw_fd(),
            &batch.bytes,
            &kernel,
            MsgFlags::empty(),
        )?;
        Ok(())
    }
}

struct NlMessage<'a> {
    kind: u16,
    sequence: u32,
    /// Error code of an `NLMSG_ERROR` message; 0 is an acknowledgement.
    error: Option<i32>,
    payload: &'a [u8],
}

fn messages(mut bytes: &[u8]) -> impl Iterator<Item = NlMessage<'_>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(bytes.get(0..4)?.try_into().ok()?) as usize;
        let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
        let sequence = u32::from_ne_bytes(bytes.get(8..12)?.try_into().ok()?);
        let payload = bytes.get(HEADER_BYTES..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        let code = || Some(i32::from_ne_bytes(payload.get(0..4)?.try_into().ok()?));
        let error = if kind == NLMSG_ERROR { code() } else { None };
        Some(NlMessage {
            kind,
            sequence,
            error,
            payload,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip() {
        let inner = NlAttributes::default().text(1, "abc").number(2, 7);
        let outer = NlAttributes::default()
            .bytes(5, &[1, 2, 3])
            .nested(6, inner);
        let parsed: Vec<(u16, usize)> = attributes(&outer.0)
            .map(|(kind, value)| (kind, value.len()))
            .collect();
        assert_eq!(parsed, [(5, 3), (6, 16)]);
        let nested = attribute(&outer.0, 6).unwrap();
        assert_eq!(attribute(nested, 1), Some(&b"abc\0"[..]));
        assert_eq!(attribute(nested, 2), Some(&[0, 0, 0, 7][..]));
    }

    #[test]
    fn truncated_messages_are_ignored() {
        assert_eq!(attributes(&[9, 0, 1, 0, 1]).count(), 0);
        assert_eq!(attributes(&[0, 0, 0, 0, 0, 0, 0, 0]).count(), 0);
        assert_eq!(
            messages(&[200, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]).count(),
            0
        );
    }
}
