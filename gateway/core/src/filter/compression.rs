//! Decides which responses are compressed, and changes their headers (RFC 9110, section 8.4).

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};

use crate::message::list_items;
use crate::model::Compression;

/// Whether the response to a request may be compressed with gzip.
pub(super) fn is_accepted(request: &Parts) -> bool {
    if request.method == Method::HEAD {
        return false;
    }
    accepts_coding(request, "gzip")
        .or_else(|| accepts_coding(request, "*"))
        .unwrap_or(false)
}

/// Returns whether `Accept-Encoding` gives a coding a positive weight, or `None` if it does not
/// list the coding.
fn accepts_coding(request: &Parts, coding: &str) -> Option<bool> {
    for item in list_items(&request.headers, &header::ACCEPT_ENCODING) {
        let (name, parameter) = item.split_once(';').unwrap_or((item, "q=1"));
        if name.trim().eq_ignore_ascii_case(coding) {
            let number = parameter.trim().get("q=".len()..).unwrap_or_default();
            return Some(number.parse::<f32>().is_ok_and(|weight| weight > 0.0));
        }
    }
    None
}

/// Whether a response is compressed for the clients that accept it.
pub(super) fn applies(settings: &Compression, status: StatusCode, headers: &HeaderMap) -> bool {
    let has_whole_body = !status.is_informational() && !matches!(status.as_u16(), 204..=206 | 304);
    let forbids_changes = list_items(headers, &header::CACHE_CONTROL)
        .any(|directive| directive.eq_ignore_ascii_case("no-transform"));
    if !has_whole_body || forbids_changes || headers.contains_key(header::CONTENT_ENCODING) {
        return false;
    }

    let header_text =
        |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let length = header_text(header::CONTENT_LENGTH).and_then(|length| length.parse::<u64>().ok());
    if length.is_some_and(|length| length < settings.min_bytes.max(1)) {
        return false;
    }

    let content_type = header_text(header::CONTENT_TYPE).unwrap_or_default();
    let media_type = content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let is_listed = |types: &[String]| {
        types
            .iter()
            .any(|listed| listed.eq_ignore_ascii_case(&media_type))
    };
    let is_included = if settings.types.is_empty() {
        is_compressed_by_default(&media_type)
    } else {
        is_listed(&settings.types)
    };
    is_included && !is_listed(&settings.excluded_types)
}

/// Returns whether a media type is compressed by default. Event streams are not, because they would
/// occupy a compressor for hours.
fn is_compressed_by_default(media_type: &str) -> bool {
    match media_type.split_once('/') {
        Some(("text", subtype)) => subtype != "event-stream",
        Some(("application", "json" | "javascript" | "x-javascript" | "xml" | "wasm")) => true,
        _ => {
            !media_type.starts_with("application/grpc")
                && (media_type.ends_with("+json") || media_type.ends_with("+xml"))
        }
    }
}

/// Changes the headers of a response to describe the compressed body.
pub(super) fn set_headers(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);

    // A strong ETag promises identical bytes, so it must become weak.
    if let Some(tag) = headers.get(header::ETAG)
        && !tag.as_bytes().starts_with(b"W/")
        && let Ok(weak) = HeaderValue::try_from(["W/".as_bytes(), tag.as_bytes()].concat())
    {
        headers.insert(header::ETAG, weak);
    }
}
