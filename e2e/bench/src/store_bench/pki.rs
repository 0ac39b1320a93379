//! CA and certificates for three members and a client, and their TLS configuration.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use hyper_util::rt::TokioIo;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use store::{Connector, PEER_PROTOCOL, PeerTls};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::transport::{Channel, Endpoint};

/// Creates a CA and writes `ca.crt`, and `NAME.crt` and `NAME.key` for each name.
pub fn write(folder: &Path, names: &[&str]) -> Result<()> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(DnType::CommonName, "bench CA");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    std::fs::write(folder.join("ca.crt"), ca.pem())?;
    for name in names {
        let key = KeyPair::generate()?;
        let mut params =
            CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, *name);
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        std::fs::write(
            folder.join(format!("{name}.crt")),
            params.signed_by(&key, &ca)?.pem(),
        )?;
        std::fs::write(folder.join(format!("{name}.key")), key.serialize_pem())?;
    }
    Ok(())
}

fn roots(folder: &Path) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(folder.join("ca.crt"))?)?;
    Ok(Arc::new(roots))
}

fn identity(
    folder: &Path,
    name: &str,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let certificate = CertificateDer::from_pem_file(folder.join(format!("{name}.crt")))?;
    Ok((
        vec![certificate],
        PrivateKeyDer::from_pem_file(folder.join(format!("{name}.key")))?,
    ))
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// TLS acceptor of a server that requires client certificates of the CA.
pub fn acceptor(folder: &Path, name: &str) -> Result<TlsAcceptor> {
    let (chain, key) = identity(folder, name)?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots(folder)?, provider()).build()?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec(), PEER_PROTOCOL.to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Mutual TLS client with one certificate.
#[derive(Clone)]
pub struct MtlsConnector(TlsConnector);

impl MtlsConnector {
    /// Connector with the certificate `name`.
    pub fn new(folder: &Path, name: &str) -> Result<Self> {
        let (chain, key) = identity(folder, name)?;
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots(folder)?)
            .with_client_auth_cert(chain, key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self(TlsConnector::from(Arc::new(config))))
    }

    /// gRPC channel to an address.
    pub fn client(&self, address: &str) -> Result<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .with_context(|| format!("invalid address {address}"))?;
        Ok(self.connect(endpoint, address))
    }

    fn connect(&self, endpoint: Endpoint, address: &str) -> Channel {
        let connector = self.0.clone();
        let address = address.to_owned();
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
            let connector = connector.clone();
            let address = address.clone();
            async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                let name = ServerName::try_from("localhost").map_err(std::io::Error::other)?;
                Ok::<_, std::io::Error>(TokioIo::new(connector.connect(name, stream).await?))
            }
        }))
    }
}

impl Connector for MtlsConnector {
    fn tls(&self) -> std::io::Result<PeerTls> {
        let name = ServerName::try_from("localhost").map_err(std::io::Error::other)?;
        Ok(PeerTls {
            config: ClientConfig::clone(self.0.config()),
            name,
        })
    }
}
