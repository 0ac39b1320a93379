//! TLS for probes and lifecycle hooks, which accept every certificate.

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{InvalidMessage, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Opens a TLS connection without authenticating the server. `protocols` are offered with ALPN.
pub(super) async fn connect_unverified(
    stream: TcpStream,
    host: &str,
    protocols: &[&str],
) -> io::Result<TlsStream<TcpStream>> {
    // The signature of an unverified key proves nothing. Checking it would only fail for
    // certificates that the kubelet accepts and rustls cannot use: X.509 version 1, unknown
    // critical extensions, short RSA keys and the curve P-521.
    let mut client = hosthttp::unauthenticated_tls(None, &[SignatureScheme::ECDSA_NISTP521_SHA512])
        .map_err(io::Error::other)?;
    client.alpn_protocols = protocols
        .iter()
        .map(|name| name.as_bytes().to_vec())
        .collect();
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(client))
        .connect(name, stream)
        .await
}

/// Whether a handshake failed because the server does not speak TLS.
pub(super) fn is_plaintext_response(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(rustls::Error::InvalidMessage(
            InvalidMessage::InvalidContentType
        ))
    )
}

#[cfg(test)]
mod tests {
    use rustls::sign::{CertifiedKey, SingleCertAndKey};

    use super::*;

    #[tokio::test]
    async fn certificate_is_not_even_parsed() {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key = provider
            .key_provider
            .load_private_key(rcgen::KeyPair::generate().unwrap().into())
            .unwrap();
        let identity =
            SingleCertAndKey::from(CertifiedKey::new(vec![b"not X.509".to_vec().into()], key));
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(identity));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let server = tokio_rustls::TlsAcceptor::from(Arc::new(config))
            .accept(listener.accept().await.unwrap().0);
        tokio::try_join!(server, connect_unverified(client, "127.0.0.1", &["h2"])).unwrap();
    }
}
