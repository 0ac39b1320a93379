//! Termination of the TLS connections of clients.

use std::sync::Arc;

use gateway_core::model::{ACME_PROTOCOL, Certificate, ClientValidation};
use rustls::client::verify_server_name;
use rustls::crypto::ring::Ticketer;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{DistinguishedName, Error, ServerConfig};

use super::client_certificate::Verifier;
use super::{PROVIDER, load_certificate, load_roots};
use crate::BoxError;

/// Compiled [`ServerTls`](gateway_core::model::ServerTls).
pub(crate) struct Terminator {
    /// Settings that offer HTTP/2 and HTTP/1.1.
    pub(crate) http: Arc<ServerConfig>,
    /// Settings without an application protocol.
    pub(crate) stream: Arc<ServerConfig>,
    pub(crate) client_validation: Option<Arc<ClientValidation>>,
    /// Verifier for after the handshake, if that validation has a policy.
    pub(crate) verifier: Option<Verifier>,
}

/// Certificates of a virtual host, in the order of preference.
#[derive(Debug)]
struct Certificates(Vec<Arc<CertifiedKey>>);

/// Asks clients for a certificate of these issuers, but also accepts any other, or none.
#[derive(Debug)]
struct AcceptAnyClient(Vec<DistinguishedName>);

// === impl Terminator ===

impl Terminator {
    pub(crate) fn new(
        keys: Vec<Arc<CertifiedKey>>,
        validation: Option<&ClientValidation>,
    ) -> Result<Terminator, BoxError> {
        let mut stream = server_config(keys, validation)?;
        // Each host has its own ticket key, so that a session cannot be resumed on a host that
        // validates clients differently.
        stream.ticketer = Ticketer::new()?;
        let mut http = stream.clone();
        http.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];

        let client_validation = validation.cloned().map(Arc::new);
        let mut verifier = None;
        if let Some(validation) = &client_validation
            && let Some(policy) = &validation.policy
        {
            verifier = Some(Verifier::new(validation.clone(), policy)?);
        }

        Ok(Terminator {
            http: Arc::new(http),
            stream: Arc::new(stream),
            verifier,
            client_validation,
        })
    }
}

/// Returns the settings for a handshake that answers a TLS-ALPN-01 challenge.
pub(crate) fn acme_config(certificate: &Certificate) -> Result<Arc<ServerConfig>, BoxError> {
    let mut config = server_config(vec![load_certificate(certificate)?], None)?;
    config.alpn_protocols = vec![ACME_PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}

fn server_config(
    keys: Vec<Arc<CertifiedKey>>,
    validation: Option<&ClientValidation>,
) -> Result<ServerConfig, BoxError> {
    let verifier: Arc<dyn ClientCertVerifier> = match validation {
        // With a policy, the certificate is verified after the handshake instead, so that a refused
        // client receives an HTTP error.
        Some(validation) if validation.insecure_fallback || validation.policy.is_some() => {
            Arc::new(AcceptAnyClient(load_roots(&validation.ca_pem)?.subjects()))
        }
        Some(validation) => WebPkiClientVerifier::builder_with_provider(
            load_roots(&validation.ca_pem)?,
            PROVIDER.clone(),
        )
        .build()?,
        None => WebPkiClientVerifier::no_client_auth(),
    };

    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(Certificates(keys)));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(config)
}

// === impl Certificates ===

impl ResolvesServerCert for Certificates {
    /// Selects the first certificate that is valid for the server name, or else the first
    /// certificate.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let Certificates(keys) = self;
        if keys.len() > 1
            && let Some(name) = hello.server_name()
            && let Ok(name) = ServerName::try_from(name)
            && let Some(key) = keys.iter().find(|key| check_name(key, &name).is_ok())
        {
            return Some(key.clone());
        }
        keys.first().cloned()
    }
}

/// Checks that a certificate is valid for a server name.
fn check_name(key: &CertifiedKey, name: &ServerName<'_>) -> Result<(), Error> {
    let certificate = ParsedCertificate::try_from(key.end_entity_cert()?)?;
    verify_server_name(&certificate, name)
}

// === impl AcceptAnyClient ===

impl ClientCertVerifier for AcceptAnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.0
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    hosthttp::verify_handshake_signatures!();
}
