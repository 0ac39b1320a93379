//! Opens the gRPC connections of tunnels and heartbeats to the servers.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint};

use crate::config::TunnelConfig;

/// Interval of keep-alives on an idle connection.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout of the TCP handshake. A new attempt finds a returning server sooner than the kernel's
/// retransmissions.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the TLS handshake. The host has answered, so a new attempt would only add to its load.
const TLS_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for the certificate files. After that, their previous content is used.
const READ_TIMEOUT: Duration = Duration::from_millis(200);
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// HTTP/2 flow control window of a connection. It is large, so that the windows of stalled sessions
/// cannot use it up.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

type Credentials = (
    rustls::RootCertStore,
    Vec<CertificateDer<'static>>,
    PrivateKeyDer<'static>,
);

/// Reason why a connection cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("the certificate of the node has not been read yet")]
    NotRead,
    #[error("{}: {cause}", .path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Pem(#[from] pem::Error),
    #[error("the node has no private key")]
    NoKey,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
}

/// Connects to one server, again and again. It never blocks its thread.
pub(crate) struct ServerConnector {
    config: TunnelConfig,
    /// Last usable content of the certificate files.
    tls: Option<TlsConnector>,
    /// Read of the certificate files that is in progress.
    reading: Option<JoinHandle<Result<TlsConnector, ConnectError>>>,
    backoff: Duration,
    connected_at: Option<Instant>,
}

/// Runs a task for each server in the list, until the future is dropped.
pub(crate) async fn for_each_server<F>(
    mut servers: watch::Receiver<Vec<TunnelConfig>>,
    task: impl Fn(TunnelConfig) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let mut tasks: HashMap<TunnelConfig, AbortOnDropHandle<()>> = HashMap::new();
    loop {
        let wanted = servers.borrow_and_update().clone();
        tasks.retain(|server, _| wanted.contains(server));
        for server in wanted {
            tasks.entry(server).or_insert_with_key(|server| {
                AbortOnDropHandle::new(tokio::spawn(task(server.clone())))
            });
        }
        if servers.changed().await.is_err() {
            // The sender was dropped, so the list of servers is final.
            return std::future::pending().await;
        }
    }
}

// === impl ServerConnector ===

impl ServerConnector {
    pub(crate) fn new(config: TunnelConfig) -> Self {
        Self {
            config,
            tls: None,
            reading: None,
            backoff: MIN_BACKOFF,
            connected_at: None,
        }
    }

    /// Opens a connection, with the current certificate of the node.
    pub(crate) async fn connect(&mut self) -> Result<Channel, ConnectError> {
        let connector = self.tls().await?;
        let name = ServerName::try_from(self.config.server_name.clone())?;
        let address = self.config.address.clone();

        // The scheme is `http` because the connector adds TLS.
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_while_idle(true)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let connect = tower::service_fn(move |_: http::Uri| {
            let connector = connector.clone();
            let name = name.clone();
            let address = address.clone();
            async move {
                handshake(connector, name, &address)
                    .await
                    .map(hyper_util::rt::TokioIo::new)
            }
        });

        let channel = endpoint.connect_with_connector(connect).await?;
        self.connected_at = Some(Instant::now());
        Ok(channel)
    }

    /// Waits before the next attempt. The delay is random, so that not all nodes connect at the
    /// same time.
    pub(crate) async fn back_off(&mut self) {
        // A connection that has lasted for a while resets the backoff.
        if self
            .connected_at
            .take()
            .is_some_and(|at| at.elapsed() >= MAX_BACKOFF)
        {
            self.backoff = MIN_BACKOFF;
        }

        let delay = self.backoff.mul_f64(rand::random_range(0.5..=1.0));
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        tokio::time::sleep(delay).await;
    }

    /// Reads the certificate files. Returns their previous content if the disk stalls or fails.
    async fn tls(&mut self) -> Result<TlsConnector, ConnectError> {
        let config = self.config.clone();
        let reading = self.reading.get_or_insert_with(|| {
            tokio::task::spawn_blocking(move || tls_connector(&config, b"h2"))
        });

        // Failures are not logged, because this also runs on the heartbeat thread, which must not
        // block on a disk.
        let mut error = ConnectError::NotRead;
        if let Ok(read) = timeout(READ_TIMEOUT, reading).await {
            self.reading = None;
            match read.unwrap_or(Err(ConnectError::NotRead)) {
                Ok(tls) => self.tls = Some(tls),
                Err(cause) => error = cause,
            }
        }
        self.tls.clone().ok_or(error)
    }
}

/// Opens one connection for an application protocol, with the current content of the certificate
/// files.
pub(crate) async fn connect_tls(
    config: TunnelConfig,
    protocol: &[u8],
) -> io::Result<TlsStream<TcpStream>> {
    let connector =
        hostfs::blocking::run(|| tls_connector(&config, protocol)).map_err(io::Error::other)?;
    let name = ServerName::try_from(config.server_name).map_err(io::Error::other)?;
    handshake(connector, name, &config.address).await
}

async fn handshake(
    tls: TlsConnector,
    name: ServerName<'static>,
    address: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = connect_tcp(address).await?;
    stream.set_nodelay(true)?;
    timeout(TLS_TIMEOUT, tls.connect(name, stream)).await?
}

/// Connects to the first address of `HOST:PORT` that answers.
async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let mut last_error = io::Error::other("the name has no address");
    for address in tokio::net::lookup_host(address).await? {
        match timeout(TCP_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last_error = error,
            Err(elapsed) => last_error = elapsed.into(),
        }
    }
    Err(last_error)
}

/// Reads the trusted CAs, and the certificate chain and the key of the node.
pub(crate) fn read_credentials(config: &TunnelConfig) -> Result<Credentials, ConnectError> {
    let read = |path: &Path| {
        std::fs::read(path).map_err(|cause| ConnectError::Read {
            path: path.to_owned(),
            cause,
        })
    };
    let ca_bundle = read(&config.ca_file)?;
    let certificate = read(&config.certificate)?;
    let key = read(&config.key)?;

    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&ca_bundle) {
        roots.add(certificate?)?;
    }
    let chain =
        CertificateDer::pem_slice_iter(&certificate).collect::<Result<Vec<CertificateDer>, _>>()?;
    let key = match PrivateKeyDer::from_pem_slice(&key) {
        Err(pem::Error::NoItemsFound) => return Err(ConnectError::NoKey),
        key => key?,
    };
    Ok((roots, chain, key))
}

fn tls_connector(config: &TunnelConfig, protocol: &[u8]) -> Result<TlsConnector, ConnectError> {
    let (roots, chain, key) = read_credentials(config)?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut client = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    client.alpn_protocols = vec![protocol.to_vec()];
    Ok(TlsConnector::from(Arc::new(client)))
}
