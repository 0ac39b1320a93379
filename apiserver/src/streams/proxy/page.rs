//! Reads and decompresses proxied HTML pages, to rewrite their links.

use std::io::Read;

use apiserver_core::plan_types::connect_plan::ProxyRequest;
use apiserver_core::subresources::proxy_request::html::{self, MAX_PAGE_BYTES};
use bytes::{Bytes, BytesMut};
use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use futures::StreamExt as _;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::{Body as _, Frame};

use crate::response_body::{BodyError, ServerBody};

/// Rewrites the links of an HTML page. Returns other responses, large pages and unknown encodings
/// unchanged.
pub(super) async fn rewrite_links(
    response: Response<ServerBody>,
    proxied: ProxyRequest,
    host: String,
) -> Result<Response<ServerBody>, BodyError> {
    if !is_html_page(&response) {
        return Ok(response);
    }

    let (mut parts, mut body) = response.into_parts();
    let mut page = BytesMut::new();
    while let Some(frame) = body.frame().await {
        // A frame without data contains trailers, which are dropped.
        if let Ok(data) = frame?.into_data() {
            page.extend_from_slice(&data);
        }

        if page.len() > MAX_PAGE_BYTES {
            tracing::debug!("proxied page is too large; leaving its links unchanged");
            let buffered_part = futures::stream::iter([Ok(Frame::data(page.freeze()))]);
            let frames = buffered_part.chain(BodyStream::new(body));
            let body = ServerBody::stream(StreamBody::new(frames));
            return Ok(Response::from_parts(parts, body));
        }
    }

    let span = tracing::Span::current();
    let rewrite = move || {
        let _entered = span.enter();
        let page = page.freeze();
        let decoded = decode(&page, parts.headers.get(header::CONTENT_ENCODING));
        let Some(rewritten) = decoded.and_then(|page| html::rewrite_links(&page, &proxied, &host))
        else {
            tracing::debug!("leaving the links of a proxied page unchanged");
            return Response::from_parts(parts, ServerBody::one(page));
        };

        parts.headers.remove(header::CONTENT_ENCODING);
        parts.headers.remove(header::CONTENT_LENGTH);
        Response::from_parts(parts, ServerBody::one(rewritten))
    };
    Ok(tokio::task::spawn_blocking(rewrite).await?)
}

/// Whether the response contains a complete HTML page, and is not a redirect.
fn is_html_page(response: &Response<ServerBody>) -> bool {
    let content_type = response
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = content_type
        .and_then(|value| value.split(';').next())
        .unwrap_or_default();
    media_type.trim().eq_ignore_ascii_case("text/html")
        && response.status() != StatusCode::PARTIAL_CONTENT
        && !response.headers().contains_key(header::LOCATION)
        && !response.body().is_end_stream()
}

/// Decompresses a page; `None` if it is damaged or too large, or if the encoding is unknown.
fn decode(page: &Bytes, encoding: Option<&HeaderValue>) -> Option<Bytes> {
    let Some(encoding) = encoding else {
        return Some(page.clone());
    };

    match encoding.as_bytes() {
        b"gzip" => decompress(MultiGzDecoder::new(&page[..])),
        // Some servers leave out the zlib header that RFC 9110 requires.
        b"deflate" => decompress(ZlibDecoder::new(&page[..]))
            .or_else(|| decompress(DeflateDecoder::new(&page[..]))),
        _ => None,
    }
}

fn decompress(decoder: impl Read) -> Option<Bytes> {
    // Read one byte beyond the limit, to tell whether the page exceeds it.
    let mut decoder = decoder.take(MAX_PAGE_BYTES as u64 + 1);
    let mut page = Vec::new();
    if let Err(error) = decoder.read_to_end(&mut page) {
        tracing::debug!(%error, "cannot decompress a proxied page");
        return None;
    }

    if page.len() > MAX_PAGE_BYTES {
        return None;
    }
    Some(page.into())
}
