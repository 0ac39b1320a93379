//! Opens the connections of probes and lifecycle hooks, from the network of the node.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::tls;
use crate::config::KubeletConfig;
use crate::netns_tcp;

/// Origin and time limit of a probe or hook.
#[derive(Clone, Copy)]
pub(super) struct Dialer<'a> {
    pub(super) node: &'a KubeletConfig,
    pub(super) timeout: Duration,
}

impl Dialer<'_> {
    /// Connects with TLS if there are application protocols to offer, and otherwise with plain TCP.
    pub(super) async fn connect(
        self,
        host: &str,
        port: u16,
        tls_protocols: &[&str],
    ) -> io::Result<Either<TcpStream, Box<TlsStream<TcpStream>>>> {
        let stream = self.connect_tcp(host, port).await?;
        if tls_protocols.is_empty() {
            return Ok(Either::Left(stream));
        }
        let stream = tls::connect_unverified(stream, host, tls_protocols).await?;
        Ok(Either::Right(Box::new(stream)))
    }

    /// Connects to the first address of `host` that accepts the connection.
    pub(super) async fn connect_tcp(self, host: &str, port: u16) -> io::Result<TcpStream> {
        let attempts = async {
            let addresses = self.resolve(host, port).await?;
            // An address that does not respond must leave time for the others.
            let timeout = self.timeout / u32::try_from(addresses.len().max(1)).unwrap_or(u32::MAX);
            let mut failure = io::Error::other("no such host");
            for address in addresses {
                match netns_tcp::connect(self.node.netns.as_deref(), address, timeout).await {
                    Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
                    Err(error) => failure = error,
                }
            }
            Err(failure)
        };

        let error = match tokio::time::timeout(self.timeout, attempts).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error,
            Err(_elapsed) => io::Error::from(io::ErrorKind::TimedOut),
        };
        let message = format!("dial tcp {}: {error}", authority(host, port));
        Err(io::Error::new(error.kind(), message))
    }

    /// Resolves a name with the resolver of the host, which need not know the name of the node.
    async fn resolve(self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if host == self.node.node_name && host != "localhost" {
            return Ok(self
                .node
                .addresses
                .iter()
                .map(|ip| SocketAddr::new(*ip, port))
                .collect());
        }
        Ok(tokio::net::lookup_host((host, port)).await?.collect())
    }
}

/// Returns `host:port`, with brackets around an IPv6 address.
pub(super) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}
