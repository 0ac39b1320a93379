//! Issues certificates.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use super::{BACKDATE, CA_LIFETIME, COMPONENT_LIFETIME, CertificateAuthority, PkiError, issue_error};

/// Attribute of a subject with the UID of the user, as in Kubernetes.
const X509_UID: [u64; 8] = [1, 3, 6, 1, 4, 1, 57683, 2];

/// Host names in the certificate of every API server.
pub(super) const SERVER_NAMES: [&str; 5] = [
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
    "localhost",
];

/// Subject of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// User name (common name).
    pub user: &'a str,
    /// UID of the user.
    pub uid: Option<&'a str>,
    /// Group of the user (organization).
    pub group: Option<&'a str>,
}

/// A certificate with its private key.
pub struct IssuedCert {
    /// Certificate, PEM.
    pub cert_pem: String,
    /// Private key, PKCS#8 PEM.
    pub key_pem: Zeroizing<String>,
    /// Certificate, DER.
    pub cert_der: CertificateDer<'static>,
    /// Id of the issuing CA.
    pub issuer: String,
    /// Time of issue.
    pub issued_at: SystemTime,
    /// End of validity.
    pub not_after: SystemTime,
    cross_signed: Vec<CertificateDer<'static>>,
    key_der: Zeroizing<Vec<u8>>,
}

// === impl CertificateAuthority ===

impl CertificateAuthority {
    /// Issues the API server's certificate for `addresses` and the host names that every cluster uses.
    pub fn issue_server(&self, addresses: &[IpAddr], lifetime: Duration) -> Result<IssuedCert, PkiError> {
        let subject = "kube-apiserver";
        let mut params = CertificateParams::new(SERVER_NAMES.map(String::from))
            .map_err(|source| issue_error(subject, source))?;
        for address in addresses {
            let name = SanType::IpAddress(*address);
            if !params.subject_alt_names.contains(&name) {
                params.subject_alt_names.push(name);
            }
        }
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.issue(params, &Subject { user: subject, uid: None, group: None }, lifetime)
    }

    /// Issues a client certificate for `user`, optionally in a group.
    pub fn issue_client(
        &self,
        user: &str,
        group: Option<&str>,
        lifetime: Duration,
    ) -> Result<IssuedCert, PkiError> {
        let mut params = CertificateParams::default();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params, &Subject { user, uid: None, group }, lifetime)
    }

    /// Issues a client certificate for the key in a PKCS#10 request (PEM). `subject` is the subject; everything else in
    /// the request is ignored. Returns the certificate in PEM format.
    pub fn sign_client(
        &self,
        request_pem: &str,
        subject: &Subject<'_>,
        lifetime: Duration,
    ) -> Result<String, PkiError> {
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)
            .map_err(|source| PkiError::Request { source })?;
        let mut params = CertificateParams::default();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let now = SystemTime::now();
        set_common_params(&mut params, subject, now, now + lifetime);
        request.params = params;
        let certificate = request
            .signed_by(&self.current.load().issuer)
            .map_err(|source| issue_error(subject.user, source))?;
        Ok(certificate.pem())
    }

    /// Issues the client certificate of a node agent.
    pub fn issue_node(&self, node: &str) -> Result<IssuedCert, PkiError> {
        self.issue_client(&format!("system:node:{node}"), Some("system:nodes"), COMPONENT_LIFETIME)
    }

    fn issue(
        &self,
        mut params: CertificateParams,
        subject: &Subject<'_>,
        lifetime: Duration,
    ) -> Result<IssuedCert, PkiError> {
        let error = |source| issue_error(subject.user, source);
        let issued_at = SystemTime::now();
        let not_after = issued_at + lifetime;
        set_common_params(&mut params, subject, issued_at, not_after);
        let key = KeyPair::generate().map_err(error)?;
        let keys = self.current.load();
        let cert = params.signed_by(&key, &keys.issuer).map_err(error)?;
        Ok(IssuedCert {
            cert_pem: cert.pem(),
            issuer: keys.keyring.ca.current.id.clone(),
            cross_signed: keys.cross_signed.clone(),
            cert_der: cert.der().clone(),
            key_pem: Zeroizing::new(key.serialize_pem()),
            key_der: Zeroizing::new(key.serialize_der()),
            issued_at,
            not_after,
        })
    }
}

// === impl IssuedCert ===

impl IssuedCert {
    /// Returns the private key for rustls.
    pub fn key_der(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key_der.to_vec()))
    }

    /// Returns the certificate, followed by the cross-signed CA certificates for clients that trust only a previous CA.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        std::iter::once(&self.cert_der).chain(&self.cross_signed).cloned().collect()
    }

    /// Returns when to renew the certificate: after two thirds of its lifetime.
    pub fn renew_at(&self) -> SystemTime {
        let lifetime = self.not_after.duration_since(self.issued_at).unwrap_or_default();
        self.issued_at + lifetime * 2 / 3
    }
}

/// Sets what all issued certificates have in common.
pub(super) fn set_common_params(
    params: &mut CertificateParams,
    subject: &Subject<'_>,
    issued_at: SystemTime,
    not_after: SystemTime,
) {
    let mut name = DistinguishedName::new();
    if let Some(group) = subject.group {
        name.push(DnType::OrganizationName, group);
    }
    name.push(DnType::CommonName, subject.user);
    if let Some(uid) = subject.uid {
        name.push(DnType::CustomDnType(X509_UID.to_vec()), uid);
    }
    params.distinguished_name = name;
    params.not_before = (issued_at - BACKDATE).into();
    params.not_after = not_after.into();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
}

/// Returns the parameters of a CA certificate.
pub(super) fn ca_params() -> CertificateParams {
    let now = SystemTime::now();
    let mut params = CertificateParams::default();
    let mut name = DistinguishedName::new();
    let created_ms = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
    name.push(DnType::CommonName, format!("orlop-ca@{created_ms}"));
    params.distinguished_name = name;
    // No path length limit: the CA must be able to cross-sign its successor.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + CA_LIFETIME).into();
    params.use_authority_key_identifier_extension = true;
    params
}
