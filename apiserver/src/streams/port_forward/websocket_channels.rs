//! Port forwarding over WebSocket channels. Each port has one connection, with one channel for data
//! and the next one for errors. The first two bytes of each channel are the port, in little-endian
//! order.

use futures::{SinkExt as _, StreamExt as _, stream::SplitStream};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;

use super::{ForwardInput, ForwardOutput, PodConnector, QUEUE_LIMIT, Shutdown};
use crate::streams::channel_protocol::ChannelEncoding;
use crate::streams::websocket::{self, Socket};

/// Supported protocols, best first. The empty name accepts clients that request no protocol.
pub(super) const PROTOCOLS: [&str; 3] = ["v4.channel.k8s.io", "v4.base64.channel.k8s.io", ""];
/// Maximum number of ports. Each port takes two of the 256 channels.
pub(super) const MAX_PORTS: usize = 128;
/// Maximum number of messages that wait to be written.
const MESSAGE_QUEUE_LIMIT: usize = 16;

/// The two channels of one port, for output to the client.
struct PortChannels {
    /// Number of the data channel. The error channel has the next number.
    data_channel: u8,
    encoding: ChannelEncoding,
    messages: mpsc::Sender<Message>,
}

/// Forwards one connection to each port, until all have ended or the client disconnects.
pub(super) async fn run(
    socket: Socket,
    encoding: ChannelEncoding,
    connector: PodConnector,
    ports: Vec<u16>,
) {
    let (mut sink, stream) = socket.split();
    let (messages, mut queue) = mpsc::channel(MESSAGE_QUEUE_LIMIT);

    let mut senders = Vec::new();
    let mut connections = Vec::new();
    let data_channels = (0..=u8::MAX).step_by(2);
    for (data_channel, port) in data_channels.zip(ports) {
        let (sender, input) = mpsc::channel(QUEUE_LIMIT);
        senders.push(sender);
        let connector = &connector;
        let output = PortChannels {
            data_channel,
            encoding,
            messages: messages.clone(),
        };
        connections.push(async move {
            output.send_port(port).await;
            connector.forward(port, input, &output).await;
        });
    }
    // Only the connections keep senders, so the queue closes after the last connection.
    drop(messages);

    let forward = futures::future::join_all(connections);
    let write = async {
        while let Some(message) = queue.recv().await {
            if let Err(error) = sink.send(message).await {
                tracing::debug!(%error, "cannot write to the client; ending port forwarding");
                return;
            }
        }
        websocket::close(sink).await;
    };
    tokio::select! {
        // All connections have ended, and everything is written.
        _ = async { tokio::join!(forward, write) } => {}
        () = read(stream, encoding, senders) => {}
    }
}

/// Passes messages of the client to the connections, until the client closes the WebSocket.
async fn read(
    mut stream: SplitStream<Socket>,
    encoding: ChannelEncoding,
    senders: Vec<mpsc::Sender<ForwardInput>>,
) {
    while let Some(message) = websocket::next_message(&mut stream).await {
        if message.is_close() {
            return;
        }
        if let Some((channel, bytes)) = encoding.decode(message)
            && let Some(index) = port_index(channel)
            && !bytes.is_empty()
            && let Some(sender) = senders.get(index)
        {
            // An error means that the connection has ended. Its channels have already reported
            // that.
            let _ = sender.send(ForwardInput::Bytes(bytes)).await;
        }
    }
}

/// Returns the index of the port whose data channel this is; `None` for an error channel.
fn port_index(channel: u8) -> Option<usize> {
    if channel.is_multiple_of(2) {
        Some(usize::from(channel / 2))
    } else {
        None
    }
}

// === impl PortChannels ===

impl PortChannels {
    /// Sends the port number, with which both channels must begin.
    async fn send_port(&self, port: u16) {
        for channel in [self.data_channel, self.data_channel + 1] {
            // An error means that the client has disconnected.
            let _ = self
                .messages
                .send(self.encoding.encode(channel, &port.to_le_bytes()))
                .await;
        }
    }
}

impl ForwardOutput for PortChannels {
    async fn send_data(&self, bytes: &[u8]) -> bool {
        self.messages
            .send(self.encoding.encode(self.data_channel, bytes))
            .await
            .is_ok()
    }

    /// The protocol has no message for the end of a channel, in either direction. The WebSocket
    /// closes after the last connection.
    async fn end(&self) -> Shutdown {
        Shutdown::Full
    }

    async fn fail(&self, message: &str) {
        // An error means that the client has disconnected.
        let _ = self
            .messages
            .send(
                self.encoding
                    .encode(self.data_channel + 1, message.as_bytes()),
            )
            .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_channels_are_even() {
        assert_eq!(
            [0, 1, 2, 4, 5].map(port_index),
            [Some(0), None, Some(1), Some(2), None]
        );
    }
}
