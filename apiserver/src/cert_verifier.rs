//! TLS client configuration with a custom check of the server's certificate. The handshake signature is verified as
//! usual, so the server must own the certificate's private key.

use std::fmt::Debug;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

/// Certificate that a server presented, with the context of the check.
pub(crate) struct ServerCert<'a> {
    /// End-entity certificate of the server.
    pub(crate) certificate: &'a CertificateDer<'a>,
    /// Intermediate certificates that the server sent.
    pub(crate) intermediates: &'a [CertificateDer<'a>],
    /// Name that the client connects to.
    pub(crate) name: &'a ServerName<'a>,
    /// Stapled OCSP response; empty if there is none.
    pub(crate) ocsp_response: &'a [u8],
    /// Current time.
    pub(crate) now: UnixTime,
}

/// Decides whether a server's certificate is accepted.
pub(crate) trait CertVerifier: Debug + Send + Sync + 'static {
    /// Checks a certificate.
    ///
    /// # Errors
    /// If the certificate is rejected.
    fn verify(&self, cert: &ServerCert<'_>) -> Result<ServerCertVerified, Error>;
}

/// Accepts all certificates.
#[derive(Debug)]
pub(crate) struct AnyCertificate;

impl CertVerifier for AnyCertificate {
    fn verify(&self, _: &ServerCert<'_>) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
}

/// Returns a TLS client configuration that accepts the certificates that `verifier` accepts.
pub(crate) fn client_config(verifier: impl CertVerifier) -> Result<ClientConfig, Error> {
    let provider = Arc::new(ring::default_provider());
    let adapter = VerifierAdapter { verifier, provider: provider.clone() };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(adapter))
        .with_no_client_auth();
    Ok(config)
}

#[derive(Debug)]
struct VerifierAdapter<V> {
    verifier: V,
    provider: Arc<CryptoProvider>,
}

impl<V: CertVerifier> ServerCertVerifier for VerifierAdapter<V> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verifier.verify(&ServerCert { certificate, intermediates, name, ocsp_response, now })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
