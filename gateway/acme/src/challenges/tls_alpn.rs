//! Checks that an address serves the certificate of a TLS-ALPN-01 challenge (RFC 8737).

use std::net::SocketAddr;
use std::sync::Arc;

use gateway_core::model::{ACME_PROTOCOL, Certificate};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tracing::debug;

/// Returns whether `address` presents `certificate` in a challenge handshake for `hostname`.
pub(super) async fn probe(address: SocketAddr, hostname: &str, certificate: &Certificate) -> bool {
    match handshake(address, hostname, certificate).await {
        Ok(()) => true,
        Err(error) => {
            debug!(%error, %address, hostname, "a TLS-ALPN-01 challenge is not served yet");
            false
        }
    }
}

/// Performs a handshake that accepts only `certificate`.
async fn handshake(
    address: SocketAddr,
    hostname: &str,
    certificate: &Certificate,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let expected = CertificateDer::from_pem_slice(certificate.chain_pem.as_bytes())?;
    // Signatures are not verified: the connection carries no data, and rustls cannot parse a
    // certificate with the critical extension of the challenge.
    let mut config = hosthttp::unauthenticated_tls(Some(expected), &[])?;
    config.alpn_protocols = vec![ACME_PROTOCOL.to_vec()];

    let name = ServerName::try_from(hostname.to_owned())?;
    let stream = TcpStream::connect(address).await?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, KeyPair};
    use rustls::ServerConfig;
    use rustls::crypto::ring::default_provider;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// Returns the certificate of a challenge, and a server for it.
    fn challenge() -> (Certificate, TlsAcceptor) {
        let mut params = CertificateParams::new(["a.example".to_owned()]).unwrap();
        params
            .custom_extensions
            .push(CustomExtension::new_acme_identifier(&[0; 32]));
        let key = KeyPair::generate().unwrap();
        let provider = Arc::new(default_provider());
        let issued = params.self_signed(&key).unwrap();
        let signer = provider
            .key_provider
            .load_private_key(PrivateKeyDer::Pkcs8(key.serialize_der().into()));
        let served = SingleCertAndKey::from(CertifiedKey::new(
            vec![issued.der().clone()],
            signer.unwrap(),
        ));
        let builder =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = builder
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(served));
        (
            Certificate {
                chain_pem: issued.pem(),
                key_pem: String::new(),
            },
            Arc::new(config).into(),
        )
    }

    #[tokio::test]
    async fn only_the_certificate_of_the_challenge_counts() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (served, acceptor) = challenge();
        for (expected, result) in [(served, true), (challenge().0, false)] {
            let server = async { acceptor.accept(listener.accept().await.unwrap().0).await };
            let client = probe(listener.local_addr().unwrap(), "a.example", &expected);
            assert_eq!(tokio::join!(server, client).1, result);
        }
    }
}
