//! The TLS Secrets of tenants: who owns them, when their certificates are renewed, and how they are
//! written.

use api_typed::object::Object as _;
use client_core::object::{ObjectRef, RestMapping};
use client_core::writes::{ApiWrite, PatchType, Precondition};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use x509_parser::prelude::{GeneralName, parse_x509_pem};

use crate::request::Request;
use crate::storage;

/// Type of the Secrets.
pub const TYPE: &str = "kubernetes.io/tls";
/// Annotation with the directory of the issuer. Secrets without it are never changed.
pub const DIRECTORY_ANNOTATION: &str = "orlop.dev/acme-directory";
/// Annotation that cert-manager adds when it takes over a Secret.
pub const CERT_MANAGER_ANNOTATION: &str = "cert-manager.io/certificate-name";

/// What a Secret contains, compared with a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contents {
    /// The Secret belongs to a user or another controller, and must not be changed.
    Foreign,
    /// The Secret does not exist, or has no certificate from this issuer that covers all hostnames.
    Missing,
    /// The requested certificate, which may have expired.
    Certificate(Certificate),
}

/// First certificate of a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// End of the validity.
    pub not_after: Timestamp,
    /// Time of the renewal: between 60% and two thirds of the lifetime. The jitter depends on the
    /// serial number, so that all servers compute the same time.
    pub renew_at: Timestamp,
    public_key: Vec<u8>,
}

/// Returns whether Orlop wrote the Secret, and cert-manager has not taken it over.
fn is_owned(secret: &Secret) -> bool {
    secret.type_.as_deref() == Some(TYPE)
        && secret.annotation(DIRECTORY_ANNOTATION).is_some()
        && secret.annotation(CERT_MANAGER_ANNOTATION).is_none()
}

/// Reason why a certificate from the issuer is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// It is invalid, or lacks a hostname.
    #[error("the issuer returned no certificate for all hostnames")]
    MissingHostnames,
    /// It is for another key.
    #[error("the issuer returned a certificate for another key")]
    OtherKey,
    /// It would be ordered again at once.
    #[error(
        "the issuer returned a certificate that is already due for renewal; check the clock of \
         the server"
    )]
    DueForRenewal,
}

/// Checks that a chain from the issuer satisfies a request, and is for the key with this
/// SubjectPublicKeyInfo.
///
/// # Errors
/// Fails if the certificate lacks a hostname, is for another key, or is already due for renewal.
pub fn check_issued(
    request: &Request,
    chain_pem: &str,
    public_key: &[u8],
    now: Timestamp,
) -> Result<(), ChainError> {
    match Certificate::parse(chain_pem.as_bytes(), request) {
        None => Err(ChainError::MissingHostnames),
        // An issuer reuses an order for the same hostnames. If another Secret has completed that
        // order, the certificate has the key of that Secret.
        Some(issued) if issued.public_key != public_key => Err(ChainError::OtherKey),
        Some(issued) if issued.renew_at <= now => Err(ChainError::DueForRenewal),
        Some(_) => Ok(()),
    }
}

/// Returns the write that stores a certificate. The API server rejects the write if the Secret has
/// changed since `existing` was read. Returns `None` if the Secret belongs to someone else.
pub fn write(
    request: &Request,
    existing: Option<&Secret>,
    chain_pem: &str,
    key_pem: &str,
) -> Option<ApiWrite> {
    let mut body = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {
            "name": &*request.secret.name,
            "annotations": {DIRECTORY_ANNOTATION: request.issuer.directory},
        },
        "data": {"tls.crt": ByteString(chain_pem.into()), "tls.key": ByteString(key_pem.into())},
    });

    let Some(secret) = existing else {
        body["type"] = TYPE.into();
        let namespace = request.secret.namespace.to_string();
        return Some(ApiWrite::Create {
            resource: RestMapping::of::<Secret>(),
            namespace,
            object: body,
        });
    };
    if !is_owned(secret) {
        return None;
    }

    let target = ObjectRef::to(secret);
    let precondition = Precondition::same_version(secret);
    Some(ApiWrite::Patch {
        target,
        subresource: None,
        precondition,
        kind: PatchType::Merge,
        body,
    })
}

// === impl Contents ===

impl Contents {
    /// Compares a Secret, if it exists, with its request.
    pub fn from_secret(secret: Option<&Secret>, request: &Request) -> Self {
        let Some(secret) = secret else {
            return Self::Missing;
        };
        if !is_owned(secret) {
            return Self::Foreign;
        }
        if secret.annotation(DIRECTORY_ANNOTATION) != Some(&request.issuer.directory) {
            return Self::Missing;
        }

        let chain = storage::value(secret, "tls.crt");
        match chain.and_then(|chain| Certificate::parse(chain, request)) {
            Some(certificate) => Self::Certificate(certificate),
            None => Self::Missing,
        }
    }

    /// Whether there is a certificate that needs no renewal yet.
    pub fn is_current(&self, now: Timestamp) -> bool {
        matches!(self, Self::Certificate(certificate) if now < certificate.renew_at)
    }
}

// === impl Certificate ===

impl Certificate {
    /// Returns `None` if the chain is malformed, or lacks a hostname of the request.
    fn parse(chain_pem: &[u8], request: &Request) -> Option<Self> {
        // Error ignored: a malformed certificate is ordered again.
        let (_, pem) = parse_x509_pem(chain_pem).ok()?;
        // Error ignored: a malformed certificate is ordered again.
        let certificate = pem.parse_x509().ok()?;

        let names = &certificate
            .subject_alternative_name()
            .ok()??
            .value
            .general_names;
        if !request
            .hostnames
            .iter()
            .all(|hostname| names.contains(&GeneralName::DNSName(hostname)))
        {
            return None;
        }

        // Renew after two thirds of the lifetime, less a jitter of up to a fifteenth of the
        // lifetime.
        let start = certificate.validity().not_before.timestamp();
        let end = certificate.validity().not_after.timestamp();
        let lifetime = end - start;
        let serial_byte = i64::from(*certificate.raw_serial().last()?);
        let jitter = lifetime / 15 * serial_byte / i64::from(u8::MAX);
        Some(Self {
            not_after: Timestamp::from_second(end).unwrap_or(Timestamp::MAX),
            renew_at: Timestamp::from_second(start + lifetime * 2 / 3 - jitter).ok()?,
            public_key: certificate.public_key().raw.to_vec(),
        })
    }
}
