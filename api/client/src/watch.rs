//! Watches, with responses split into lines.

use bytes::{Bytes, BytesMut};
use client_core::list_watch_codec::{JSON, RawWatchEvent};
use client_core::object::RestMapping;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Method, header};
use http_body_util::BodyExt as _;
use memchr::memchr;
use serde_json::value::RawValue;

use crate::availability::Availability;
use crate::failover::Departure;
use crate::params::{ListParams, Query};
use crate::watch_connection::SharedWatch;
use crate::{Client, ClientError, ResponseBody};

/// Maximum number of lines per batch.
const MAX_BATCH_LINES: usize = 512;

/// Maximum length of a line.
const MAX_LINE_BYTES: usize = 64 << 20;

/// Response body that consists of lines, such as a watch or a log.
#[derive(Debug)]
pub struct LineStream {
    body: ResponseBody,
    buffer: BytesMut,
    /// Length of the start of `buffer` that contains no line feed.
    scanned: usize,
    ended: bool,
    /// Ends a watch when the client leaves its server.
    departure: Departure,
}

/// Event of a watch. The object is not decoded.
#[derive(Clone, Debug)]
pub struct OwnedRawWatchEvent {
    /// `ADDED`, `MODIFIED`, `DELETED`, `BOOKMARK` or `ERROR`.
    pub kind: String,
    /// The object's JSON.
    pub object: Box<RawValue>,
}

// === impl LineStream ===

impl LineStream {
    /// Splits a body into lines.
    pub fn new(body: ResponseBody) -> Self {
        Self {
            body,
            buffer: BytesMut::new(),
            scanned: 0,
            ended: false,
            departure: Departure::default(),
        }
    }

    /// Returns the next lines without line feeds, or `None` at the end. Waits for one line, and adds those that have
    /// already arrived.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn next_batch(&mut self) -> Result<Option<Vec<Bytes>>, ClientError> {
        let mut lines = Vec::new();
        while lines.is_empty() && !self.ended {
            let frame = tokio::select! {
                biased;
                frame = self.body.frame() => frame,
                () = self.departure.0.cancelled() => {
                    self.ended = true;
                    return Ok(None);
                }
            };
            self.handle_frame(frame, &mut lines)?;
        }
        while !self.ended && lines.len() < MAX_BATCH_LINES {
            let Some(frame) = self.body.frame().now_or_never() else {
                break;
            };
            self.handle_frame(frame, &mut lines)?;
        }
        Ok((!lines.is_empty()).then_some(lines))
    }

    fn handle_frame(
        &mut self,
        frame: Option<Result<http_body::Frame<Bytes>, tower::BoxError>>,
        lines: &mut Vec<Bytes>,
    ) -> Result<(), ClientError> {
        match frame {
            None => {
                self.ended = true;
                let rest = self.buffer.split().freeze();
                if !rest.is_empty() {
                    lines.push(rest);
                }
                Ok(())
            }
            Some(Err(error)) => {
                self.ended = true;
                Err(ClientError::Transport(error))
            }
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    self.split(data, lines);
                }
                if self.buffer.len() > MAX_LINE_BYTES {
                    self.ended = true;
                    return Err(ClientError::transport("line of the response is too long"));
                }
                Ok(())
            }
        }
    }

    fn split(&mut self, mut data: Bytes, lines: &mut Vec<Bytes>) {
        if self.buffer.is_empty() {
            // Common case: the frame consists of complete lines, which are shared instead of copied.
            while let Some(end) = memchr(b'\n', &data) {
                push_line(lines, data.split_to(end + 1));
            }
            self.buffer.extend_from_slice(&data);
            self.scanned = self.buffer.len();
            return;
        }
        self.buffer.extend_from_slice(&data);
        while let Some(offset) = self
            .buffer
            .get(self.scanned..)
            .and_then(|rest| memchr(b'\n', rest))
        {
            let line = self.buffer.split_to(self.scanned + offset + 1).freeze();
            self.scanned = 0;
            push_line(lines, line);
        }
        self.scanned = self.buffer.len();
    }
}

