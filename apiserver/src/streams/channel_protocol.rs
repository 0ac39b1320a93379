//! Kubernetes' channel protocols for WebSockets. Each message contains data of one channel.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{BufMut as _, Bytes, BytesMut};
use tokio_tungstenite::tungstenite::Message;

/// Encoding of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChannelEncoding {
    /// One byte with the channel number, then the data.
    Binary,
    /// One digit with the channel number, then the data in base64. For clients that only support
    /// text.
    Base64,
}

// === impl ChannelEncoding ===

impl ChannelEncoding {
    /// Returns the encoding of a protocol.
    pub(super) fn from_protocol(protocol: &str) -> ChannelEncoding {
        if protocol.contains("base64") {
            ChannelEncoding::Base64
        } else {
            ChannelEncoding::Binary
        }
    }

    /// Splits a client's message into its channel and data. Returns `None` for control messages,
    /// and for empty or malformed messages.
    ///
    /// Whether the message is text or binary does not matter. Kubernetes ignores it too, and some
    /// clients send typed input as text.
    pub(super) fn decode(self, message: Message) -> Option<(u8, Bytes)> {
        let payload: Bytes = match message {
            Message::Binary(bytes) => bytes,
            Message::Text(text) => text.into(),
            _ => return None,
        };
        let first_byte = *payload.first()?;
        let data = payload.slice(1..);

        match self {
            ChannelEncoding::Binary => Some((first_byte, data)),
            ChannelEncoding::Base64 => {
                let channel = first_byte.checked_sub(b'0')?;
                // The error is not logged, because it quotes the user's input.
                let Ok(data) = STANDARD.decode(data) else {
                    tracing::debug!(channel, "dropping a message that is not valid base64");
                    return None;
                };
                Some((channel, data.into()))
            }
        }
    }

    /// Encodes a message to the client.
    pub(super) fn encode(self, channel: u8, data: &[u8]) -> Message {
        match self {
            ChannelEncoding::Binary => {
                let mut bytes = BytesMut::with_capacity(data.len() + 1);
                bytes.put_u8(channel);
                bytes.extend_from_slice(data);
                Message::Binary(bytes.freeze())
            }
            ChannelEncoding::Base64 => {
                let mut text = String::from(char::from(b'0'.saturating_add(channel)));
                STANDARD.encode_string(data, &mut text);
                Message::Text(text.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(encoding: ChannelEncoding, message: Message, expected: Option<(u8, &'static [u8])>) {
        let expected = expected.map(|(channel, data)| (channel, Bytes::from_static(data)));
        assert_eq!(encoding.decode(message), expected);
    }

    #[test]
    fn text_and_binary_messages_are_decoded_alike() {
        check(
            ChannelEncoding::Binary,
            Message::Binary(Bytes::from_static(b"\x00ls")),
            Some((0, b"ls")),
        );
        check(
            ChannelEncoding::Binary,
            Message::Text("\u{1}ls".into()),
            Some((1, b"ls")),
        );
        check(ChannelEncoding::Binary, Message::Binary(Bytes::new()), None);
        check(
            ChannelEncoding::Binary,
            Message::Ping(Bytes::from_static(b"\x00ls")),
            None,
        );
        check(
            ChannelEncoding::Base64,
            Message::Text("0bHM=".into()),
            Some((0, b"ls")),
        );
        check(ChannelEncoding::Base64, Message::Text("0?".into()), None);
        check(
            ChannelEncoding::Base64,
            Message::Text("\u{1}bHM=".into()),
            None,
        );
    }

    #[test]
    fn encoded_messages_can_be_decoded() {
        for protocol in ["v4.channel.k8s.io", "v4.base64.channel.k8s.io"] {
            let encoding = ChannelEncoding::from_protocol(protocol);
            check(
                encoding,
                encoding.encode(2, b"\x00\xffout"),
                Some((2, b"\x00\xffout")),
            );
        }
    }
}
