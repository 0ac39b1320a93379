//! Connections to webhooks and aggregated APIs: TLS over TCP, or over the tunnel of the node that
//! runs the pod.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use apiserver_core::webhook_calls::{Endpoint, WebhookRoute};
use arc_swap::ArcSwap;
use http::Uri;
use hyper::body::Body;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use proto::tunnel::{Connect, session_request};
use rand::seq::SliceRandom as _;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::tunnel::TunnelRegistry;

/// Port of an HTTPS URL that names no port.
const HTTPS_PORT: u16 = 443;
/// How long an unused connection stays open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens connections for one webhook.
#[derive(Clone)]
pub(crate) struct WebhookConnector {
    tunnels: Arc<TunnelRegistry>,
    route: Arc<ArcSwap<WebhookRoute>>,
    tls: Arc<ClientConfig>,
}

/// Connection, with or without TLS.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Open connection to a webhook.
type WebhookStream = Box<dyn ByteStream>;

// === impl WebhookConnector ===

impl WebhookConnector {
    /// Returns an HTTP client that reuses the connections of a new connector.
    pub(crate) fn client<B: Body<Data: Send> + Send>(
        tunnels: &Arc<TunnelRegistry>,
        route: Arc<ArcSwap<WebhookRoute>>,
        tls: ClientConfig,
    ) -> Client<WebhookConnector, B> {
        Client::builder(TokioExecutor::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_timer(TokioTimer::new())
            .build(WebhookConnector {
                tunnels: tunnels.clone(),
                route,
                tls: Arc::new(tls),
            })
    }

    async fn connect(self, uri: Uri) -> io::Result<TokioIo<WebhookStream>> {
        let host = uri
            .host()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .to_owned();
        let port = uri.port_u16().unwrap_or(HTTPS_PORT);

        let route = self.route.load_full();
        let transport: Box<dyn ByteStream> = match &*route {
            WebhookRoute::Host => Box::new(TcpStream::connect((host.as_str(), port)).await?),
            WebhookRoute::ExternalName(name) => {
                Box::new(TcpStream::connect((name.as_str(), port)).await?)
            }
            WebhookRoute::Endpoints(endpoints) => self.connect_to_any(endpoints).await?,
        };

        // Whatever the route, the certificate must be valid for the host in the URL.
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let connector = TlsConnector::from(self.tls);
        let stream: WebhookStream = Box::new(connector.connect(name, transport).await?);
        Ok(TokioIo::new(stream))
    }

    /// Tries the endpoints in random order, and returns the first connection that succeeds.
    async fn connect_to_any(&self, endpoints: &[Endpoint]) -> io::Result<Box<dyn ByteStream>> {
        let mut candidates: Vec<&Endpoint> = endpoints.iter().collect();
        candidates.shuffle(&mut rand::rng());

        let mut last_error = io::Error::from(io::ErrorKind::NotConnected);
        for endpoint in candidates {
            match self.connect_to_endpoint(endpoint).await {
                Ok(transport) => return Ok(transport),
                Err(error) => {
                    tracing::debug!(%error, ip = %endpoint.ip, "skipping an unreachable endpoint");
                    last_error = error;
                }
            }
        }
        Err(last_error)
    }

    /// Connects through the tunnel of the endpoint's node, or directly if the endpoint has no node.
    async fn connect_to_endpoint(&self, endpoint: &Endpoint) -> io::Result<Box<dyn ByteStream>> {
        let Endpoint { node, ip, port } = endpoint;
        let Some(node) = node else {
            return Ok(Box::new(TcpStream::connect((*ip, *port)).await?));
        };

        let dial = session_request::Request::Connect(Connect {
            address: ip.to_string(),
            port: (*port).into(),
        });
        let session = self.tunnels.open(node, dial).await;
        let session =
            session.map_err(|error| io::Error::other(format!("dial tcp {ip}:{port}: {error}")))?;
        Ok(Box::new(session.into_pipe()))
    }
}

impl tower::Service<Uri> for WebhookConnector {
    type Response = TokioIo<WebhookStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<WebhookStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

// === impl WebhookStream ===

impl Connection for Box<dyn ByteStream + '_> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
