//! Remote commands over SPDY/3.1, which clients before Kubernetes 1.31 use.
//!
//! The client opens separate streams for errors, stdin, stdout, stderr and terminal sizes. The header `streamtype`
//! contains the purpose.

use std::{collections::HashMap, time::Duration};

use apiserver_core::plan_types::connect_plan::StdioFlags;
use bytes::{Bytes, BytesMut};
use hyper::upgrade::Upgraded;
use proto::tunnel::frame;
use tokio::sync::{mpsc, oneshot};

use super::{CommandOutput, next_output, parse_resize};
use crate::streams::spdy::{self, SpdyError, SpdyFrame, SpdyReader, SpdyWriter, frames};
use crate::tunnel::{SessionReceiver, SessionSender, TunnelSession};

/// Supported protocol.
pub(in crate::streams) const PROTOCOL: &str = "v4.channel.k8s.io";
/// How long a client has to open its streams.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of frames that wait to be written.
const FRAME_QUEUE_LIMIT: usize = 16;
/// Maximum length of a terminal size message.
const MAX_RESIZE_BYTES: usize = 256;

/// Purpose of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum StreamType {
    Error,
    Stdin,
    Stdout,
    Stderr,
    Resize,
}

/// Transfers data until the command ends or the client disconnects.
pub(in crate::streams) async fn run(
    upgraded: Upgraded,
    session: TunnelSession,
    streams: StdioFlags,
) {
    let (read, write) = spdy::split(upgraded);
    let (sender, receiver) = session.split();
    let (frames, queue) = mpsc::channel(FRAME_QUEUE_LIMIT);
    let (opened, ready) = oneshot::channel();
    let input = CommandInput {
        reader: SpdyReader::new(read),
        kinds: HashMap::new(),
        expected: expected_streams(streams),
        opened: Some(opened),
        frames: frames.clone(),
        sender,
        size: BytesMut::new(),
    };
    let output = async {
        tokio::join!(
            output(ready, receiver, frames),
            spdy::write_all(write, queue)
        );
    };
    // The output ends with the command. The input ends when the client disconnects.
    tokio::select! {
        () = output => {}
        ended = input.run() => if let Err(error) = ended {
            tracing::debug!(error = &error as &dyn std::error::Error, "closed SPDY connection after an error");
        },
    }
}

/// Returns the streams that the client must open.
fn expected_streams(streams: StdioFlags) -> Vec<StreamType> {
    let types = [
        (true, StreamType::Error),
        (streams.stdin, StreamType::Stdin),
        (streams.stdout, StreamType::Stdout),
        (streams.stderr && !streams.tty, StreamType::Stderr),
        (streams.tty, StreamType::Resize),
    ];
    types
        .into_iter()
        .filter(|(is_expected, _)| *is_expected)
        .map(|(_, kind)| kind)
        .collect()
}

/// Transfers input from the client to the agent.
struct CommandInput<R> {
    reader: SpdyReader<R>,
    kinds: HashMap<u32, StreamType>,
    expected: Vec<StreamType>,
    /// Receives the stream ids by type, once all expected streams are open.
    opened: Option<oneshot::Sender<HashMap<StreamType, u32>>>,
    frames: mpsc::Sender<Bytes>,
    sender: SessionSender,
    size: BytesMut,
}

// === impl CommandInput ===

impl<R: tokio::io::AsyncRead + Unpin> CommandInput<R> {
    async fn run(mut self) -> Result<(), SpdyError> {
        let mut writer = SpdyWriter::new().ok_or(SpdyError::Headers)?;
        while let Some(frame) = self.reader.next().await? {
            match frame {
                SpdyFrame::Open {
                    stream,
                    headers,
                    fin,
                } => {
                    self.open(stream, &headers);
                    let reply = writer.reply(stream).ok_or(SpdyError::Headers)?;
                    // An error means that the output has ended.
                    let _ = self.frames.send(reply).await;
                    self.report_open_streams();
                    if fin && self.kinds.get(&stream) == Some(&StreamType::Stdin) {
                        self.send_to_agent(frame::Frame::CloseStdin(true)).await;
                    }
                }
                SpdyFrame::Data { stream, bytes, fin } => self.data(stream, bytes, fin).await,
                SpdyFrame::Reset { stream }
                    if self.kinds.get(&stream) == Some(&StreamType::Stdin) =>
                {
                    self.send_to_agent(frame::Frame::CloseStdin(true)).await;
                }
                SpdyFrame::Ping { id } => {
                    let _ = self.frames.send(frames::pong(id)).await;
                }
                SpdyFrame::Reset { .. } | SpdyFrame::Other => {}
            }
        }
        Ok(())
    }

