//! TLS connections to backends, and the validation of their certificates.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gateway_core::model::BackendTls;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tracing::debug;
use x509_parser::extensions::GeneralName;

use super::{PROVIDER, load_roots};
use crate::BoxError;

/// Compiled [`BackendTls`], or the reason why the settings are invalid. With invalid settings all
/// connections fail, because they must not fall back to plain text.
pub(crate) struct Connector(Result<(TlsConnector, ServerName<'static>), BoxError>);

/// Verifier for the certificates of backends.
#[derive(Debug)]
struct Verifier {
    /// Trusted CA certificates. With `None`, any certificate is accepted.
    roots: Option<Arc<RootCertStore>>,
    /// DNS names and URIs that replace the server name in the validation.
    subject_alt_names: Vec<String>,
}

// === impl Connector ===

impl Connector {
    /// Compiles the settings. `key` is the client certificate that they name, if it is valid.
    pub(crate) fn new(settings: &BackendTls, key: Option<Arc<CertifiedKey>>) -> Connector {
        Connector(Self::compile(settings, key))
    }

    fn compile(
        settings: &BackendTls,
        key: Option<Arc<CertifiedKey>>,
    ) -> Result<(TlsConnector, ServerName<'static>), BoxError> {
        let roots = if settings.skip_verification {
            None
        } else {
            Some(load_roots(&settings.ca_pem)?)
        };
        let verifier = Verifier {
            roots,
            subject_alt_names: settings.subject_alt_names.clone(),
        };

        let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match (key, &settings.client_certificate) {
            (Some(key), _) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
            }
            (None, Some(name)) => {
                return Err(format!("the client certificate {name} is unusable").into());
            }
            (None, None) => builder.with_no_client_auth(),
        };

        // rustls stores sessions by server name, so it would offer one endpoint's session to
        // another.
        config.resumption = Resumption::disabled();

        // To send no server name, pass an IP address to rustls.
        let name = if settings.skip_verification && settings.server_name.is_empty() {
            ServerName::from(IpAddr::from(Ipv4Addr::UNSPECIFIED))
        } else {
            ServerName::try_from(settings.server_name.clone())?
        };
        Ok((TlsConnector::from(Arc::new(config)), name))
    }

    /// Makes the handshake, in which it offers the application protocol `alpn`.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        alpn: Option<&[u8]>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let invalid = |error| {
            io::Error::other(format!(
                "the TLS settings of the service are invalid: {error}"
            ))
        };
        let (connector, name) = self.0.as_ref().map_err(invalid)?;
        connector
            .with_alpn(alpn.into_iter().map(<[u8]>::to_vec).collect())
            .connect(name.clone(), stream)
            .await
    }
}

// === impl Verifier ===

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };

        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)?;

        let has_name = |name: &String| {
            ServerName::try_from(name.as_str())
                .is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
                || has_literal_name(end_entity, name)
        };
        if self.subject_alt_names.is_empty() {
            verify_server_name(&parsed, server_name)?;
        } else if !self.subject_alt_names.iter().any(has_name) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    hosthttp::verify_handshake_signatures!();
}

/// Whether a certificate has exactly this URI or DNS name, which can be a wildcard.
fn has_literal_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(certificate) else {
        debug!(
            name,
            "cannot parse a backend's certificate; treating the name as missing"
        );
        return false;
    };
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return false;
    };

    extension
        .value
        .general_names
        .iter()
        .any(|alt_name| match alt_name {
            GeneralName::URI(text) | GeneralName::DNSName(text) => *text == name,
            _ => false,
        })
}
