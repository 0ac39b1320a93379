//! Serves the files of `--www`.

use std::path::Path;

use client::ResponseBody;
use futures::TryStreamExt as _;
use http::{HeaderValue, Response, header};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio_util::io::ReaderStream;

use super::filter::canonical_path;

/// Returns the file at a percent-encoded path below `root`, or the `index.html` of a directory.
pub async fn get(root: &Path, path: &str) -> Option<Response<ResponseBody>> {
    // On Windows, these characters could leave the directory.
    let path = canonical_path(path).filter(|path| !path.contains(['\\', ':']))?;
    let mut path = root.join(path.trim_start_matches('/'));
    if path.is_dir() {
        path.push("index.html");
    }
    // Error ignored: a file that cannot be opened is not found.
    let chunks = ReaderStream::new(tokio::fs::File::open(&path).await.ok()?);
    let frames = chunks
        .map_ok(Frame::data)
        .map_err(Box::<dyn std::error::Error + Send + Sync>::from);
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    let content_type = match path.extension().and_then(|extension| extension.to_str()) {
        Some("html" | "htm") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("json") => "application/json",
        Some("svg") => "image/svg+xml",
        Some("wasm") => "application/wasm",
        // Browsers recognize other types by their content.
        _ => return Some(response),
    };
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    Some(response)
}
