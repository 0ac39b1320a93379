//! TLS client configuration with a custom check of the server's certificate. The handshake
//! signature is verified as usual, so the server must own the certificate's private key.
//!
//! As in Go, a certificate that is itself in a `caBundle` is accepted too: many webhooks have
//! self-signed certificates and configure them as their CA.

use std::sync::{Arc, OnceLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use x509_parser::time::ASN1Time;

/// Certificates that a client accepts.
#[derive(Debug)]
enum Trust {
    Any,
    Bundle {
        /// Certificates in the bundle. The webhook may present one of them.
        pinned: Vec<CertificateDer<'static>>,
        /// Verifies certificates that a trusted CA has signed. `None` if no CA is trusted.
        verifier: Option<Arc<WebPkiServerVerifier>>,
    },
}

#[derive(Debug)]
struct Verifier {
    trust: Trust,
}

/// Returns a TLS configuration that accepts all certificates.
pub(crate) fn for_any_certificate() -> Result<ClientConfig, Error> {
    client_config(Trust::Any)
}

/// Returns the TLS configuration for a webhook. The bundle is PEM; if it is empty, the machine's
/// trusted CAs are used.
pub(crate) fn for_ca_bundle(ca_bundle: &[u8]) -> Result<ClientConfig, Error> {
    let mut pinned = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(ca_bundle) {
        match certificate {
            Ok(certificate) => pinned.push(certificate),
            // The error can quote the bundle, into which a private key may have been pasted.
            Err(_) => tracing::debug!("skipping an invalid PEM section of a caBundle"),
        }
    }

    let roots = if ca_bundle.is_empty() {
        system_roots()
    } else {
        let mut roots = RootCertStore::empty();
        // Certificates that are not valid CAs are skipped here, but can still match the webhook's
        // own certificate.
        roots.add_parsable_certificates(pinned.iter().cloned());
        Arc::new(roots)
    };

    let verifier = if roots.is_empty() {
        None
    } else {
        let provider = Arc::new(ring::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
        Some(verifier.map_err(|error| Error::General(error.to_string()))?)
    };
    client_config(Trust::Bundle { pinned, verifier })
}

fn client_config(trust: Trust) -> Result<ClientConfig, Error> {
    let provider = Arc::new(ring::default_provider());
    let verifier = Verifier { trust };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(config)
}

/// Returns the CAs that this machine trusts. They are read once.
fn system_roots() -> Arc<RootCertStore> {
    static ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    ROOTS.get_or_init(|| Arc::new(load_system_roots())).clone()
}

/// Reads the CAs that this machine trusts, and skips unreadable certificates.
pub(crate) fn load_system_roots() -> RootCertStore {
    let result = rustls_native_certs::load_native_certs();
    for error in &result.errors {
        tracing::warn!(%error, "cannot read some CA certificates of this host; skipping them");
    }

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(result.certs);
    roots
}

/// Checks the name and the validity period of a certificate that is in the bundle.
fn check_pinned(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    rustls::client::verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;

    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
    let now = i64::try_from(now.as_secs())
        .ok()
        .and_then(|now| ASN1Time::from_timestamp(now).ok());
    if !now.is_some_and(|now| parsed.validity().is_valid_at(now)) {
        return Err(Error::InvalidCertificate(CertificateError::Expired));
    }
    Ok(())
}

// === impl Verifier ===

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Trust::Bundle { pinned, verifier } = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };

        if pinned.iter().any(|trusted| trusted == certificate) {
            check_pinned(certificate, name, now)?;
            return Ok(ServerCertVerified::assertion());
        }

        match verifier {
            Some(verifier) => {
                verifier.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
            }
            None => Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)),
        }
    }

    hosthttp::verify_handshake_signatures!();
}
