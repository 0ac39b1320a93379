//! `proxy`: a local HTTP server that passes requests to the API server, with the user's credentials.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use client::{Client, ResponseBody};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Error, Result};
use super::printers::print_line;
use crate::help::examples;

mod filter;
mod static_files;

/// Maximum size of the body of a request.
const MAX_BODY_BYTES: usize = 64 << 20;
/// Delay after a connection could not be accepted, for example for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);

/// Serve the API on a local port, with your credentials
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Serve the API at http://127.0.0.1:8001", "orlop proxy"),
    ("Allow only reading, on a free port", "orlop proxy --port 0 --reject-methods POST,PUT,PATCH,DELETE"),
]))]
pub struct ProxyArgs {
    /// IP address to listen on
    #[arg(long, default_value = "127.0.0.1")]
    address: String,
    /// Port to listen on; 0 chooses a free one
    #[arg(short, long, default_value_t = 8001)]
    port: u16,
    /// Listen on this Unix socket, which only you can use, instead of a port
    #[arg(short, long, value_name = "PATH", conflicts_with = "port")]
    unix_socket: Option<PathBuf>,
    /// Path below which the API is served
    #[arg(long, value_name = "PATH", default_value = "/")]
    api_prefix: String,
    /// Put the path of the server's URL before the path of each request
    #[arg(long)]
    append_server_path: bool,
    /// Also serve the files of this directory
    #[arg(short, long, value_name = "DIR")]
    www: Option<PathBuf>,
    /// Path below which the files of --www are served
    #[arg(short = 'P', long, value_name = "PATH", default_value = "/static/")]
    www_prefix: String,
    #[command(flatten)]
    filter: filter::FilterArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Handler of requests. The prefixes do not end with a slash.
struct Proxy {
    client: Client,
    filter: filter::FilterArgs,
    api_prefix: String,
    www: Option<PathBuf>,
    www_prefix: String,
}

/// Runs `proxy`.
pub async fn run(arguments: &ProxyArgs) -> Result<()> {
    let mut client = CliSession::open(&arguments.connection, "kubectl")
        .await?
        .client;
    let url = client.server_url().unwrap_or_default();
    let origin = url.split('/').take(3).collect::<Vec<_>>().join("/");
    if !arguments.append_server_path && origin != url.trim_end_matches('/') {
        report!(
            "Warning: the server's URL has a path, which is only used with --append-server-path"
        );
        let mut connection = arguments.connection.clone();
        connection.server = Some(origin);
        client = CliSession::open(&connection, "kubectl").await?.client;
    }
    if let Some(directory) = arguments
        .www
        .as_ref()
        .filter(|directory| !directory.is_dir())
    {
        return Err(Error::Message(format!(
            "--www: {} is not a directory",
            directory.display()
        )));
    }
    let proxy = Arc::new(Proxy {
        client,
        filter: arguments.filter.clone(),
        api_prefix: arguments.api_prefix.trim_end_matches('/').to_owned(),
        www: arguments.www.clone(),
        www_prefix: arguments.www_prefix.trim_end_matches('/').to_owned(),
    });
    if let Some(path) = &arguments.unix_socket {
        return serve_socket(&proxy, path).await;
    }
    if arguments.filter.disable_filter {
        report!(
            "Warning: without the filter, every web page that you open can use your credentials"
        );
    }
    let address = arguments.address.trim_matches(['[', ']']);
    let port = arguments.port;
    let listener = TcpListener::bind((address, port)).await.map_err(|error| {
        Error::Message(format!(
            "cannot listen on {address}:{port}: {error}; choose another with --address or --port"
        ))
    })?;
    print_line(&format!("Starting to serve on {}", listener.local_addr()?))?;
    loop {
        serve(&proxy, listener.accept().await.map(|(stream, _)| stream)).await;
    }
}

#[cfg(unix)]
async fn serve_socket(proxy: &Arc<Proxy>, path: &Path) -> Result<()> {
    use std::os::unix::fs::FileTypeExt as _;
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if is_socket && tokio::net::UnixStream::connect(path).await.is_err() {
        std::fs::remove_file(path)?;
    }
    let umask = rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    let listener = tokio::net::UnixListener::bind(path);
    rustix::process::umask(umask);
    let listener = listener
        .map_err(|error| Error::Message(format!("cannot listen on {}: {error}", path.display())))?;
    print_line(&format!("Starting to serve on {}", path.display()))?;
    loop {
        serve(proxy, listener.accept().await.map(|(stream, _)| stream)).await;
    }
}

#[cfg(not(unix))]
async fn serve_socket(_: &Arc<Proxy>, _: &Path) -> Result<()> {
    Err(Error::Message(
        "--unix-socket is not supported on this operating system; use --port".to_owned(),
    ))
}

/// Starts a task that serves an accepted connection.
async fn serve(
    proxy: &Arc<Proxy>,
    accepted: std::io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static>,
) {
    let stream = match accepted {
        Ok(stream) => stream,
        Err(error) => {
            report!("error: cannot accept a connection: {error}");
            return tokio::time::sleep(ACCEPT_BACKOFF).await;
        }
    };
    let proxy = Arc::clone(proxy);
    let connection = hosthttp::serve(&hosthttp::settings_with_timer(), stream, move |request| {
        let proxy = Arc::clone(&proxy);
        async move { proxy.route(request).await }
    });
    // An error only means that the client has left or has sent no valid HTTP.
    tokio::spawn(connection);
}

// === impl Proxy ===

impl Proxy {
    async fn route(&self, mut request: Request<Incoming>) -> Response<ResponseBody> {
        let not_found = || text(StatusCode::NOT_FOUND, "404 page not found");
        let uri = request.uri().clone();
        let api_path = below(uri.path(), &self.api_prefix);
        // The longer prefix wins.
        if let (Some(root), Some(path)) = (&self.www, below(uri.path(), &self.www_prefix))
            && (api_path.is_none() || self.www_prefix.len() > self.api_prefix.len())
        {
            return static_files::get(root, path)
                .await
                .unwrap_or_else(not_found);
        }
        let Some(path) = api_path else {
            return not_found();
        };
        // As in kubectl, a prefix that starts with /api selects a part of the API instead of moving all of it.
        let path = if self.api_prefix.starts_with("/api") {
            uri.path()
        } else {
            path
        };
        let host = request
            .headers()
            .get(header::HOST)
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default();
        if !self.filter.accepts(request.method().as_str(), host, path) {
            return text(StatusCode::FORBIDDEN, "Forbidden");
        }
        // The origin is removed, because the API server would compare it with its own address.
        let origin = request.headers_mut().remove(header::ORIGIN);
        let is_cross_site = request
            .headers()
            .get("sec-fetch-site")
            .is_some_and(|site| site == "cross-site");
        // Browsers send no origin for links and images. It then counts as `null`.
        let origin = origin
            .as_ref()
            .map(http::HeaderValue::as_bytes)
            .or(is_cross_site.then_some("null".as_bytes()));
        if origin.is_some_and(|origin| !self.filter.accepts_origin(origin)) {
            return text(
                StatusCode::FORBIDDEN,
                "Forbidden: the origin does not match --accept-hosts",
            );
        }
        let target = uri
            .query()
            .map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        self.forward(request, &target).await
    }

