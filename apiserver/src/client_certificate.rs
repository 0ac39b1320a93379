//! Verification of client certificates.
//!
//! The certificate of a node passes the TLS handshake even outside its validity period. Otherwise a
//! node that was switched off for a long time could not connect to renew it.

use std::sync::Arc;

use apiserver_core::node_keys::CertifiedKey;
use jiff::Timestamp;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, Error};
use sha2::{Digest as _, Sha256};

/// Verifier that ignores the validity period of some certificates. The connection must check it
/// afterwards.
#[derive(Debug)]
pub(crate) struct RenewableCertVerifier {
    pub(crate) inner: Arc<dyn ClientCertVerifier>,
    /// Selects the certificates whose validity period is ignored.
    pub(crate) is_renewable: fn(&CertificateDer<'_>) -> bool,
}

/// Returns the public key and validity of a certificate; `None` if it cannot be parsed.
pub(crate) fn certified_key(certificate: &CertificateDer<'_>) -> Option<CertifiedKey> {
    // Error ignored: callers treat `None` as an invalid certificate.
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let validity = parsed.validity();
    Some(CertifiedKey {
        key: hex::encode(Sha256::digest(parsed.public_key().raw)),
        not_before: Timestamp::from_second(validity.not_before.timestamp()).ok()?,
        not_after: Timestamp::from_second(validity.not_after.timestamp()).unwrap_or(Timestamp::MAX),
    })
}

impl ClientCertVerifier for RenewableCertVerifier {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let error = match self
            .inner
            .verify_client_cert(certificate, intermediates, now)
        {
            Ok(verified) => return Ok(verified),
            Err(error) => error,
        };
        if !(self.is_renewable)(certificate) {
            return Err(error);
        }

        // Verify again, at the last moment of the certificate's validity.
        let Some(key) = certified_key(certificate) else {
            return Err(error);
        };
        let Ok(expiry) = key.not_after.as_duration().try_into() else {
            return Err(error);
        };
        self.inner
            .verify_client_cert(certificate, &[], UnixTime::since_unix_epoch(expiry))
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    hosthttp::verify_handshake_signatures!();
}
