//! Issues certificates with the cluster's CA.
//!
//! The `issue_*` methods generate a new key pair. The `sign_*` methods certify the key in a
//! client's signing request, so the private key never reaches the server.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use admin_types::keys::NO_EXPIRY;
use admin_types::logins::Login;
use admin_types::restored_cluster::server_name;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use super::{ADMIN_LIFETIME, BACKDATE, CertificateAuthority, PkiError, issue_error};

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
    /// End of validity.
    pub not_after: SystemTime,
    cross_signed: Vec<CertificateDer<'static>>,
    key_der: Zeroizing<Vec<u8>>,
}

// === impl CertificateAuthority ===

impl CertificateAuthority {
    /// Issues the API server's certificate for `names` (IP addresses or DNS names) and the host
    /// names that every cluster uses.
    ///
    /// # Errors
    /// If a name is invalid, or the key or the certificate cannot be created.
    pub fn issue_server(&self, names: &[String]) -> Result<IssuedCert, PkiError> {
        let mut all_names = SERVER_NAMES.map(String::from).to_vec();
        for name in names {
            if !SERVER_NAMES.contains(&name.as_str()) {
                all_names.push(name.clone());
            }
        }
        // The servers of a restored cluster connect to a name that contains the cluster's ID.
        if self.cluster().is_some() {
            all_names.push(server_name(Some("*")));
        }

        let subject = Subject {
            user: "kube-apiserver",
            uid: None,
            group: None,
        };
        let mut params = CertificateParams::new(all_names)
            .map_err(|source| issue_error(subject.user, source))?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.issue(params, &subject, unlimited_validity())
    }

    /// Issues a client certificate for `user`, optionally in a group.
    ///
    /// # Errors
    /// If the key or the certificate cannot be created.
    pub fn issue_client(
        &self,
        user: &str,
        group: Option<&str>,
        lifetime: Duration,
    ) -> Result<IssuedCert, PkiError> {
        let subject = Subject {
            user,
            uid: None,
            group,
        };
        self.issue(client_params(), &subject, validity_from_now(lifetime))
    }

    /// Issues the administrator's certificate. It expires after [`ADMIN_LIFETIME`], but stays valid
    /// when the clock is set back.
    ///
    /// # Errors
    /// If the key or the certificate cannot be created.
    pub fn issue_administrator(&self, user: &str) -> Result<IssuedCert, PkiError> {
        let subject = Subject {
            user,
            uid: None,
            group: Some(apiserver_core::user::MASTERS),
        };
        self.issue(
            client_params(),
            &subject,
            SystemTime::UNIX_EPOCH..=SystemTime::now() + ADMIN_LIFETIME,
        )
    }

    /// Issues a client certificate that is valid at any time. Its key must not leave the memory of
    /// this process.
    ///
    /// # Errors
    /// If the key or the certificate cannot be created.
    pub fn issue_in_memory(&self, user: &str, group: &str) -> Result<IssuedCert, PkiError> {
        let subject = Subject {
            user,
            uid: None,
            group: Some(group),
        };
        self.issue(client_params(), &subject, unlimited_validity())
    }

    /// Issues a client certificate (PEM) for `subject`. Only the public key is taken from the
    /// PKCS#10 request; its subject and extensions are ignored.
    ///
    /// # Errors
    /// If the request is malformed or wrongly signed, or the certificate cannot be created.
    pub fn sign_client(
        &self,
        request_pem: &str,
        subject: &Subject<'_>,
        lifetime: Duration,
    ) -> Result<String, PkiError> {
        self.sign(request_pem, subject, validity_from_now(lifetime))
    }

    /// Like [`Self::sign_client`], for a login. The certificate stays valid when the clock is set
    /// back.
    ///
    /// # Errors
    /// If the request is malformed or wrongly signed, or the certificate cannot be created.
    pub fn sign_login(&self, request_pem: &str, login: &Login) -> Result<String, PkiError> {
        let subject = Subject {
            user: &login.user,
            uid: Some(&login.uid),
            group: Some(login.group()),
        };
        self.sign(
            request_pem,
            &subject,
            SystemTime::UNIX_EPOCH..=SystemTime::now() + login.lifetime(),
        )
    }

    fn sign(
        &self,
        request_pem: &str,
        subject: &Subject<'_>,
        period: RangeInclusive<SystemTime>,
    ) -> Result<String, PkiError> {
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)
            .map_err(|source| PkiError::Request { source })?;

        // Replace everything that the client has chosen, except its public key.
        let mut params = client_params();
        set_common_params(&mut params, subject, period);
        self.add_cluster_id(&mut params);
        request.params = params;

        let certificate = request
            .signed_by(&self.current.load().issuer)
            .map_err(|source| issue_error(subject.user, source))?;
        Ok(certificate.pem())
    }

    /// Adds the ID of a restored cluster to the subject, where
    /// [`admin_types::certificates::cluster_of`] reads it.
    fn add_cluster_id(&self, params: &mut CertificateParams) {
        if let Some(id) = self.cluster() {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, id);
        }
    }

    fn issue(
        &self,
        mut params: CertificateParams,
        subject: &Subject<'_>,
        period: RangeInclusive<SystemTime>,
    ) -> Result<IssuedCert, PkiError> {
        let error = |source| issue_error(subject.user, source);
        let not_after = *period.end();
        set_common_params(&mut params, subject, period);
        self.add_cluster_id(&mut params);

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

    /// Returns the certificate, followed by the cross-signed CA certificates for clients that trust
    /// only a previous CA.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        std::iter::once(&self.cert_der)
            .chain(&self.cross_signed)
            .cloned()
            .collect()
    }
}

/// Returns a validity period without an expiry.
///
/// It is for the CA, and for certificates whose key stays in the memory of a process that also
/// holds the CA's key. An expiry would protect nothing there, and would make the cluster depend on
/// clocks (ADR 033).
pub(super) fn unlimited_validity() -> RangeInclusive<SystemTime> {
    SystemTime::UNIX_EPOCH..=SystemTime::from(NO_EXPIRY)
}

/// Returns a validity period from shortly before now until `lifetime` has passed.
fn validity_from_now(lifetime: Duration) -> RangeInclusive<SystemTime> {
    let now = SystemTime::now();
    // Verifiers reject times before 1970, which a host without a clock would produce.
    let not_before = (now - BACKDATE).max(SystemTime::UNIX_EPOCH);
    not_before..=now + lifetime
}

/// Returns the parameters of a client certificate.
pub(super) fn client_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params
}

/// Sets what all issued certificates have in common.
pub(super) fn set_common_params(
    params: &mut CertificateParams,
    subject: &Subject<'_>,
    period: RangeInclusive<SystemTime>,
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
    params.not_before = (*period.start()).into();
    params.not_after = (*period.end()).into();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
}

/// Returns the parameters of a CA certificate.
pub(super) fn ca_params() -> CertificateParams {
    let now = SystemTime::now();
    let mut params = CertificateParams::default();
    let mut name = DistinguishedName::new();
    let created_ms = now
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis();
    name.push(DnType::CommonName, format!("orlop-ca@{created_ms}"));
    params.distinguished_name = name;

    // No path length limit: the CA must be able to cross-sign its successor.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    params.not_before = (*unlimited_validity().start()).into();
    params.not_after = (*unlimited_validity().end()).into();
    params.use_authority_key_identifier_extension = true;
    params
}
