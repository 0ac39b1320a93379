//! Parts of custom certificate verifiers, and TLS for connections that need not authenticate the
//! server, such as the connections of probes.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

/// Implements the methods of a certificate verifier that check the signature of the handshake, with the algorithms of
/// `ring`. So the peer must have the key of its certificate.
#[macro_export]
macro_rules! verify_handshake_signatures {
    () => {
        $crate::verify_handshake_signatures!(verify_tls12_signature);
        $crate::verify_handshake_signatures!(verify_tls13_signature);

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            rustls::crypto::ring::default_provider()
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
    ($method:ident) => {
        fn $method(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms =
                rustls::crypto::ring::default_provider().signature_verification_algorithms;
            rustls::crypto::$method(message, certificate, signature, &algorithms)
        }
    };
}

#[derive(Debug)]
struct Verifier {
    expected: Option<CertificateDer<'static>>,
    schemes: Vec<SignatureScheme>,
}

/// Returns the configuration of a client that neither parses certificates nor verifies signatures, so any server can
/// pass for another. It accepts every certificate, or only `expected`. It offers `further_schemes` after those that
/// rustls supports.
///
/// # Errors
/// If the crypto provider does not support the default versions of TLS.
pub fn unauthenticated_tls(
    expected: Option<CertificateDer<'static>>,
    further_schemes: &[SignatureScheme],
) -> Result<ClientConfig, Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut schemes = provider
        .signature_verification_algorithms
        .supported_schemes();
    schemes.extend_from_slice(further_schemes);

    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let verifier = Arc::new(Verifier { expected, schemes });
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

// === impl Verifier ===

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self
            .expected
            .as_ref()
            .is_some_and(|expected| expected[..] != certificate[..])
        {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}
