//! Verifies the certificates of webhooks with the CAs in `caBundle`, or with those that this machine trusts.
//!
//! As in Go, a certificate that is itself in the bundle is accepted too: many webhooks have self-signed certificates
//! and configure them as their CA.

use std::sync::{Arc, OnceLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use x509_parser::time::ASN1Time;

use crate::cert_verifier::{self, CertVerifier, ServerCert};

/// Returns the TLS configuration for a webhook. The bundle is PEM; if it is empty, the machine's trusted CAs are used.
pub(crate) fn client_config(ca_bundle: &[u8]) -> Result<Arc<ClientConfig>, Error> {
    let pinned: Vec<CertificateDer<'static>> =
        CertificateDer::pem_slice_iter(ca_bundle).filter_map(Result::ok).collect();
    let roots = match ca_bundle.is_empty() {
        true => system_roots(),
        false => {
            let mut roots = RootCertStore::empty();
            // Certificates that are not valid CAs are skipped here, but can still match the webhook's own certificate.
            roots.add_parsable_certificates(pinned.iter().cloned());
            Arc::new(roots)
        }
    };
    let verifier = match roots.is_empty() {
        true => None,
        false => {
            let ring = Arc::new(rustls::crypto::ring::default_provider());
            let verifier = WebPkiServerVerifier::builder_with_provider(roots, ring).build();
            Some(verifier.map_err(|error| Error::General(error.to_string()))?)
        }
    };
    cert_verifier::client_config(CaBundleVerifier { pinned, verifier }).map(Arc::new)
}

/// Returns the CAs that this machine trusts. They are read once.
fn system_roots() -> Arc<RootCertStore> {
    static ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let load = || {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    };
    ROOTS.get_or_init(load).clone()
}

#[derive(Debug)]
struct CaBundleVerifier {
    /// Certificates in the bundle. The webhook may present one of them.
    pinned: Vec<CertificateDer<'static>>,
    /// Verifies certificates that a trusted CA has signed.
    verifier: Option<Arc<WebPkiServerVerifier>>,
}

/// Checks the name and the validity period of a certificate that is in the bundle.
fn check_pinned(cert: &ServerCert<'_>) -> Result<(), Error> {
    rustls::client::verify_server_name(&ParsedCertificate::try_from(cert.certificate)?, cert.name)?;
    let (_, parsed) = x509_parser::parse_x509_certificate(cert.certificate)
        .map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
    let now = i64::try_from(cert.now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok());
    match now.is_some_and(|now| parsed.validity().is_valid_at(now)) {
        true => Ok(()),
        false => Err(Error::InvalidCertificate(CertificateError::Expired)),
    }
}

impl CertVerifier for CaBundleVerifier {
    fn verify(&self, cert: &ServerCert<'_>) -> Result<ServerCertVerified, Error> {
        if self.pinned.iter().any(|pinned| pinned == cert.certificate) {
            return check_pinned(cert).map(|()| ServerCertVerified::assertion());
        }
        let ServerCert { certificate, intermediates, name, ocsp_response, now } = *cert;
        match &self.verifier {
            Some(verifier) => {
                verifier.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
            }
            None => Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)),
        }
    }
}
