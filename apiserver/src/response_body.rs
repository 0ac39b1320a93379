//! Response bodies: one buffer, several buffers, or a stream.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use apiserver_core::BodyChunk;
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

use crate::inflight_limit::InflightPermit;

pub(crate) mod compression;

use compression::GzipStream;

/// Error while reading or sending a body.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// Smaller chunks are combined up to this size before they are sent.
const CHUNK_BYTES: usize = 64 * 1024;
/// Size of the frames into which a single large buffer is split. Hyper drops the body, and with it
/// the permits, as soon as it has taken the last frame. With only one frame, a slow client could
/// hold the memory without holding a permit.
const FRAME_BYTES: usize = 256 * 1024;

/// Body of a response.
pub struct ServerBody {
    source: BodySource,
    /// Permit of the request, released when the body is sent.
    _permit: Option<InflightPermit>,
    /// Additional permit of an expensive request.
    _expensive_permit: Option<Arc<InflightPermit>>,
}

enum BodySource {
    One(Bytes),
    /// Buffers that other responses may share.
    Many {
        chunks: Arc<[BodyChunk]>,
        /// Index of the next chunk to send.
        next: usize,
        /// Number of bytes that have not been sent.
        remaining_bytes: u64,
    },
    Gzip(GzipStream),
    Stream(Pin<Box<dyn HttpBody<Data = Bytes, Error = BodyError> + Send>>),
}

// === impl ServerBody ===

impl ServerBody {
    /// Returns an empty body.
    pub fn empty() -> ServerBody {
        ServerBody::from_source(BodySource::One(Bytes::new()))
    }

    /// Returns a body that consists of one buffer.
    pub fn one(bytes: impl Into<Bytes>) -> ServerBody {
        ServerBody::from_source(BodySource::One(bytes.into()))
    }

    /// Returns a body that consists of several buffers, sent in order.
    pub fn many(chunks: Arc<[BodyChunk]>) -> ServerBody {
        let remaining_bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        ServerBody::from_source(BodySource::Many {
            chunks,
            next: 0,
            remaining_bytes,
        })
    }

    /// Returns a body that is produced while it is sent.
    pub fn stream<B>(body: B) -> ServerBody
    where
        B: HttpBody<Data = Bytes, Error = BodyError> + Send + 'static,
    {
        ServerBody::from_source(BodySource::Stream(Box::pin(body)))
    }

