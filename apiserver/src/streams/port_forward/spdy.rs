//! Port forwarding over SPDY. Each connection has an error stream and a data stream with the same
//! request id.

use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::Sink;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::Instrument as _;

use super::{ForwardInput, ForwardOutput, PodConnector, QUEUE_LIMIT, Shutdown};
use crate::streams::spdy::{
    SpdyError, SpdyFrame, SpdyReader, SpdyWriter, frames, stream_header, write_all,
};

/// Maximum number of frames that wait to be written.
const FRAME_QUEUE_LIMIT: usize = 16;
/// Maximum number of open streams per client.
const MAX_STREAMS: usize = 2048;
/// How long a client has to open the second stream of a connection.
const PAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// Purpose of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForwardStreamType {
    Error,
    Data,
}

/// Relevant headers of a stream.
#[derive(Debug, PartialEq, Eq)]
struct StreamHeaders {
    kind: ForwardStreamType,
    port: u16,
    request_id: String,
}

/// Stream that waits for the other stream of its connection.
struct UnpairedStream {
    kind: ForwardStreamType,
    stream: u32,
    opened_at: Instant,
}

/// The two streams of one connection, for output to the client.
struct StreamPair {
    data: u32,
    error: u32,
    frames: mpsc::Sender<Bytes>,
}

/// Open streams and connections of one client.
struct ForwardStreams {
    connector: PodConnector,
    frames: mpsc::Sender<Bytes>,
    writer: SpdyWriter,
    /// Streams without their counterpart, by request id.
    unpaired: HashMap<String, UnpairedStream>,
    /// Inputs of the connections, by data stream.
    inputs: HashMap<u32, mpsc::Sender<ForwardInput>>,
    connections: JoinSet<()>,
}

/// Forwards connections until the client disconnects.
pub(super) async fn run(
    read: impl AsyncRead + Unpin,
    write: impl Sink<Bytes, Error = io::Error> + Unpin,
    connector: PodConnector,
) {
    let (frames, queue) = mpsc::channel(FRAME_QUEUE_LIMIT);
    let Some(writer) = SpdyWriter::new() else {
        tracing::warn!("cannot set up SPDY header compression; closing the connection");
        return;
    };
    let streams = ForwardStreams {
        connector,
        frames,
        writer,
        unpaired: HashMap::new(),
        inputs: HashMap::new(),
        connections: JoinSet::new(),
    };

    // Reading ends when the client disconnects. This also ends its connections.
    tokio::select! {
        () = write_all(write, queue) => {}
        result = streams.run(SpdyReader::new(read)) => if let Err(error) = result {
            let error: &dyn std::error::Error = &error;
            tracing::debug!(error, "closed SPDY connection after an error");
        },
    }
}

// === impl ForwardStreams ===

impl ForwardStreams {
    async fn run(
        mut self,
        mut reader: SpdyReader<impl AsyncRead + Unpin>,
    ) -> Result<(), SpdyError> {
        while let Some(frame) = reader.next().await? {
            match frame {
                SpdyFrame::Open {
                    stream,
                    headers,
                    fin,
                } => {
                    self.open(stream, &headers).await?;
                    if fin {
                        self.send_input(stream, ForwardInput::End).await;
                    }
                }
                SpdyFrame::Data { stream, bytes, fin } => {
                    if !bytes.is_empty() {
                        self.send_input(stream, ForwardInput::Bytes(bytes)).await;
                    }
                    if fin {
                        self.send_input(stream, ForwardInput::End).await;
                    }
                }
                SpdyFrame::Reset { stream } => {
                    self.inputs.remove(&stream);
                    self.unpaired
                        .retain(|_, unpaired| unpaired.stream != stream);
                }
                SpdyFrame::Ping { id } => self.send_frame(frames::pong(id)).await,
                SpdyFrame::Other => {}
            }
        }
        Ok(())
    }

    async fn send_frame(&self, frame: Bytes) {
        // An error means that the client no longer reads. Then `run` ends everything.
        let _ = self.frames.send(frame).await;
    }

    /// Passes input to the connection whose data stream is `stream`, if there is such a connection.
    async fn send_input(&self, stream: u32, input: ForwardInput) {
        if let Some(sender) = self.inputs.get(&stream) {
            // An error means that the connection has failed. Its error stream has already reported
            // that.
            let _ = sender.send(input).await;
        }
    }

    async fn refuse(&self, stream: u32) {
        tracing::debug!(stream, "refusing a port forwarding stream");
        self.send_frame(frames::reset(stream, frames::REFUSED))
            .await;
    }

