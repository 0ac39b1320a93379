//! Front proxy CA: signs the client certificate for the servers of aggregated APIs.
//!
//! An aggregated API server lets a client of this CA act as any user. So this CA must differ from
//! the cluster's CA, which signs the certificates of ordinary users.
//!
//! A front proxy CA is derived from the key of each cluster CA, instead of being stored. All
//! servers therefore agree on it, and rotations and backups cover it automatically.

use apiserver_core::aggregator::front_proxy::CLIENT_NAME;
use apiserver_core::keyring::{CaKey, KeyRotation};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use ring::hmac;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use super::issue::{client_params, set_common_params, unlimited_validity};
use super::{CertificateAuthority, PkiError, Subject, issue_error};

/// Start of an Ed25519 key in PKCS#8 format, followed by the seed (RFC 8410, section 10.3).
const ED25519_PKCS8_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The front proxy CAs of all trusted cluster CAs.
pub(super) struct FrontProxyCa {
    issuer: Issuer<'static, KeyPair>,
    /// Certificates of all front proxy CAs, in PEM format.
    bundle: String,
}

// === impl FrontProxyCa ===

impl FrontProxyCa {
    pub(super) fn derive(cluster_cas: &KeyRotation<CaKey>) -> Result<FrontProxyCa, rcgen::Error> {
        let mut bundle = String::new();
        for ca in cluster_cas.trusted_keys() {
            let (params, key) = derive_ca(ca)?;
            bundle.push_str(&params.self_signed(&key)?.pem());
        }

        // Issue with the oldest CA. Aggregated API servers then have the whole overlap of a
        // rotation to read the new bundle.
        let oldest_ca = match cluster_cas.retired.last() {
            Some(retired) => &retired.key,
            None => &cluster_cas.current,
        };
        let (params, key) = derive_ca(oldest_ca)?;
        Ok(FrontProxyCa {
            issuer: Issuer::new(params, key),
            bundle,
        })
    }
}

/// Derives the parameters and the key of a front proxy CA from a cluster CA. Ed25519 signatures are
/// deterministic and the validity is fixed, so the resulting certificate is always the same.
fn derive_ca(ca: &CaKey) -> Result<(CertificateParams, KeyPair), rcgen::Error> {
    let secret = hmac::Key::new(
        hmac::HMAC_SHA256,
        KeyPair::from_pem(&ca.key)?.serialized_der(),
    );
    let seed = hmac::sign(&secret, b"orlop front proxy CA");
    let pkcs8 = Zeroizing::new([ED25519_PKCS8_PREFIX, seed.as_ref()].concat());

    let mut params = CertificateParams::default();
    params.distinguished_name.push(
        DnType::CommonName,
        format!("orlop-front-proxy-ca@{}", ca.id),
    );
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok((params, KeyPair::try_from(&pkcs8[..])?))
}

// === impl CertificateAuthority ===

impl CertificateAuthority {
    /// Returns the certificates of the front proxy CAs in PEM format.
    pub(crate) fn front_proxy_pem(&self) -> String {
        self.current.load().front_proxy.bundle.clone()
    }

    /// Issues the client certificate for the servers of aggregated APIs. It is valid at any time.
    pub(crate) fn issue_front_proxy(
        &self,
    ) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), PkiError> {
        let error = |source| issue_error(CLIENT_NAME, source);
        let mut params = client_params();
        let subject = Subject {
            user: CLIENT_NAME,
            uid: None,
            group: None,
        };
        set_common_params(&mut params, &subject, unlimited_validity());

        let key = KeyPair::generate().map_err(error)?;
        let certificate = params
            .signed_by(&key, &self.current.load().front_proxy.issuer)
            .map_err(error)?;
        Ok((
            certificate.der().clone(),
            PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        ))
    }
}
