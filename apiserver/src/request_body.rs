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

/// Reads the whole body, up to `limit` bytes. The rest of an oversized body is read and discarded, because a client
/// that is still sending would not see the response.
pub(crate) async fn collect<B>(body: B, limit: usize) -> Result<Bytes, BodyReadError>
where
    B: HttpBody<Data = Bytes>,
    B::Error: Into<BodyError>,
{
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let mut body = Box::pin(body);
    let mut first = Bytes::new();
    let mut buffer = BytesMut::new();
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|_| BodyReadError::Broken)?.into_data() else {
            continue;
        };
        length += data.len();
        if length > MAX_DISCARDED_BYTES {
            break;
        }
        if length > limit {
            (first, buffer) = (Bytes::new(), BytesMut::new());
        } else if first.is_empty() {
            first = data;
        } else {
            if buffer.is_empty() {
                buffer.extend_from_slice(&first);
            }
            buffer.extend_from_slice(&data);
        }
    }
    match length > limit {
        true => Err(BodyReadError::TooLarge),
        false if buffer.is_empty() => Ok(first),
        false => Ok(buffer.freeze()),
    }
}
