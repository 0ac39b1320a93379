//! HTTP responses of watches.

use bytes::Bytes;
use http::{HeaderValue, Response, header};

use crate::metrics::LongRunningGuard;
use crate::response_body::ServerBody;
use crate::watch_hub::WatchStream;

/// Returns the response that streams a watch. It counts as a long-running request until its body is dropped.
pub(crate) fn respond(watcher: WatchStream, guard: LongRunningGuard) -> Response<ServerBody> {
    let content_type = watcher.content_type();
    stream_response(content_type, ServerBody::guarded_stream(watcher, guard))
}

/// Returns the response for a watch whose start revision is too old. It consists of one line with the error.
pub(crate) fn expired(content_type: &'static str, line: Bytes) -> Response<ServerBody> {
    stream_response(content_type, ServerBody::one(line))
}

fn stream_response(content_type: &'static str, body: ServerBody) -> Response<ServerBody> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}
