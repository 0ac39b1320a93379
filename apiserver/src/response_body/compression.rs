//! Gzip compression of large responses, for clients that accept it.

use std::{io::Write as _, sync::Arc};

use apiserver_core::{BodyChunk, BodyChunks};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::{TryStreamExt as _, future, stream::BoxStream};
use http::{HeaderMap, header};

use crate::inflight_limit::UserLimit;
use crate::response_body::{self, BodyError};
use crate::worker_pool::WorkerPool;

/// Responses up to this size are not compressed.
const MIN_COMPRESSED_BYTES: usize = 128 * 1024;
/// Minimum number of bytes that are compressed at a time.
const PART_BYTES: usize = 256 * 1024;

/// Whether to compress a response of this length for a client with these headers.
pub(crate) fn should_compress(headers: &HeaderMap, length: usize) -> bool {
    length > MIN_COMPRESSED_BYTES && accepts_gzip(headers)
}

/// Whether a client with these headers accepts gzip.
pub(crate) fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            let name = parts.next().unwrap_or_default();
            // A quality of zero means "not acceptable" (RFC 9110).
            let is_refused =
                parts.any(|part| matches!(part, "q=0" | "q=0.0" | "q=0.00" | "q=0.000"));
            name.eq_ignore_ascii_case("gzip") && !is_refused
        })
}

/// Compresses a whole body. Returns `None` if the encoder fails, which writing to memory cannot
/// cause.
pub(crate) fn gzip(body: &[u8]) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(body.len() / 8), Compression::fast());
    encoder.write_all(body).ok()?;
    Some(encoder.finish().ok()?.into())
}

/// Parts of a compressed body.
pub(crate) type GzipStream = BoxStream<'static, Result<Bytes, BodyError>>;

/// Progress of a compression.
struct CompressionState {
    chunks: Arc<[BodyChunk]>,
    /// Index of the next chunk.
    next: usize,
    encoder: GzEncoder<Vec<u8>>,
}

/// A compressed part, and the state for the next part. The state is `None` after the last part.
type CompressedPart = (Bytes, Option<Box<CompressionState>>);

/// Compresses a body while it is sent, so that the server holds no compressed copy for each slow
/// client. The worker pool compresses one part at a time, once the client has received the previous
/// part.
pub(crate) fn gzip_stream(
    body: BodyChunks,
    pool: Arc<WorkerPool>,
    user_limit: UserLimit,
) -> GzipStream {
    let chunks = match body {
        BodyChunks::One(bytes) => {
            let parts = bytes.chunks(PART_BYTES).map(|part| bytes.slice_ref(part));
            parts.map(BodyChunk::from).collect()
        }
        BodyChunks::Many(chunks) => chunks,
    };
    let encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let start = Some(Box::new(CompressionState {
        chunks,
        next: 0,
        encoder,
    }));

    let parts = futures::stream::try_unfold(start, move |state| {
        compress_part(state, pool.clone(), user_limit.clone())
    });
    Box::pin(parts.try_filter(|part| future::ready(!part.is_empty())))
}

/// Returns the next part; `None` at the end.
async fn compress_part(
    state: Option<Box<CompressionState>>,
    pool: Arc<WorkerPool>,
    user_limit: UserLimit,
) -> Result<Option<CompressedPart>, BodyError> {
    let Some(state) = state else { return Ok(None) };
    let part = pool
        .run(user_limit.worker_queue(), move || state.next_part())
        .await?;
    Ok(Some(part))
}

// === impl CompressionState ===

impl CompressionState {
    /// Compresses at least [`PART_BYTES`], unless the body ends before.
    fn next_part(mut self: Box<Self>) -> CompressedPart {
        let mut input_bytes = 0;
        while input_bytes < PART_BYTES {
            let Some(chunk) = response_body::next_chunk(&self.chunks, &mut self.next) else {
                // Writing to memory cannot fail.
                let output = self.encoder.finish().unwrap_or_default();
                return (output.into(), None);
            };
            input_bytes += chunk.len();
            // Writing to memory cannot fail.
            let _ = self.encoder.write_all(&chunk);
        }

        let output = std::mem::take(self.encoder.get_mut());
        (output.into(), Some(self))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use apiserver_core::User;

    use super::*;
    use crate::inflight_limit::InflightLimiter;

    #[tokio::test]
    async fn compressed_body_can_be_decompressed() {
        let chunks = [
            vec![b'x'; 700_000],
            b",".to_vec(),
            vec![b'y'; 100_000],
            b"end".to_vec(),
        ];
        let body = BodyChunks::Many(chunks.map(Bytes::from).map(BodyChunk::from).into());
        let pool = Arc::default();
        let user_limit = InflightLimiter::default().user_limit(&User::anonymous());
        let mut stream = gzip_stream(body.clone(), pool, user_limit);
        let mut compressed = Vec::new();
        let mut parts = 0;
        while let Some(part) = stream.try_next().await.expect("compressed") {
            compressed.extend_from_slice(&part);
            parts += 1;
        }
        assert!(
            parts > 1 && compressed.len() < 10_000,
            "{parts} parts, {} bytes",
            compressed.len()
        );
        let mut text = Vec::new();
        flate2::read::GzDecoder::new(&compressed[..])
            .read_to_end(&mut text)
            .expect("read");
        assert_eq!(text, body.to_bytes());
    }

    #[test]
    fn only_clients_that_accept_gzip_get_it() {
        let check = |value: &'static str, expected: bool| {
            let mut headers = HeaderMap::new();
            headers.insert(
                header::ACCEPT_ENCODING,
                http::HeaderValue::from_static(value),
            );
            assert_eq!(
                should_compress(&headers, MIN_COMPRESSED_BYTES + 1),
                expected,
                "{value}"
            );
            assert!(!should_compress(&headers, MIN_COMPRESSED_BYTES));
        };
        check("gzip", true);
        check("deflate, GZIP;q=1.0, *;q=0.5", true);
        check("gzip;q=0", false);
        check("identity", false);
    }
}
