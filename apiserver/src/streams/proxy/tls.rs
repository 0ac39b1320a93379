//! TLS to proxied backends, without verification of their certificates. The node's tunnel and the pod's address
//! identify the backend, and most backends have self-signed certificates.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::cert_verifier;

/// Performs the TLS handshake over `io`.
pub(super) async fn connect<S>(io: S, ip: IpAddr) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let config = cert_verifier::for_any_certificate().map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(ServerName::IpAddress(ip.into()), io).await
}
