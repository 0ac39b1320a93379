//! HTTP server with limits on connections, and a self-signed certificate.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::auth::Refusal;

/// Content type of plain text.
pub const TEXT: &str = "text/plain; charset=utf-8";

/// Maximum number of open connections. Further clients wait.
const MAX_CONNECTIONS: usize = 128;
/// Maximum number of open connections from one IP address. Further ones are closed.
const MAX_CONNECTIONS_PER_SOURCE: usize = 16;
/// Time limit for the TLS handshake, and for waiting for a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(7);
/// Maximum size of the headers of a request.
const MAX_HEADER_BYTES: usize = 32 * 1024;
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(60);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Response with its whole body.
pub type Response = http::Response<Full<Bytes>>;

/// What a port serves.
pub trait Endpoint: Send + Sync + 'static {
    /// Returns the flag with which users choose another port.
    fn flag(&self) -> &'static str;

    /// Returns the host name in the certificate; `None` for HTTP without TLS.
    fn tls_name(&self) -> Option<&str>;

    /// Opens the port.
    fn listen(&self, address: SocketAddr) -> impl Future<Output = io::Result<TcpListener>> + Send;

    /// Handles a request. After a refusal, the connection is closed.
    fn handle(&self, request: Parts) -> impl Future<Output = Result<Response, Refusal>> + Send;
}

/// Reason why a port cannot be opened.
#[derive(Debug, thiserror::Error)]
enum ListenError {
    #[error(transparent)]
    Socket(#[from] io::Error),
    #[error(transparent)]
    Certificate(#[from] rcgen::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// Returns a response with a text.
pub fn respond(status: StatusCode, content_type: &'static str, text: String) -> Response {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Serves a port until the future is dropped. If it cannot be opened, logs a warning and tries again every minute.
pub async fn serve(address: SocketAddr, endpoint: impl Endpoint) {
    let (listener, tls) = loop {
        match listen(&endpoint, address).await {
            Ok(listening) => break listening,
            Err(error) => {
                tracing::warn!(%address, %error, "cannot serve metrics; choose another {}", endpoint.flag())
            }
        }
        tokio::time::sleep(LISTEN_RETRY_INTERVAL).await;
    };
    let endpoint = Arc::new(endpoint);
    let mut sources = Vec::new();
    let mut connections = JoinSet::<io::Result<()>>::new();
    loop {
        tokio::select! {
            Some(ended) = connections.join_next() => if let Ok(Err(error)) = ended {
                tracing::debug!(%address, %error, "a connection has ended");
            },
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, peer)) => {
                    let Some(permit) = admit(&mut sources, peer.ip()) else { continue };
                    let connection = serve_connection(stream, tls.clone(), endpoint.clone());
                    connections.spawn(async move {
                        let _permit = permit;
                        connection.await
                    });
                }
                // For example, the process has too many open files.
                Err(error) => {
                    tracing::warn!(%error, %address, "cannot accept a connection; will retry");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            },
        }
    }
}

/// Returns a permit that counts in `sources` until it is dropped; `None` if `source` has too many connections.
fn admit(sources: &mut Vec<Weak<IpAddr>>, source: IpAddr) -> Option<Arc<IpAddr>> {
    sources.retain(|permit| permit.strong_count() > 0);
    let open = sources
        .iter()
        .filter_map(Weak::upgrade)
        .filter(|address| **address == source)
        .count();
    if open >= MAX_CONNECTIONS_PER_SOURCE {
        return None;
    }
    let permit = Arc::new(source);
    sources.push(Arc::downgrade(&permit));
    Some(permit)
}

/// Opens the port. Its certificate is self-signed, like the certificate of a kubelet with the
/// default configuration.
async fn listen(
    endpoint: &impl Endpoint,
    address: SocketAddr,
) -> Result<(TcpListener, Option<TlsAcceptor>), ListenError> {
    let listener = endpoint.listen(address).await?;
    let Some(name) = endpoint.tls_name() else {
        return Ok((listener, None));
    };
    let identity = rcgen::generate_simple_self_signed([name.to_owned(), address.ip().to_string()])?;
    let tls = rustls::ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ))
    .with_safe_default_protocol_versions()?
    .with_no_client_auth()
    .with_single_cert(vec![identity.cert.into()], identity.signing_key.into())?;
    Ok((listener, Some(TlsAcceptor::from(Arc::new(tls)))))
}

async fn serve_connection(
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    endpoint: Arc<impl Endpoint>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    match tls {
        Some(tls) => {
            serve_http(
                tokio::time::timeout(IDLE_TIMEOUT, tls.accept(stream)).await??,
                endpoint,
            )
            .await
        }
        None => serve_http(stream, endpoint).await,
    }
}

async fn serve_http(stream: impl hosthttp::Stream, endpoint: Arc<impl Endpoint>) -> io::Result<()> {
    let handle = move |request: Request<Incoming>| {
        let endpoint = endpoint.clone();
        async move {
            let response = endpoint.handle(request.into_parts().0).await;
            response.unwrap_or_else(|(status, message)| {
                // A client without permission must not keep one of the connections.
                let mut response = respond(status, TEXT, message);
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
                response
            })
        }
    };

    let mut settings = hosthttp::settings_with_timer();
    settings
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES);
    hosthttp::serve(&settings, stream, handle)
        .await
        .map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_source() {
        let mut sources = Vec::new();
        let source = IpAddr::from([10, 0, 0, 1]);
        let permits: Vec<_> = (0..MAX_CONNECTIONS)
            .filter_map(|_| admit(&mut sources, source))
            .collect();
        assert_eq!(permits.len(), MAX_CONNECTIONS_PER_SOURCE);
        assert!(admit(&mut sources, IpAddr::from([10, 0, 0, 2])).is_some());
        drop(permits);
        assert!(admit(&mut sources, source).is_some());
    }
}
