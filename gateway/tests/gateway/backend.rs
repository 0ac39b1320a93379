//! Backend for HTTP/1.1 and HTTP/2. The path of a request selects its behaviour.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

type Body = UnsyncBoxBody<Bytes, hyper::Error>;
type Log = Arc<Mutex<Vec<String>>>;

pub struct Backend {
    pub address: SocketAddr,
    log: Log,
    _task: AbortOnDropHandle<()>,
}

impl Backend {
    pub async fn start() -> Backend {
        Backend::with_tls(None).await
    }

    pub async fn with_tls(tls: Option<TlsAcceptor>) -> Backend {
        Backend::on(TcpListener::bind("127.0.0.1:0").await.unwrap(), tls)
    }

    pub fn on(listener: TcpListener, tls: Option<TlsAcceptor>) -> Backend {
        let address = listener.local_addr().unwrap();
        let log = Log::default();
        let shared = log.clone();
        let task = tokio::spawn(async move {
            for number in 0.. {
                let (stream, _) = listener.accept().await.unwrap();
                let tls = tls.clone();
                let log = shared.clone();
                stream.set_nodelay(true).unwrap();
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => serve(tls.accept(stream).await.ok()?, number, log).await,
                        None => serve(stream, number, log).await,
                    }
                });
            }
        });
        Backend {
            address,
            log,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns `METHOD PATH BODY` of each complete request so far.
    pub fn requests(&self) -> Vec<String> {
        self.log.lock().clone()
    }
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    number: u32,
    log: Log,
) -> Option<()> {
    let service = service_fn(move |request| respond(request, number, log.clone()));
    let builder = auto::Builder::new(TokioExecutor::new());
    builder
        .serve_connection_with_upgrades(TokioIo::new(stream), service)
        .await
        .ok()
}

/// Responds with the line in the log, the headers of the request as `echo-NAME`, and the number of
/// the connection.
async fn respond(
    mut request: Request<Incoming>,
    number: u32,
    log: Log,
) -> Result<Response<Body>, hyper::Error> {
    let full = |text: String| {
        Full::from(text)
            .map_err(|never: Infallible| match never {})
            .boxed_unsync()
    };
    let mut response = Response::builder().header("backend-connection", number);
    for (name, value) in request.headers() {
        response = response.header(format!("echo-{name}"), value);
    }
    let path = request.uri().path().to_owned();
    if request.headers().contains_key("upgrade") {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
            tokio::io::copy(&mut reader, &mut writer).await
        });
        let response = response
            .status(101)
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        return Ok(response.body(full(String::new())).unwrap());
    }
    if path == "/early" {
        tokio::spawn(request.into_body().collect());
        return Ok(response.body(full(String::new())).unwrap());
    }
    if path == "/stream" {
        let trailers = [("grpc-status".parse().unwrap(), 0.into())]
            .into_iter()
            .collect();
        let body = request
            .into_body()
            .with_trailers(async { Some(Ok(trailers)) });
        return Ok(response.body(body.boxed_unsync()).unwrap());
    }
    let method = request.method().clone();
    let body = request.into_body().collect().await?.to_bytes();
    let line = format!("{method} {path} {}", String::from_utf8_lossy(&body));
    let is_first = {
        let mut log = log.lock();
        log.push(line.clone());
        log.iter().filter(|earlier| **earlier == line).count() == 1
    };
    let body = match path.as_str() {
        "/hang" => std::future::pending().await,
        // `map_frame` hides the length, so the gateway has to wait for the end.
        "/hang-in-body" => full(line)
            .with_trailers(std::future::pending())
            .map_frame(|frame| frame)
            .boxed_unsync(),
        _ => full(line),
    };
    let response = match path.as_str() {
        "/fail" => response.status(500),
        "/fail-once" if is_first => response.status(500),
        "/loop" => response
            .status(302)
            .header("location", "http://a.test/loop"),
        _ => response,
    };
    Ok(response.body(body).unwrap())
}
