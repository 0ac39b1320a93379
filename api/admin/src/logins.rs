//! Logins: client certificates of people and CI jobs that are valid while their record exists (ADR 074).
//!
//! The record is a Secret in kube-system. Its UID is in the subject of the certificate.

use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

/// Creates a login.
pub const CREATE: &str = "/orlop/v1/logins";
/// Issues another certificate for the login of the caller.
pub const RENEW: &str = "/orlop/v1/logins/renew";

/// Group of personal logins, which has the role `cluster-admin`.
pub const ADMINISTRATORS: &str = "system:orlop:administrators";
/// Group of the logins of CI jobs. It only allows renewal.
pub const CI: &str = "system:orlop:ci";
/// Prefix of the user of a login. `NAME` follows, or `NAMESPACE:NAME` for a CI job.
pub const USER_PREFIX: &str = "system:orlop:login:";

/// Follows the name of an application in the namespace of a login for previews: `shop-pr-*`.
pub const PREVIEWS: &str = "-pr-*";

/// Namespace of the records.
pub const NAMESPACE: &str = "kube-system";
/// `type` of the records.
pub const SECRET_TYPE: &str = "orlop.dev/login";
/// Key in a record: the user of the login.
pub const USER_KEY: &str = "user";
/// Key in a record: the user who has created the login.
pub const CREATOR_KEY: &str = "creator";

/// Lifetime of the certificate of a personal login.
pub const LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// Maximum length of the name of a login.
const MAX_NAME_LENGTH: usize = 100;
/// Attribute of a subject with the UID of the user, as in Kubernetes.
const X509_UID: &str = "1.3.6.1.4.1.57683.2";

/// Request for a new login.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LoginRequest {
    /// Name of the person or CI job.
    pub name: String,
    /// Namespace of a CI job. `None` for a personal login.
    pub namespace: Option<String>,
    /// PKCS#10 certificate signing request, PEM. Only its public key is used.
    pub csr: String,
}

/// Request for another certificate of a login.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RenewalRequest {
    /// PKCS#10 certificate signing request, PEM. Only its public key is used.
    pub csr: String,
}

/// Response to both requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoginResponse {
    /// Client certificate, PEM.
    pub certificate: String,
    /// Certificates of all CAs that the cluster trusts, PEM.
    pub ca_bundle: String,
}

/// Identity of a login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    /// Name of its user, which begins with [`USER_PREFIX`].
    pub user: String,
    /// UID of its user and of its record.
    pub uid: String,
}

/// Name that a login cannot have.
#[derive(Debug, thiserror::Error)]
#[error("invalid name {0:?}: use 1 to {MAX_NAME_LENGTH} letters, digits and characters of -_.@")]
pub struct InvalidName(String);

/// Whether the name of a login may contain this character. A colon would make it look like the name
/// of a CI job.
pub fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.@".contains(character)
}

/// Checks the name of a login.
///
/// # Errors
/// Says which names are valid.
pub fn check_name(name: &str) -> Result<(), InvalidName> {
    if (1..=MAX_NAME_LENGTH).contains(&name.len()) && name.chars().all(is_name_character) {
        return Ok(());
    }
    Err(InvalidName(name.to_owned()))
}

/// Returns the ID that users see for the login with this UID.
pub fn id(uid: &str) -> &str {
    uid.rsplit_once('-').map_or(uid, |(_, id)| id)
}

/// Returns the name of the record, and of the RoleBinding of a CI job.
pub fn object_name(uid: &str) -> String {
    format!("orlop-login-{}", id(uid))
}

/// Returns how the namespaces of a login for previews begin; `None` for any other user.
pub fn preview_prefix(user: &str) -> Option<&str> {
    user.strip_prefix(USER_PREFIX)?
        .split_once(':')?
        .0
        .strip_suffix('*')
}

// === impl Login ===

impl Login {
    /// Returns the login of a client certificate (PEM); `None` if it has another user, or is invalid.
    pub fn of_certificate(pem: &str) -> Option<Login> {
        // Error ignored: an invalid certificate is no login.
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        // Error ignored: an invalid certificate is no login.
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;

        let user = parsed.subject().iter_common_name().next()?;
        let uid = parsed
            .subject()
            .iter_attributes()
            .find(|attribute| attribute.attr_type().to_id_string() == X509_UID)?;
        let (Ok(user), Ok(uid)) = (user.as_str(), uid.as_str()) else {
            return None;
        };
        user.starts_with(USER_PREFIX).then(|| Login {
            user: user.to_owned(),
            uid: uid.to_owned(),
        })
    }

    /// Returns `NAME`, or `NAMESPACE:NAME` for a CI job.
    pub fn name(&self) -> &str {
        self.user.strip_prefix(USER_PREFIX).unwrap_or(&self.user)
    }

    /// Returns the namespace of a CI job.
    pub fn namespace(&self) -> Option<&str> {
        Some(self.name().split_once(':')?.0)
    }

    /// Returns the group in its certificates.
    pub fn group(&self) -> &'static str {
        if self.namespace().is_some() {
            CI
        } else {
            ADMINISTRATORS
        }
    }

    /// Returns the lifetime of its certificates. A CI job starts with the same kubeconfig each time, so it cannot keep a
    /// renewed one.
    pub fn lifetime(&self) -> Duration {
        if self.namespace().is_some() {
            LIFETIME * 10
        } else {
            LIFETIME
        }
    }
}