    async fn forward(
        &self,
        mut request: Request<Incoming>,
        target: &str,
    ) -> Response<ResponseBody> {
        let downstream = hyper::upgrade::on(&mut request);
        let (mut parts, body) = request.into_parts();
        let Ok(uri) = target.parse::<http::Uri>() else {
            return text(StatusCode::BAD_REQUEST, "invalid path");
        };
        let Some(body) = read_body(body).await else {
            return text(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the body is incomplete or too large",
            );
        };
        parts.uri = uri;
        parts.version = http::Version::HTTP_11;
        parts.extensions.clear();
        parts.headers.remove(header::HOST);
        parts.headers.remove(header::EXPECT);
        remove_hop_by_hop_headers(&mut parts.headers);
        let mut response = match self
            .client
            .send(Request::from_parts(parts, kube::client::Body::from(body)))
            .await
        {
            Ok(response) => response,
            Err(error) => {
                let reason = format!(
                    "error while proxying request: {}",
                    hosthttp::with_causes(&error)
                );
                report!("{reason}");
                return text(StatusCode::BAD_GATEWAY, &reason);
            }
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let upstream = hyper::upgrade::on(&mut response);
            tokio::spawn(async move {
                if let (Ok(downstream), Ok(upstream)) = (downstream.await, upstream.await) {
                    let mut downstream = TokioIo::new(downstream);
                    let mut upstream = TokioIo::new(upstream);
                    // After an error both connections are closed, which tells both sides.
                    let _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await;
                }
            });
        }
        remove_hop_by_hop_headers(response.headers_mut());
        response
    }
}

async fn read_body(body: Incoming) -> Option<Bytes> {
    // Error ignored: the caller refuses a request whose body cannot be read.
    let collected = Limited::new(body, MAX_BODY_BYTES).collect().await.ok()?;
    Some(collected.to_bytes())
}

/// Returns the rest of a path after a prefix of whole segments, starting with a slash.
fn below<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    path.strip_prefix(prefix)
        .filter(|rest| rest.starts_with('/'))
}

/// Removes the headers that concern only one connection (RFC 9110, section 7.6.1), except the
/// headers of an upgrade.
fn remove_hop_by_hop_headers(headers: &mut HeaderMap) {
    for name in [
        "keep-alive",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "transfer-encoding",
    ] {
        headers.remove(name);
    }
    if !headers.contains_key(header::UPGRADE) {
        headers.remove(header::CONNECTION);
    }
}

fn text(status: StatusCode, line: &str) -> Response<ResponseBody> {
    let body = Full::new(Bytes::from(format!("{line}\n")));
    let mut response: Response<ResponseBody> =
        Response::new(body.map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = status;
    response
}
