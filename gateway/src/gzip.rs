//! Streaming gzip compression of response bodies.

use std::io::Write;
use std::task::{Poll, ready};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::body::Frame;
use tokio::sync::{Semaphore, SemaphorePermit};
use tracing::debug;

use crate::BoxError;

/// Limits the number of compressors, each of which needs about 400 KiB. Further responses are not
/// compressed.
static COMPRESSORS: Semaphore = Semaphore::const_new(32);
/// Level of compression. Higher ones take much more time for little gain.
const LEVEL: u32 = 2;

/// Result of polling a body.
pub(crate) type Polled = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// Compressor for one response.
pub(crate) struct Gzip {
    /// `None` after the end of the data.
    encoder: Option<(GzEncoder<Vec<u8>>, SemaphorePermit<'static>)>,
    /// Trailers of the response, which are sent after the last compressed data.
    trailers: Option<Frame<Bytes>>,
}

impl Gzip {
    /// Returns a compressor for a response of `route`, or `None` if too many are in use.
    pub(crate) fn new(route: &str) -> Option<Box<Gzip>> {
        let Ok(permit) = COMPRESSORS.try_acquire() else {
            debug!(
                route,
                "all compressors are in use; sending the response uncompressed"
            );
            return None;
        };

        let encoder = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
        Some(Box::new(Gzip {
            encoder: Some((encoder, permit)),
            trailers: None,
        }))
    }

    /// Polls `source`, and returns its next frame in compressed form. Each frame is flushed,
    /// because the client may be waiting for it.
    pub(crate) fn poll_frame(&mut self, source: impl FnOnce() -> Polled) -> Polled {
        let Some((encoder, _)) = &mut self.encoder else {
            return Poll::Ready(self.trailers.take().map(Ok));
        };

        let frame = ready!(source()).transpose()?;
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            encoder.write_all(data).map_err(BoxError::from)?;
            encoder.flush().map_err(BoxError::from)?;
            let compressed = std::mem::take(encoder.get_mut());
            return Poll::Ready(Some(Ok(Frame::data(compressed.into()))));
        }

        // The data has ended, so `frame` is either the trailers or `None`.
        encoder.try_finish().map_err(BoxError::from)?;
        let rest = std::mem::take(encoder.get_mut());
        self.encoder = None;
        self.trailers = frame;
        Poll::Ready(Some(Ok(Frame::data(rest.into()))))
    }
}
