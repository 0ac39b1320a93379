//! Remote commands over SPDY/3.1, which clients before Kubernetes 1.31 use.
//!
//! The client opens separate streams for errors, stdin, stdout, stderr and terminal sizes. The
//! header `streamtype` contains the purpose.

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
    let (stream_ids_sender, stream_ids) = oneshot::channel();

    let input = CommandInput {
        reader: SpdyReader::new(read),
        stream_types: HashMap::new(),
        expected_types: expected_streams(streams),
        stream_ids_sender: Some(stream_ids_sender),
        frames: frames.clone(),
        sender,
        resize_buffer: BytesMut::new(),
    };
    let output = async {
        tokio::join!(
            copy_output(stream_ids, receiver, frames),
            spdy::write_all(write, queue)
        );
    };

    // The output ends with the command. The input ends when the client disconnects.
    tokio::select! {
        () = output => {}
        result = input.run() => if let Err(error) = result {
            let error: &dyn std::error::Error = &error;
            tracing::debug!(error, "closed SPDY connection after an error");
        },
    }
}

/// Returns the streams that the client must open.
fn expected_streams(streams: StdioFlags) -> Vec<StreamType> {
    let mut types = vec![StreamType::Error];
    if streams.stdin {
        types.push(StreamType::Stdin);
    }
    if streams.stdout {
        types.push(StreamType::Stdout);
    }

    // A terminal merges stderr into stdout.
    if streams.tty {
        types.push(StreamType::Resize);
    } else if streams.stderr {
        types.push(StreamType::Stderr);
    }
    types
}

/// Transfers input from the client to the agent.
struct CommandInput<R> {
    reader: SpdyReader<R>,
    /// Type of each open stream, by stream ID.
    stream_types: HashMap<u32, StreamType>,
    expected_types: Vec<StreamType>,
    /// Receives the stream ids by type, once all expected streams are open.
    stream_ids_sender: Option<oneshot::Sender<HashMap<StreamType, u32>>>,
    /// Queue of the frames for the client.
    frames: mpsc::Sender<Bytes>,
    sender: SessionSender,
    /// Start of a terminal size message whose end has not arrived yet.
    resize_buffer: BytesMut,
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
                    self.record_stream(stream, &headers);
                    let reply = writer.reply(stream).ok_or(SpdyError::Headers)?;
                    // An error means that the output has ended.
                    let _ = self.frames.send(reply).await;
                    self.report_open_streams();
                    if fin && self.stream_types.get(&stream) == Some(&StreamType::Stdin) {
                        self.send_to_agent(frame::Frame::CloseStdin(true)).await;
                    }
                }
                SpdyFrame::Data { stream, bytes, fin } => {
                    self.handle_data(stream, bytes, fin).await
                }
                SpdyFrame::Reset { stream }
                    if self.stream_types.get(&stream) == Some(&StreamType::Stdin) =>
                {
                    self.send_to_agent(frame::Frame::CloseStdin(true)).await;
                }
                SpdyFrame::Ping { id } => {
                    // An error means that the output has ended.
                    let _ = self.frames.send(frames::pong(id)).await;
                }
                SpdyFrame::Reset { .. } | SpdyFrame::Other => {}
            }
        }
        Ok(())
    }

    /// Records the type of a new stream. Streams of unknown types are ignored.
    fn record_stream(&mut self, stream: u32, headers: &[(String, String)]) {
        let kind = match spdy::stream_header(headers, "streamtype") {
            Some("error") => StreamType::Error,
            Some("stdin") => StreamType::Stdin,
            Some("stdout") => StreamType::Stdout,
            Some("stderr") => StreamType::Stderr,
            Some("resize") => StreamType::Resize,
            _ => return,
        };
        self.stream_types.insert(stream, kind);
    }

    /// Lets the output begin, once the client has opened all expected streams.
    fn report_open_streams(&mut self) {
        let open: HashMap<StreamType, u32> = self
            .stream_types
            .iter()
            .map(|(stream, kind)| (*kind, *stream))
            .collect();
        if self
            .expected_types
            .iter()
            .all(|kind| open.contains_key(kind))
            && let Some(stream_ids_sender) = self.stream_ids_sender.take()
        {
            // An error means that the output has ended.
            let _ = stream_ids_sender.send(open);
        }
    }

    async fn handle_data(&mut self, stream: u32, bytes: Bytes, fin: bool) {
        match self.stream_types.get(&stream) {
            Some(StreamType::Stdin) => {
                if !bytes.is_empty() {
                    self.send_to_agent(frame::Frame::Stdin(bytes.into())).await;
                }
                if fin {
                    self.send_to_agent(frame::Frame::CloseStdin(true)).await;
                }
            }
            Some(StreamType::Resize) => {
                // Sizes are flat JSON objects, so each message ends at the next closing brace.
                self.resize_buffer.extend_from_slice(&bytes);
                while let Some(end) = self.resize_buffer.iter().position(|byte| *byte == b'}') {
                    let message = self.resize_buffer.split_to(end + 1);
                    if let Some(size) = parse_resize(&message) {
                        self.send_to_agent(frame::Frame::Resize(size)).await;
                    }
                }
                if self.resize_buffer.len() > MAX_RESIZE_BYTES {
                    self.resize_buffer.clear();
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

/// Transfers output from the agent to the client. Sending to `frames` fails only if the client has
/// disconnected, which the writer logs.
async fn copy_output(
    stream_ids: oneshot::Receiver<HashMap<StreamType, u32>>,
    mut receiver: SessionReceiver,
    frames: mpsc::Sender<Bytes>,
) {
    let Ok(Ok(streams)) = tokio::time::timeout(OPEN_TIMEOUT, stream_ids).await else {
        tracing::debug!("client did not open its streams in time; closing the connection");
        let _ = frames.send(spdy::END_OF_FRAMES).await;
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

    // Close the output streams, and then the connection.
    let mut closing_frames = Vec::new();
    for kind in [StreamType::Stdout, StreamType::Stderr, StreamType::Error] {
        if let Some(stream) = streams.get(&kind) {
            closing_frames.push(frames::fin(*stream));
        }
    }
    let last_stream = streams.values().copied().max().unwrap_or_default();
    closing_frames.push(frames::goaway(last_stream));
    closing_frames.push(spdy::END_OF_FRAMES);

    for frame in closing_frames {
        if frames.send(frame).await.is_err() {
            return;
        }
    }
}