    /// Returns a stream that holds `guard` until it is dropped.
    pub(crate) fn guarded_stream<B>(body: B, guard: impl Send + 'static) -> ServerBody
    where
        B: HttpBody<Data = Bytes, Error = BodyError> + Send + 'static,
    {
        // The closure changes nothing. It captures the guard, and the body owns the closure.
        let hold_guard = move |error: BodyError| {
            let _owned_by_the_body = &guard;
            error
        };
        ServerBody::stream(http_body_util::BodyExt::map_err(body, hold_guard))
    }

    /// Returns a body that is compressed while it is sent.
    pub(crate) fn gzip(stream: GzipStream) -> ServerBody {
        ServerBody::from_source(BodySource::Gzip(stream))
    }

    /// Whether the body is produced while it is sent.
    pub(crate) fn is_stream(&self) -> bool {
        matches!(self.source, BodySource::Stream(_))
    }

    /// Returns the buffers of a body that has not been sent; `None` for a stream or a compressed
    /// body.
    pub(crate) fn chunks(&self) -> Option<apiserver_core::BodyChunks> {
        match &self.source {
            BodySource::One(bytes) => Some(apiserver_core::BodyChunks::One(bytes.clone())),
            BodySource::Many { chunks, .. } => {
                Some(apiserver_core::BodyChunks::Many(chunks.clone()))
            }
            BodySource::Gzip(_) | BodySource::Stream(_) => None,
        }
    }

    fn from_source(source: BodySource) -> ServerBody {
        ServerBody {
            source,
            _permit: None,
            _expensive_permit: None,
        }
    }

    /// Holds the permit of the request until the body is sent. Streams can take any time, so they
    /// do not hold it.
    pub(crate) fn with_permit(mut self, permit: Option<InflightPermit>) -> ServerBody {
        if !self.is_stream() {
            self._permit = permit;
        }
        self
    }

    /// Holds the additional permit of an expensive request, like [`Self::with_permit`].
    pub(crate) fn with_expensive_permit(
        mut self,
        permit: Option<Arc<InflightPermit>>,
    ) -> ServerBody {
        if !self.is_stream() {
            self._expensive_permit = permit;
        }
        self
    }
}

impl From<apiserver_core::BodyChunks> for ServerBody {
    fn from(body: apiserver_core::BodyChunks) -> ServerBody {
        match body {
            apiserver_core::BodyChunks::One(bytes) => ServerBody::one(bytes),
            apiserver_core::BodyChunks::Many(chunks) => ServerBody::many(chunks),
        }
    }
}

impl HttpBody for ServerBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut self.source {
            BodySource::One(bytes) if bytes.is_empty() => Poll::Ready(None),
            BodySource::One(bytes) => {
                let length = bytes.len().min(FRAME_BYTES);
                Poll::Ready(Some(Ok(Frame::data(bytes.split_to(length)))))
            }
            BodySource::Many {
                chunks,
                next,
                remaining_bytes,
            } => {
                let Some(chunk) = next_chunk(chunks, next) else {
                    return Poll::Ready(None);
                };
                *remaining_bytes -= chunk.len() as u64;
                Poll::Ready(Some(Ok(Frame::data(chunk))))
            }
            BodySource::Gzip(stream) => stream.poll_next_unpin(context).map_ok(Frame::data),
            BodySource::Stream(body) => body.as_mut().poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            BodySource::One(bytes) => bytes.is_empty(),
            BodySource::Many {
                remaining_bytes, ..
            } => *remaining_bytes == 0,
            BodySource::Gzip(_) => false,
            BodySource::Stream(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            BodySource::One(bytes) => SizeHint::with_exact(bytes.len() as u64),
            BodySource::Many {
                remaining_bytes, ..
            } => SizeHint::with_exact(*remaining_bytes),
            BodySource::Gzip(_) => SizeHint::new(),
            BodySource::Stream(body) => body.size_hint(),
        }
    }
}

/// Returns the data from index `next` on, and advances the index. Small chunks are combined up to
/// [`CHUNK_BYTES`]. Returns `None` at the end.
pub(crate) fn next_chunk(chunks: &[BodyChunk], next: &mut usize) -> Option<Bytes> {
    let mut start = *next;
    while chunks.get(start)?.is_empty() {
        start += 1;
    }

    // Take the first chunk whatever its size, and the following chunks while they fit.
    let mut end = start + 1;
    let mut length = chunks[start].len();
    while let Some(chunk) = chunks.get(end)
        && length + chunk.len() <= CHUNK_BYTES
    {
        length += chunk.len();
        end += 1;
    }
    *next = end;

    if let [chunk] = &chunks[start..end] {
        return Some(chunk.to_bytes());
    }
    let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
    for chunk in &chunks[start..end] {
        chunk.append_to(&mut buffer);
    }
    Some(buffer.freeze())
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn chunks_arrive_completely_and_in_order() {
        let chunks = vec![
            Bytes::from_static(b"["),
            Bytes::from(vec![b'a'; 100]),
            Bytes::new(),
            Bytes::from(vec![b'b'; 2 * CHUNK_BYTES]),
            Bytes::from_static(b"]"),
        ];
        let expected = chunks.concat();
        let body = ServerBody::many(chunks.into_iter().map(BodyChunk::from).collect());
        assert_eq!(body.size_hint().exact(), Some(expected.len() as u64));
        let sent = body.collect().await.expect("collected").to_bytes();
        assert_eq!(sent, expected);
    }

    #[tokio::test]
    async fn large_buffer_is_not_handed_over_at_once() {
        let expected = vec![b'a'; 2 * FRAME_BYTES + 1];
        let mut body = ServerBody::one(expected.clone());
        let first = body
            .frame()
            .await
            .expect("a frame")
            .expect("sent")
            .into_data()
            .expect("data");
        assert_eq!(first.len(), FRAME_BYTES);
        assert!(!body.is_end_stream());
        let rest = body.collect().await.expect("collected").to_bytes();
        assert_eq!([first, rest].concat(), expected);
    }
}