    fn open(&mut self, stream: u32, headers: &[(String, String)]) {
        let kind = headers
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case("streamtype"));
        let kind = kind.and_then(|(_, value)| match value.as_str() {
            "error" => Some(StreamType::Error),
            "stdin" => Some(StreamType::Stdin),
            "stdout" => Some(StreamType::Stdout),
            "stderr" => Some(StreamType::Stderr),
            "resize" => Some(StreamType::Resize),
            _ => None,
        });
        if let Some(kind) = kind {
            self.kinds.insert(stream, kind);
        }
    }

    fn report_open_streams(&mut self) {
        let open: HashMap<StreamType, u32> = self
            .kinds
            .iter()
            .map(|(stream, kind)| (*kind, *stream))
            .collect();
        if self.expected.iter().all(|kind| open.contains_key(kind))
            && let Some(opened) = self.opened.take()
        {
            // An error means that the output has ended.
            let _ = opened.send(open);
        }
    }

    async fn data(&mut self, stream: u32, bytes: Bytes, fin: bool) {
        match self.kinds.get(&stream) {
            Some(StreamType::Stdin) => {
                if !bytes.is_empty() {
                    self.send_to_agent(frame::Frame::Stdin(bytes.into())).await;
                }
                if fin {
                    self.send_to_agent(frame::Frame::CloseStdin(true)).await;
                }
            }
            Some(StreamType::Resize) => {
                self.size.extend_from_slice(&bytes);
                while let Some(end) = self.size.iter().position(|byte| *byte == b'}') {
                    let line = self.size.split_to(end + 1);
                    if let Some(size) = parse_resize(&line) {
                        self.send_to_agent(frame::Frame::Resize(size)).await;
                    }
                }
                if self.size.len() > MAX_RESIZE_BYTES {
                    self.size.clear();
                }
            }
            _ => {}
        }
    }

    async fn send_to_agent(&mut self, frame: frame::Frame) {
        // An error means that the command has ended. The output reports the result.
        let _ = self.sender.send(frame).await;
    }
}

/// Transfers output from the agent to the client: frames for the writer, and an empty one at the end.
async fn output(
    ready: oneshot::Receiver<HashMap<StreamType, u32>>,
    mut receiver: SessionReceiver,
    frames: mpsc::Sender<Bytes>,
) {
    let Ok(Ok(streams)) = tokio::time::timeout(OPEN_TIMEOUT, ready).await else {
        let _ = frames.send(Bytes::new()).await;
        return;
    };
    loop {
        let (kind, bytes, has_ended) = match next_output(&mut receiver).await {
            CommandOutput::Stdout(bytes) => (StreamType::Stdout, bytes, false),
            CommandOutput::Stderr(bytes) => (StreamType::Stderr, bytes, false),
            CommandOutput::Ended(status) => (StreamType::Error, Bytes::from(status), true),
        };
        if let Some(stream) = streams.get(&kind)
            && frames.send(frames::data(*stream, &bytes)).await.is_err()
        {
            return;
        }
        if has_ended {
            break;
        }
    }
    let ends = [StreamType::Stdout, StreamType::Stderr, StreamType::Error]
        .into_iter()
        .filter_map(|kind| streams.get(&kind));
    let last = streams.values().copied().max().unwrap_or_default();
    let closing = ends
        .map(|stream| frames::fin(*stream))
        .chain([frames::goaway(last), Bytes::new()]);
    for frame in closing {
        if frames.send(frame).await.is_err() {
            return;
        }
    }
}
