//! Decides which responses are compressed, and changes their headers (RFC 9110, section 8.4).

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};

use crate::message::list_items;
use crate::model::Compression;

/// Whether the response to a request may be compressed with gzip.
pub(super) fn is_accepted(request: &Parts) -> bool {
    let accepts = |coding: &str| {
        list_items(&request.headers, &header::ACCEPT_ENCODING).find_map(|item| {
            let (name, weight) = item.split_once(';').unwrap_or((item, "q=1"));
            let weight = weight.trim().get(2..).and_then(|it| it.parse::<f32>().ok());
            name.trim()
                .eq_ignore_ascii_case(coding)
                .then_some(weight.is_some_and(|it| it > 0.0))
        })
    };
    request.method != Method::HEAD && accepts("gzip").or_else(|| accepts("*")).unwrap_or(false)
}

/// Whether a response is compressed for the clients that accept it.
pub(super) fn applies(settings: &Compression, status: StatusCode, headers: &HeaderMap) -> bool {
    let text = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let media_type = text(header::CONTENT_TYPE)
        .and_then(|it| it.split(';').next())
        .unwrap_or_default();
    let media_type = media_type.trim().to_ascii_lowercase();
    let is_listed = |types: &[String]| types.iter().any(|it| it.eq_ignore_ascii_case(&media_type));
    let length = text(header::CONTENT_LENGTH).and_then(|it| it.parse::<u64>().ok());
    let has_whole_body = !status.is_informational() && !matches!(status.as_u16(), 204..=206 | 304);
    has_whole_body
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !list_items(headers, &header::CACHE_CONTROL)
            .any(|it| it.eq_ignore_ascii_case("no-transform"))
        && length.is_none_or(|length| length >= settings.min_bytes.max(1))
        && (is_listed(&settings.types) || (settings.types.is_empty() && is_text(&media_type)))
        && !is_listed(&settings.excluded_types)
}

/// A stream of events is left out, because it would hold the memory of a compressor for hours.
fn is_text(media_type: &str) -> bool {
    match media_type.split_once('/') {
        Some(("text", subtype)) => subtype != "event-stream",
        Some(("application", "json" | "javascript" | "x-javascript" | "xml" | "wasm")) => true,
        _ => {
            !media_type.starts_with("application/grpc")
                && ["+json", "+xml"].iter().any(|it| media_type.ends_with(it))
        }
    }
}

/// Changes the headers of a response to those of its compressed form.
pub(super) fn set_headers(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    // A strong validator promises the same bytes.
    let strong = headers
        .get(header::ETAG)
        .filter(|tag| !tag.as_bytes().starts_with(b"W/"));
    if let Some(Ok(weak)) =
        strong.map(|tag| HeaderValue::try_from(["W/".as_bytes(), tag.as_bytes()].concat()))
    {
        headers.insert(header::ETAG, weak);
    }
}
