//! HTTP responses, before they are sent.

use std::ops::Range;
use std::sync::Arc;

use api::schema;
use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::{Value as Json, json};
use store_core::StoredValue;

use crate::object;

pub mod encoder;
pub mod errors;
pub mod negotiation;

/// Content type of JSON responses.
pub const JSON: &str = "application/json";

/// An HTTP response, without the HTTP version.
#[derive(Clone, Debug)]
pub struct Response {
    /// The status code.
    pub status: StatusCode,
    /// The content type.
    pub content_type: &'static str,
    /// Additional headers (`Warning`, `Retry-After`, `ETag`).
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// The body.
    pub body: BodyChunks,
}

/// A response body in one or several buffers.
#[derive(Clone, Debug)]
pub enum BodyChunks {
    /// One buffer.
    One(Bytes),
    /// Several buffers. Copies of a body share the list, and its buffers can be stored values.
    Many(Arc<[BodyChunk]>),
}

/// One of the buffers of a body.
#[derive(Clone, Debug, derive_more::From)]
pub enum BodyChunk {
    /// Bytes that are ready to be sent.
    #[from]
    Plain(Bytes),
    /// Part of a stored value, which is unpacked when it is sent.
    Packed(StoredValue, Range<usize>),
}

// === impl BodyChunk ===

impl BodyChunk {
    /// Parts up to this size are copied, which is cheaper than to unpack their value again.
    const MAX_COPIED_BYTES: usize = 64;

    /// Returns a part of a packed value. It does not keep `unpacked`, the content of the value, in
    /// memory.
    pub(crate) fn from_packed(
        value: &StoredValue,
        unpacked: &[u8],
        part: Range<usize>,
    ) -> BodyChunk {
        if part.len() <= Self::MAX_COPIED_BYTES {
            BodyChunk::Plain(Bytes::copy_from_slice(&unpacked[part]))
        } else {
            BodyChunk::Packed(value.clone(), part)
        }
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        match self {
            BodyChunk::Plain(bytes) => bytes.len(),
            BodyChunk::Packed(_, part) => part.len(),
        }
    }

    /// Whether the chunk is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the content.
    pub fn to_bytes(&self) -> Bytes {
        match self {
            BodyChunk::Plain(bytes) => bytes.clone(),
            BodyChunk::Packed(value, part) => value.bytes().slice(part.clone()),
        }
    }

    /// Appends the content to a buffer.
    pub fn append_to(&self, out: &mut BytesMut) {
        match self {
            BodyChunk::Plain(bytes) => out.extend_from_slice(bytes),
            BodyChunk::Packed(value, part) => out.extend_from_slice(&value.bytes()[part.clone()]),
        }
    }
}

// === impl BodyChunks ===

impl BodyChunks {
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        match self {
            BodyChunks::One(bytes) => bytes.len(),
            BodyChunks::Many(parts) => parts.iter().map(BodyChunk::len).sum(),
        }
    }

    /// Whether the body is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the whole body in one buffer.
    pub fn to_bytes(&self) -> Bytes {
        match self {
            BodyChunks::One(bytes) => bytes.clone(),
            BodyChunks::Many(parts) => {
                let mut out = BytesMut::with_capacity(self.len());
                for part in parts.iter() {
                    part.append_to(&mut out);
                }
                out.freeze()
            }
        }
    }
}

// === impl Response ===

impl Response {
    /// Returns a JSON response with these bytes.
    pub fn json(status: StatusCode, body: impl Into<Bytes>) -> Response {
        Response {
            status,
            content_type: JSON,
            headers: Vec::new(),
            body: BodyChunks::One(body.into()),
        }
    }

    /// Returns a JSON response with this document.
    pub fn document(status: StatusCode, document: &Json) -> Response {
        Response::json(status, document.to_string())
    }

    /// Returns a plain text response.
    pub fn text(status: StatusCode, text: impl Into<Bytes>) -> Response {
        Response {
            content_type: "text/plain; charset=utf-8",
            ..Response::json(status, text)
        }
    }

    /// Returns a 400 error with a message.
    pub fn bad_request(message: &str) -> Response {
        Response::failure(StatusCode::BAD_REQUEST, "BadRequest", message)
    }

    /// Returns a `Status` with `status: Failure`, without details.
    pub fn failure(status: StatusCode, reason: &str, message: &str) -> Response {
        let mut body = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": message,
            "code": status.as_u16(),
        });
        if !reason.is_empty() {
            body["reason"] = reason.into();
        }
        Response::document(status, &body)
    }

    /// Converts the document to protobuf. Documents without a protobuf form stay unchanged.
    pub(crate) fn into_protobuf(self) -> Response {
        if self.content_type != JSON {
            return self;
        }

        let document = object::parse(&self.body.to_bytes());
        match document
            .and_then(|document| api::protobuf::encode_document(schema::builtin(), &document))
        {
            Some(bytes) => Response {
                content_type: api::protobuf::MEDIA_TYPE,
                body: BodyChunks::One(bytes.into()),
                ..self
            },
            None => self,
        }
    }
}

/// Returns a `Warning` header, if the text is valid in a header.
pub(crate) fn warning(text: &str) -> Option<(HeaderName, HeaderValue)> {
    let quoted = text
        .replace(char::is_control, " ")
        .replace('\\', "\\\\")
        .replace('"', "\\\"");
    let value = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()).ok()?;
    Some((http::header::WARNING, value))
}

/// Returns the text of a header that [`warning`] has made; `None` for other headers.
pub(crate) fn warning_text((name, value): &(HeaderName, HeaderValue)) -> Option<String> {
    if name != http::header::WARNING {
        return None;
    }
    let quoted = value.as_bytes().strip_prefix(b"299 - ")?;
    // Error ignored: `warning` writes a JSON string, so this is another header.
    serde_json::from_slice(quoted).ok()
}
