//! The kubelet port, where Prometheus and metrics-server scrape a node: HTTPS with bearer tokens.

use std::convert::Infallible;
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::auth::DelegatingAuth;
use super::{TEXT, handle_request, respond};
use crate::config::KubeletConfig;
use crate::netns_tcp;
use crate::pod_manager::PodManager;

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

type AnyError = Box<dyn Error + Send + Sync>;

/// Serves the kubelet port, if the node has one, until the task is dropped. Pods also run if it cannot be opened.
pub(crate) async fn run(pods: Arc<PodManager>) {
    let config = &pods.node.config;
    let Some(address) = config.addresses.first().copied().zip(config.port).map(SocketAddr::from) else {
        return;
    };
    let (listener, tls) = loop {
        match listen(config, address).await {
            Ok(listening) => break listening,
            Err(error) => {
                tracing::warn!(%address, %error, "cannot serve metrics; choose another --kubelet-port")
            }
        }
        tokio::time::sleep(LISTEN_RETRY_INTERVAL).await;
    };
    let auth = Arc::new(DelegatingAuth::new(pods.node.client.clone(), config.node_name.clone()));
    let mut sources = Vec::new();
    let mut connections = JoinSet::<Result<(), AnyError>>::new();
    loop {
        tokio::select! {
            Some(ended) = connections.join_next() => if let Ok(Err(error)) = ended {
                tracing::debug!(%error, "a connection to the kubelet port has ended");
            },
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, peer)) => {
                    let Some(permit) = admit(&mut sources, peer.ip()) else { continue };
                    let connection = serve(stream, tls.clone(), auth.clone(), pods.clone());
                    connections.spawn(async move {
                        let _permit = permit;
                        connection.await
                    });
                }
                // For example, the process has too many open files.
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
            },
        }
    }
}

/// Returns a permit that counts in `sources` until it is dropped; `None` if `source` has too many connections.
fn admit(sources: &mut Vec<Weak<IpAddr>>, source: IpAddr) -> Option<Arc<IpAddr>> {
    sources.retain(|permit| permit.strong_count() > 0);
    let open = sources.iter().filter_map(Weak::upgrade).filter(|address| **address == source).count();
    if open >= MAX_CONNECTIONS_PER_SOURCE {
        return None;
    }
    let permit = Arc::new(source);
    sources.push(Arc::downgrade(&permit));
    Some(permit)
}

/// Opens the port. Its certificate is self-signed, like that of a kubelet with the default configuration.
async fn listen(config: &KubeletConfig, address: SocketAddr) -> Result<(TcpListener, TlsAcceptor), AnyError> {
    let listener = netns_tcp::listen(config.netns.as_deref(), address).await?;
    let identity = rcgen::generate_simple_self_signed([config.node_name.clone(), address.ip().to_string()])?;
    let tls = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.into()], identity.signing_key.into())?;
    Ok((listener, TlsAcceptor::from(Arc::new(tls))))
}

async fn serve(
    stream: TcpStream,
    tls: TlsAcceptor,
    auth: Arc<DelegatingAuth>,
    pods: Arc<PodManager>,
) -> Result<(), AnyError> {
    stream.set_nodelay(true)?;
    let stream = tokio::time::timeout(IDLE_TIMEOUT, tls.accept(stream)).await??;
    let service = service_fn(move |request: Request<Incoming>| {
        let (auth, pods) = (auth.clone(), pods.clone());
        async move {
            let path = request.uri().path();
            Ok::<_, Infallible>(match auth.check(request.headers(), path).await {
                Ok(()) => handle_request(request.method(), path, &pods).await,
                Err((status, message)) => {
                    // A client without permission must not keep one of the connections.
                    let mut response = respond(status, TEXT, message);
                    response
                        .headers_mut()
                        .insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
                    response
                }
            })
        }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
    Ok(server.serve_connection(TokioIo::new(stream), service).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_source() {
        let (mut sources, source) = (Vec::new(), IpAddr::from([10, 0, 0, 1]));
        let permits: Vec<_> = (0..MAX_CONNECTIONS).filter_map(|_| admit(&mut sources, source)).collect();
        assert_eq!(permits.len(), MAX_CONNECTIONS_PER_SOURCE);
        assert!(admit(&mut sources, IpAddr::from([10, 0, 0, 2])).is_some());
        drop(permits);
        assert!(admit(&mut sources, source).is_some());
    }
}
