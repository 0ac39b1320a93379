//! Issuers: the ACME servers that tenants can choose by name. Only administrators can add others.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use crate::dns::{DnsSettings, SettingError};
use crate::storage;

/// Name of the issuer that `kubernetes.io/tls-acme` selects.
pub(crate) const DEFAULT: &str = "default";
/// Issuer that is used in place of [`DEFAULT`] while the Secret `acme-issuer-default` does not
/// exist. If an administrator has disabled `letsencrypt` or limited it to some namespaces, tenants
/// therefore cannot get around that by asking for `default`.
pub(crate) const DEFAULT_FALLBACK: &str = "letsencrypt";
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Names and directories of the issuers that need no configuration.
const BUILT_IN: [(&str, &str); 3] = [
    (DEFAULT, LETS_ENCRYPT),
    (DEFAULT_FALLBACK, LETS_ENCRYPT),
    (
        "letsencrypt-staging",
        "https://acme-staging-v02.api.letsencrypt.org/directory",
    ),
];

/// ACME server, with the settings of the cluster's account there.
#[derive(Clone, PartialEq, Eq)]
pub struct Issuer {
    /// URL of the ACME directory, which lists the endpoints of the server.
    pub directory: String,
    /// Contact address of the account.
    pub email: Option<String>,
    /// CA certificates (PEM) that verify the server. With `None`, the host's CA certificates are
    /// used.
    pub ca_pem: Option<String>,
    /// Key ID and MAC key of an external account binding (RFC 8555, section 7.3.4).
    pub external_account: Option<(String, Vec<u8>)>,
    /// Whether a namespace gets certificates for hostnames that other namespaces use too.
    pub allows_shared_hostnames: bool,
    /// Namespaces that may use the issuer. `None` allows all namespaces.
    pub namespaces: Option<Vec<String>>,
    /// Settings for DNS-01 challenges.
    pub dns: Option<DnsSettings>,
}

/// Issuer that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the issuer {issuer:?} {problem} (Secret {}/{})", storage::NAMESPACE, secret_name(.issuer))]
pub struct IssuerError {
    /// Name of the issuer.
    pub issuer: String,
    /// What is wrong with it.
    pub problem: IssuerProblem,
}

/// Reason of an [`IssuerError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IssuerProblem {
    /// It is neither built in nor configured.
    #[error("does not exist; use letsencrypt, or ask an administrator to configure it")]
    Missing,
    /// Its directory is empty.
    #[error("is disabled")]
    Disabled,
    /// Its directory is not an HTTPS URL.
    #[error("needs a directory that begins with https://")]
    InsecureDirectory,
    /// Its external account binding is incomplete or invalid.
    #[error("needs both eab-key-id and an eab-hmac-key in base64url")]
    ExternalAccount,
    /// One of its DNS settings is missing or invalid.
    #[error(transparent)]
    Dns(SettingError),
}

/// Returns the name of the Secret that configures an issuer.
pub fn secret_name(issuer: &str) -> String {
    format!("acme-issuer-{issuer}")
}

// === impl Issuer ===

impl Issuer {
    /// Returns the issuer with this name. `secret` is its configuration, if there is one.
    ///
    /// # Errors
    /// Fails if the issuer does not exist, is disabled, or has an invalid setting. Tenants see the
    /// message, so it never quotes the Secret.
    pub fn new(name: &str, secret: Option<&Secret>) -> Result<Self, IssuerError> {
        let setting = |key: &str| {
            let bytes = storage::value(secret?, key)?;
            Some(String::from_utf8_lossy(bytes).trim().to_owned())
        };
        let built_in_directory = BUILT_IN
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, url)| (*url).to_owned());
        let unusable = |problem| IssuerError {
            issuer: name.to_owned(),
            problem,
        };

        let directory = match setting("directory").or(built_in_directory) {
            None => return Err(unusable(IssuerProblem::Missing)),
            Some(url) if url.is_empty() => return Err(unusable(IssuerProblem::Disabled)),
            Some(url) if !url.starts_with("https://") => {
                return Err(unusable(IssuerProblem::InsecureDirectory));
            }
            Some(url) => url,
        };

        let key =
            setting("eab-hmac-key").map(|key| URL_SAFE_NO_PAD.decode(key.trim_end_matches('=')));
        let external_account = match (setting("eab-key-id"), key) {
            (None, None) => None,
            (Some(id), Some(Ok(key))) => Some((id, key)),
            _ => return Err(unusable(IssuerProblem::ExternalAccount)),
        };

        let allows_shared_hostnames =
            setting("shared-hostnames").is_some_and(|value| value == "true");
        Ok(Self {
            directory,
            email: setting("email"),
            ca_pem: setting("ca.crt"),
            external_account,
            allows_shared_hostnames,
            namespaces: setting("namespaces")
                .map(|list| list.split(',').map(|name| name.trim().to_owned()).collect()),
            dns: DnsSettings::new(&setting).map_err(|error| unusable(IssuerProblem::Dns(error)))?,
        })
    }

    /// Returns the name of the Secret with the ACME account. The name changes with the directory,
    /// the email address and the external account, because each of these changes needs a new
    /// account.
    pub fn account_name(&self) -> String {
        let external = self.external_account.as_ref().map(|(id, _)| id);
        format!(
            "acme-account-{}",
            storage::digest(&json!([self.directory, self.email, external]))
        )
    }
}
