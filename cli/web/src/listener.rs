//! Accepts a bounded number of connections, with or without TLS.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use kubectl::error::{Error, Result};
use kubectl::report;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

/// Maximum number of connections without a login. The oldest makes room, so idle ones cannot lock users out.
const MAX_UNAUTHENTICATED: usize = 512;
/// Time for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a connection could not be accepted, for example for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);

/// Files of a serving certificate.
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl TlsFiles {
    /// Reads the files. Fails if they are invalid or do not belong together.
    pub fn load(&self) -> Result<TlsAcceptor> {
        let load = || -> Result<_, Box<dyn std::error::Error>> {
            let chain =
                CertificateDer::pem_file_iter(&self.certificate)?.collect::<Result<_, _>>()?;
            let builder = rustls::ServerConfig::builder().with_no_client_auth();
            Ok(builder.with_single_cert(chain, PrivateKeyDer::from_pem_file(&self.key)?)?)
        };
        let certificate = self.certificate.display();
        let key = self.key.display();
        let failure = |error| {
            Error::Message(format!(
                "cannot load the certificate {certificate} with the key {key}: {error}"
            ))
        };
        Ok(Arc::new(load().map_err(failure)?).into())
    }
}

/// Serves connections for ever.
pub async fn serve(listener: TcpListener, tls: Option<TlsFiles>, router: Router) -> Infallible {
    // A connection leaves its task when it becomes a WebSocket, which needs a login.
    let mut unauthenticated: Vec<JoinHandle<()>> = Vec::new();
    let mut has_reported = false;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                report!("error: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let acceptor = tls.as_ref().map(TlsFiles::load).transpose();
        if let (Err(error), false) = (&acceptor, has_reported) {
            error.print();
        }
        has_reported = acceptor.is_err();
        let Ok(acceptor) = acceptor else { continue };
        // Without it, the echo of a terminal is only slower.
        let _ = stream.set_nodelay(true);
        unauthenticated.retain(|task| !task.is_finished());
        if unauthenticated.len() >= MAX_UNAUTHENTICATED {
            unauthenticated.remove(0).abort();
        }
        let router = router.clone();
        unauthenticated.push(tokio::spawn(async move {
            let Some(acceptor) = acceptor else {
                return serve_http(stream, router).await;
            };
            if let Ok(Ok(stream)) = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
                serve_http(stream, router).await;
            }
        }));
    }
}

async fn serve_http(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, router: Router) {
    let service = TowerToHyperService::new(router);
    let connection = hosthttp::serve(&hosthttp::settings_with_timer(), stream, move |request| {
        let response = service.call(request);
        async move { response.await.unwrap_or_else(|never| match never {}) }
    });
    // An error only means that the client has left or has sent no valid HTTP.
    let _ = connection.await;
}
