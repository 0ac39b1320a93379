//! Compresses the body of a response while it passes.

use std::io::Write;
use std::task::{Poll, ready};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::body::Frame;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::BoxError;

/// Limits the number of compressors, each of which needs about 400 KiB. Further responses are not compressed.
static COMPRESSORS: Semaphore = Semaphore::const_new(32);
/// Level of compression. Higher ones take much more time for little gain.
const LEVEL: u32 = 2;

/// Result of polling a body.
pub(crate) type Polled = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

pub(crate) struct Gzip {
    /// `None` after the end of the data.
    encoder: Option<(GzEncoder<Vec<u8>>, SemaphorePermit<'static>)>,
    trailers: Option<Frame<Bytes>>,
}

impl Gzip {
    /// Returns a compressor, unless too many are in use.
    pub(crate) fn new() -> Option<Box<Gzip>> {
        let permit = COMPRESSORS.try_acquire().ok()?;
        let encoder = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
        Some(Box::new(Gzip {
            encoder: Some((encoder, permit)),
            trailers: None,
        }))
    }

    /// Returns the next frame of the compressed form of `source`. Nothing is held back: the client may wait for each part.
    pub(crate) fn poll_frame(&mut self, source: impl FnOnce() -> Polled) -> Polled {
        let Some((encoder, _)) = &mut self.encoder else {
            return Poll::Ready(self.trailers.take().map(Ok));
        };
        let frame = ready!(source()).transpose()?;
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            encoder
                .write_all(data)
                .and_then(|()| encoder.flush())
                .map_err(BoxError::from)?;
            return Poll::Ready(Some(Ok(Frame::data(
                std::mem::take(encoder.get_mut()).into(),
            ))));
        }
        encoder.try_finish().map_err(BoxError::from)?;
        let rest = std::mem::take(encoder.get_mut());
        (self.encoder, self.trailers) = (None, frame);
        Poll::Ready(Some(Ok(Frame::data(rest.into()))))
    }
}