    /// Accepts or refuses a new stream. The second stream of a pair starts the connection.
    async fn open(&mut self, stream: u32, headers: &[(String, String)]) -> Result<(), SpdyError> {
        self.remove_stale().await;

        let StreamHeaders {
            kind,
            port,
            request_id,
        } = match parse_headers(stream, headers) {
            Some(headers) if self.can_accept(stream, &headers) => headers,
            _ => {
                self.refuse(stream).await;
                return Ok(());
            }
        };

        let reply = self.writer.reply(stream).ok_or(SpdyError::Headers)?;
        self.send_frame(reply).await;
        let Some(counterpart) = self.unpaired.remove(&request_id) else {
            let unpaired = UnpairedStream {
                kind,
                stream,
                opened_at: Instant::now(),
            };
            self.unpaired.insert(request_id, unpaired);
            return Ok(());
        };

        let (data, error) = match kind {
            ForwardStreamType::Data => (stream, counterpart.stream),
            ForwardStreamType::Error => (counterpart.stream, stream),
        };
        let (sender, input) = mpsc::channel(QUEUE_LIMIT);
        self.inputs.insert(data, sender);

        let connector = self.connector.clone();
        let pair = StreamPair {
            data,
            error,
            frames: self.frames.clone(),
        };
        let connection = async move { connector.forward(port, input, &pair).await };
        self.connections.spawn(connection.in_current_span());
        Ok(())
    }

    fn can_accept(&self, stream: u32, headers: &StreamHeaders) -> bool {
        let open_streams = self.unpaired.len() + 2 * self.inputs.len();
        if open_streams >= MAX_STREAMS || self.inputs.contains_key(&stream) {
            return false;
        }

        // A connection has only one stream of each type.
        match self.unpaired.get(&headers.request_id) {
            Some(counterpart) => counterpart.kind != headers.kind,
            None => true,
        }
    }

    /// Removes finished connections, and streams whose counterpart did not arrive in time.
    async fn remove_stale(&mut self) {
        while self.connections.try_join_next().is_some() {}
        self.inputs.retain(|_, sender| !sender.is_closed());

        let expired = self
            .unpaired
            .extract_if(|_, unpaired| unpaired.opened_at.elapsed() > PAIR_TIMEOUT);
        let expired: Vec<u32> = expired.map(|(_, unpaired)| unpaired.stream).collect();
        for stream in expired {
            self.refuse(stream).await;
        }
    }
}

/// Parses the headers of a new stream. Returns `None` if its type or port is missing or invalid.
fn parse_headers(stream: u32, headers: &[(String, String)]) -> Option<StreamHeaders> {
    let kind = match stream_header(headers, "streamtype")? {
        "error" => ForwardStreamType::Error,
        "data" => ForwardStreamType::Data,
        _ => return None,
    };
    let port: u16 = stream_header(headers, "port")?.parse().ok()?;
    if port == 0 {
        return None;
    }

    // A client without request IDs opens the error stream first, and then the data stream. Its
    // stream IDs increase by 2, so the error stream's ID identifies the pair.
    let request_id = match (stream_header(headers, "requestid"), kind) {
        (Some(request_id), _) => request_id.to_owned(),
        (None, ForwardStreamType::Error) => stream.to_string(),
        (None, ForwardStreamType::Data) => stream.checked_sub(2)?.to_string(),
    };
    Some(StreamHeaders {
        kind,
        port,
        request_id,
    })
}

// === impl StreamPair ===

impl ForwardOutput for StreamPair {
    async fn send_data(&self, bytes: &[u8]) -> bool {
        self.frames
            .send(frames::data(self.data, bytes))
            .await
            .is_ok()
    }

    async fn end(&self) -> Shutdown {
        // The client waits for the end of the error stream before it closes its own direction.
        for stream in [self.data, self.error] {
            if self.frames.send(frames::fin(stream)).await.is_err() {
                // The client has disconnected.
                return Shutdown::Full;
            }
        }
        Shutdown::Half
    }

    async fn fail(&self, message: &str) {
        let messages = [
            frames::data(self.error, message.as_bytes()),
            frames::fin(self.error),
            frames::fin(self.data),
        ];
        for frame in messages {
            // An error means that the client has disconnected.
            let _ = self.frames.send(frame).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(
        stream: u32,
        headers: &[(&str, &str)],
        expected: Option<(ForwardStreamType, u16, &str)>,
    ) {
        let headers: Vec<(String, String)> = headers
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let expected = expected.map(|(kind, port, request_id)| StreamHeaders {
            kind,
            port,
            request_id: request_id.to_owned(),
        });
        assert_eq!(parse_headers(stream, &headers), expected);
    }

    #[test]
    fn headers_determine_type_port_and_request_id() {
        let data = [("streamtype", "data"), ("port", "80"), ("requestid", "7")];
        check(3, &data, Some((ForwardStreamType::Data, 80, "7")));
        check(
            1,
            &[("Streamtype", "error"), ("Port", "80")],
            Some((ForwardStreamType::Error, 80, "1")),
        );
        check(
            3,
            &[("Streamtype", "data"), ("Port", "80")],
            Some((ForwardStreamType::Data, 80, "1")),
        );
        check(1, &[("streamtype", "data"), ("port", "80")], None);
        check(
            3,
            &[("streamtype", "data"), ("port", "0"), ("requestid", "7")],
            None,
        );
        check(
            3,
            &[
                ("streamtype", "data"),
                ("port", "65536"),
                ("requestid", "7"),
            ],
            None,
        );
        check(
            3,
            &[("streamtype", "stdin"), ("port", "80"), ("requestid", "7")],
            None,
        );
        check(3, &[("port", "80")], None);
    }
}
