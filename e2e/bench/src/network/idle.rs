//! TLS connections that send one request and then stay open, as those of browsers do.

use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http::{Request, header};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::backend::BODY_BYTES;

/// Number of connections that are opened at the same time.
const CONCURRENCY: usize = 16;

/// Version of HTTP.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http1,
    Http2,
}

/// Settings of the connections.
pub struct Client {
    host: &'static str,
    tls: TlsConnector,
    protocol: Protocol,
}

/// Connection that is closed when it is dropped.
pub enum Connection {
    Http1(http1::SendRequest<Empty<Bytes>>),
    Http2(http2::SendRequest<Empty<Bytes>>),
}

// === impl Client ===

impl Client {
    /// Creates a client that trusts only `certificate`.
    pub fn new(
        host: &'static str,
        certificate: &CertificateDer<'_>,
        protocol: Protocol,
    ) -> Result<Client> {
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone())?;
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_root_certificates(roots)
                .with_no_client_auth();
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![
            if protocol == Protocol::Http2 {
                "h2"
            } else {
                "http/1.1"
            }
            .into(),
        ];
        Ok(Client {
            host,
            tls: Arc::new(config).into(),
            protocol,
        })
    }

    /// Opens `count` connections.
    pub async fn open_many(&self, address: &str, count: usize) -> Result<Vec<Connection>> {
        futures::stream::iter(0..count)
            .map(|_| self.open(address))
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await
    }

    /// Opens a connection. Fails unless its request gets the response of the backend.
    pub async fn open(&self, address: &str) -> Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = TokioIo::new(self.tls.connect(self.host.try_into()?, stream).await?);
        let (response, connection) = match self.protocol {
            Protocol::Http1 => {
                let (mut sender, connection) = http1::handshake(stream).await?;
                tokio::spawn(connection);
                let request = Request::get("/")
                    .header(header::HOST, self.host)
                    .body(Empty::new())?;
                (
                    sender.send_request(request).await?,
                    Connection::Http1(sender),
                )
            }
            Protocol::Http2 => {
                let (mut sender, connection) =
                    http2::handshake(TokioExecutor::new(), stream).await?;
                tokio::spawn(connection);
                let request = Request::get(format!("https://{}/", self.host)).body(Empty::new())?;
                (
                    sender.send_request(request).await?,
                    Connection::Http2(sender),
                )
            }
        };
        let status = response.status();
        let length = response.into_body().collect().await?.to_bytes().len();
        ensure!(
            status.is_success() && length == BODY_BYTES,
            "status {status} with {length} bytes"
        );
        Ok(connection)
    }
}

// === impl Connection ===

impl Connection {
    /// Whether the server has closed the connection.
    pub fn is_closed(&self) -> bool {
        match self {
            Connection::Http1(sender) => sender.is_closed(),
            Connection::Http2(sender) => sender.is_closed(),
        }
    }
}