fn push_line(lines: &mut Vec<Bytes>, mut line: Bytes) {
    line.truncate(line.len().saturating_sub(1));
    if !line.is_empty() {
        lines.push(line);
    }
}

// === impl OwnedRawWatchEvent ===

impl OwnedRawWatchEvent {
    /// Parses a line of a watch.
    ///
    /// # Errors
    /// [`ClientError::Decode`] if the line is not a watch event.
    pub fn parse(line: &[u8]) -> Result<Self, ClientError> {
        let envelope: RawWatchEvent<'_> =
            serde_json::from_slice(line).map_err(ClientError::Decode)?;
        Ok(Self {
            kind: envelope.kind.into_owned(),
            object: envelope.object.to_owned(),
        })
    }
}

// === impl Client ===

impl Client {
    /// Opens a watch and returns its lines. Parse them with [`OwnedRawWatchEvent::parse`] or
    /// [`client_core::list_watch_codec::decode_watch_event`].
    ///
    /// # Errors
    /// See [`ClientError`]; [`ClientError::is_expired`] is true if the resource version is too old.
    pub async fn watch(
        &self,
        resource: &RestMapping,
        namespace: Option<&str>,
        params: &ListParams,
        timeout: Option<std::time::Duration>,
    ) -> Result<LineStream, ClientError> {
        self.watch_as(resource, namespace, params, timeout, JSON)
            .await
    }

    /// Opens a watch like [`Client::watch`], with another content type (for example a Table).
    ///
    /// # Errors
    /// See [`Client::watch`].
    pub fn watch_as<'a>(
        &'a self,
        resource: &'a RestMapping,
        namespace: Option<&'a str>,
        params: &'a ListParams,
        timeout: Option<std::time::Duration>,
        accept: &'a str,
    ) -> BoxFuture<'a, Result<LineStream, ClientError>> {
        Box::pin(async move {
            let mut query = Query::new(resource.collection_path(namespace));
            query.add("watch", "true");
            query.add("allowWatchBookmarks", "true");
            params.add_to(&mut query);
            query.add_opt(
                "timeoutSeconds",
                timeout
                    .map(|timeout| timeout.as_secs().to_string())
                    .as_deref(),
            );
            let mut request = Self::new_request(Method::GET, &query.finish())?;
            let accept = http::HeaderValue::from_str(accept).map_err(ClientError::request)?;
            request.headers_mut().insert(header::ACCEPT, accept);
            if self.shares_watches() {
                let last_return = self.availability().and_then(Availability::last_return);
                request.extensions_mut().insert(SharedWatch { last_return });
            }

            let (mut head, body) = self.stream(request).await?.into_parts();
            let mut lines = LineStream::new(body);
            if let Some(departure) = head.extensions.remove::<Departure>() {
                lines.departure = departure;
            }
            Ok(lines)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use http_body_util::StreamBody;

    use super::*;

    fn lines_of(frames: &'static [&'static str]) -> Vec<String> {
        let frames = stream::iter(frames.iter().map(|frame| {
            Ok::<_, tower::BoxError>(http_body::Frame::data(Bytes::from_static(frame.as_bytes())))
        }));
        let mut lines = LineStream::new(StreamBody::new(frames).boxed_unsync());
        let mut out = Vec::new();
        futures::executor::block_on(async {
            while let Some(batch) = lines.next_batch().await.expect("no error") {
                out.extend(
                    batch
                        .iter()
                        .map(|line| String::from_utf8_lossy(line).into_owned()),
                );
            }
        });
        out
    }

    #[test]
    fn lines_can_span_frames() {
        assert_eq!(
            lines_of(&["a\nb\n", "c", "c", "\nd\ne", "e\n\nf"]),
            ["a", "b", "cc", "d", "ee", "f"]
        );
        assert!(lines_of(&[]).is_empty());
        assert_eq!(lines_of(&["", "x\n"]), ["x"]);
    }
}
