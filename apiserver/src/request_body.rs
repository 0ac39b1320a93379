//! Reads request bodies.

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::Body as HttpBody;

use crate::response_body::BodyError;

/// How much of an oversized body is read and discarded before the connection is closed.
const MAX_DISCARDED_BYTES: usize = 64 * 1024 * 1024;

/// Error while reading a body.
pub(crate) enum BodyReadError {
    /// The body exceeds the limit.
    TooLarge,
    /// The body ended unexpectedly.
    Broken,
}

/// Reads the whole body, up to `limit` bytes. The rest of an oversized body is read and discarded,
/// because a client that is still sending would not see the response.
pub(crate) async fn collect<B>(body: B, limit: usize) -> Result<Bytes, BodyReadError>
where
    B: HttpBody<Data = Bytes>,
    B::Error: Into<BodyError>,
{
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }

    // Most bodies arrive as one chunk, which is returned without a copy. `buffer` is only used once
    // a second chunk arrives.
    let mut body = Box::pin(body);
    let mut first_chunk = Bytes::new();
    let mut buffer = BytesMut::new();
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| BodyReadError::Broken)?;
        let Ok(data) = frame.into_data() else {
            // Trailers have no meaning in this API.
            continue;
        };

        length += data.len();
        if length > MAX_DISCARDED_BYTES {
            break;
        }

        if length > limit {
            first_chunk = Bytes::new();
            buffer = BytesMut::new();
        } else if first_chunk.is_empty() {
            first_chunk = data;
        } else {
            if buffer.is_empty() {
                buffer.extend_from_slice(&first_chunk);
            }
            buffer.extend_from_slice(&data);
        }
    }

    if length > limit {
        Err(BodyReadError::TooLarge)
    } else if buffer.is_empty() {
        Ok(first_chunk)
    } else {
        Ok(buffer.freeze())
    }
}
