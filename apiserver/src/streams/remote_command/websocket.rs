//! Remote commands over WebSocket channels.
//!
//! The channels are 0 for stdin, 1 for stdout, 2 for stderr, 3 for the final Status and 4 for
//! terminal sizes. In v5, a message on channel 255 closes the channel in its payload. Before v4,
//! channel 3 contains only the error message, and nothing after a success.

use std::time::{Duration, Instant};

use apiserver_core::plan_types::connect_plan::StdioFlags;
use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _, stream::SplitSink, stream::SplitStream};
use hyper::upgrade::Upgraded;
use proto::tunnel::frame::Frame;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::oneshot;
use tokio_tungstenite::tungstenite::{self, Message};

use super::{CommandOutput, failure_message, next_output, parse_resize};
use crate::streams::channel_protocol::ChannelEncoding;
use crate::streams::websocket::{self, Socket};
use crate::tunnel::{SessionReceiver, SessionSender, TunnelSession};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// Supported protocols, best first. A client that requests no protocol is served the oldest
/// version.
pub(in crate::streams) const PROTOCOLS: [&str; 6] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
    "",
];

/// How long the output waits for a client that does not respond to a ping.
const PONG_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time that a client is given to set up its streams after it has started to read.
const MIN_SETUP_DELAY: Duration = Duration::from_millis(10);
/// Maximum time that a client is given to set up its streams.
const MAX_SETUP_DELAY: Duration = Duration::from_millis(200);
/// How long a client has to read the last output and to close the connection, after the command has
/// ended.
const LINGER_TIMEOUT: Duration = Duration::from_secs(600);

/// Differences between the protocol versions.
#[derive(Clone, Copy)]
struct ChannelVersion {
    encoding: ChannelEncoding,
    /// Whether the protocol is v5. Its clients can close stdin, and some of them lose output that
    /// arrives too early.
    is_v5: bool,
    /// Whether channel 3 contains a Status.
    sends_status: bool,
}

/// Transfers data until the command ends or the client disconnects.
pub(in crate::streams) async fn run(
    protocol: &str,
    upgraded: Upgraded,
    session: TunnelSession,
    streams: StdioFlags,
) {
    let (mut sink, mut stream) = websocket::socket(upgraded).await.split();
    let (sender, receiver) = session.split();
    let version = ChannelVersion::from_protocol(protocol);
    let (pong_sender, pong) = oneshot::channel();

    // The output ends with the command. The input ends when the client disconnects.
    tokio::select! {
        result = copy_output(&mut sink, receiver, streams, version, pong) => {
            if let Err(error) = result {
                tracing::debug!(%error, "cannot write to the client; dropping the output");
            }
        }
        () = copy_input(&mut stream, sender, version, pong_sender) => return,
    }

    // Close only the sending side, which some clients wait for, and discard further input. If input
    // reached a fully closed socket, the kernel would reset the connection, and a slow client would
    // lose the rest of the output.
    let Ok(mut socket) = sink.reunite(stream) else {
        // This cannot happen, because both halves come from the same socket.
        return;
    };
    let linger = async {
        socket.get_mut().shutdown().await?;
        tokio::io::copy(socket.get_mut(), &mut tokio::io::sink()).await
    };
    match tokio::time::timeout(LINGER_TIMEOUT, linger).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::debug!(%error, "connection failed after the command ended"),
        Err(_) => tracing::debug!("client did not disconnect in time; closing the connection"),
    }
}

/// Transfers output from the agent to the client, until the command ends or the client disconnects.
async fn copy_output(
    sink: &mut SplitSink<Socket, Message>,
    mut receiver: SessionReceiver,
    streams: StdioFlags,
    version: ChannelVersion,
    pong: oneshot::Receiver<()>,
) -> Result<(), tungstenite::Error> {
    if version.is_v5 {
        wait_for_client(sink, pong).await?;
    }

    // An empty message tells the client that the streams are open, before there is any output.
    let first_channel = if streams.stdout {
        STDOUT
    } else if streams.stderr {
        STDERR
    } else {
        ERROR
    };
    let encoding = version.encoding;
    sink.send(encoding.encode(first_channel, b"")).await?;

    let status = loop {
        let message = match next_output(&mut receiver).await {
            CommandOutput::Stdout(bytes) => encoding.encode(STDOUT, &bytes),
            CommandOutput::Stderr(bytes) => encoding.encode(STDERR, &bytes),
            CommandOutput::Ended(status) => break status,
        };
        sink.send(message).await?;
    };

    if let Some(text) = version.final_status(status) {
        sink.send(encoding.encode(ERROR, text.as_bytes())).await?;
    }
    websocket::close(sink).await;
    Ok(())
}

/// Waits until the client has set up its streams.
///
/// client-go before 1.34 starts to read before its streams exist, and drops data that has no stream
/// yet (<https://github.com/kubernetes/kubernetes/pull/131203>). Many commands have already ended
/// when the handshake completes, so their whole output would be lost.
async fn wait_for_client(
    sink: &mut SplitSink<Socket, Message>,
    pong: oneshot::Receiver<()>,
) -> Result<(), tungstenite::Error> {
    let pinged_at = Instant::now();
    sink.send(Message::Ping(Bytes::new())).await?;
    if tokio::time::timeout(PONG_TIMEOUT, pong).await.is_err() {
        tracing::debug!("client did not answer the ping; sending the output anyway");
    }

    // Clients do not report when their streams exist, so estimate the time from the ping.
    let delay = pinged_at.elapsed().clamp(MIN_SETUP_DELAY, MAX_SETUP_DELAY);
    tokio::time::sleep(delay).await;
    Ok(())
}

/// Transfers input from the client to the agent, until the client closes the connection. Notifies
/// `pong_sender` when the client reads.
async fn copy_input(
    stream: &mut SplitStream<Socket>,
    sender: SessionSender,
    version: ChannelVersion,
    pong_sender: oneshot::Sender<()>,
) {
    let mut pong_sender = Some(pong_sender);
    while let Some(message) = websocket::next_message(stream).await {
        if message.is_close() {
            return;
        }
        if message.is_pong() {
            if let Some(pong_sender) = pong_sender.take() {
                // An error means that the output no longer waits for the pong.
                let _ = pong_sender.send(());
            }
            continue;
        }

        let Some((channel, data)) = version.encoding.decode(message) else {
            continue;
        };
        let Some(frame) = input_frame(channel, data, version.is_v5) else {
            continue;
        };
        // An error means that the command has ended, which the other direction reports.
        let _ = match frame {
            Frame::Stdin(bytes) => sender.send_all(bytes.into(), Frame::Stdin).await,
            other => sender.send(other).await,
        };
    }
}

/// Converts a client's message to a frame for the agent; `None` if the message is not relevant for
/// commands.
fn input_frame(channel: u8, data: Bytes, can_close_stdin: bool) -> Option<Frame> {
    match channel {
        STDIN if !data.is_empty() => Some(Frame::Stdin(data.into())),
        RESIZE => parse_resize(&data).map(Frame::Resize),
        CLOSE if can_close_stdin && data.first() == Some(&STDIN) => Some(Frame::CloseStdin(true)),
        _ => None,
    }
}

// === impl ChannelVersion ===

impl ChannelVersion {
    fn from_protocol(protocol: &str) -> ChannelVersion {
        let is_v5 = protocol.starts_with("v5.");
        let sends_status = protocol.starts_with('v');
        ChannelVersion {
            encoding: ChannelEncoding::from_protocol(protocol),
            is_v5,
            sends_status,
        }
    }

    /// Returns the last message of the error channel, or `None` if this version sends no message.
    fn final_status(self, status: String) -> Option<String> {
        if self.sends_status {
            Some(status)
        } else {
            failure_message(&status)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(channel: u8, data: &'static [u8], can_close_stdin: bool, expected: Option<Frame>) {
        assert_eq!(
            input_frame(channel, Bytes::from_static(data), can_close_stdin),
            expected
        );
    }

    #[test]
    fn client_messages_are_converted_to_frames() {
        check(0, b"ls\n", true, Some(Frame::Stdin(b"ls\n".to_vec())));
        check(255, b"\x00", true, Some(Frame::CloseStdin(true)));
        check(255, b"\x00", false, None);
        check(255, b"\x01", true, None);
        check(0, b"", true, None);
        check(1, b"out", true, None);
    }

    #[test]
    fn protocols_before_v4_end_with_an_error_message_or_nothing() {
        let success = super::super::exit_status(0);
        let failure = super::super::exit_status(3);
        assert_eq!(
            ChannelVersion::from_protocol("v4.base64.channel.k8s.io").final_status(success.clone()),
            Some(success.clone())
        );
        for protocol in ["channel.k8s.io", "base64.channel.k8s.io", ""] {
            assert_eq!(
                ChannelVersion::from_protocol(protocol).final_status(success.clone()),
                None
            );
            let message = ChannelVersion::from_protocol(protocol).final_status(failure.clone());
            assert_eq!(
                message.as_deref(),
                Some("command terminated with non-zero exit code: exit status 3")
            );
        }
    }
}
