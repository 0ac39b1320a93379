//! Ids of CAs, and the issuer, the cluster and the validity of a certificate.

use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::time::ASN1Time;

/// What the certificate of a node says.
#[derive(Debug)]
pub struct NodeCertificate {
    /// Name of the node.
    pub name: String,
    /// Result of [`cluster_of`].
    pub cluster: Option<String>,
    /// Start of the validity, in seconds since 1970.
    pub not_before: u64,
}

impl NodeCertificate {
    /// Reads a certificate without verifying it. `None` if it is invalid, or its subject is no node.
    pub fn parse(certificate: &CertificateDer<'_>) -> Option<Self> {
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
            return None;
        };
        let subject = parsed.subject();
        let is_node = subject
            .iter_organization()
            .any(|group| matches!(group.as_str(), Ok("system:nodes")));
        // Error ignored: a name that is not text cannot be a node name.
        let name = subject
            .iter_common_name()
            .next()?
            .as_str()
            .ok()?
            .strip_prefix("system:node:")?;
        let not_before = parsed
            .validity()
            .not_before
            .timestamp()
            .max(0)
            .unsigned_abs();
        is_node.then(|| Self {
            name: name.to_owned(),
            cluster: cluster_of(certificate),
            not_before,
        })
    }
}

/// Returns the start and end of the validity of the first certificate (PEM); `None` if it is invalid.
pub fn validity(pem: impl AsRef<[u8]>) -> Option<(Timestamp, Timestamp)> {
    // Error ignored: `None` means invalid to the callers.
    let der = CertificateDer::from_pem_slice(pem.as_ref()).ok()?;
    // Error ignored: `None` means invalid to the callers.
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;

    // The date of RFC 5280 for certificates that do not expire is later than the latest timestamp.
    let time = |at: ASN1Time| Timestamp::from_second(at.timestamp()).unwrap_or(Timestamp::MAX);
    Some((
        time(parsed.validity().not_before),
        time(parsed.validity().not_after),
    ))
}

/// Returns the id of the CA in `bundle` that issued a certificate; `None` if none of them did. Both are PEM.
pub fn issuer_of(certificate: &str, bundle: &str) -> Option<String> {
    // Error ignored: no CA has issued an invalid certificate.
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    // Error ignored: no CA has issued an invalid certificate.
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
    let cas = certificates(bundle);
    let signed = |ca: &&CertificateDer<'_>| {
        let Ok((_, ca)) = x509_parser::parse_x509_certificate(ca) else {
            return false;
        };
        authority_key_id(&parsed).is_some_and(|id| subject_key_id(&ca) == Some(id))
    };
    cas.iter().find(signed).map(|ca| id(ca))
}

/// Returns the ID of the restored cluster that has issued a certificate, which is its organizational unit. `None` if an
/// original has, or the certificate is invalid.
pub fn cluster_of(certificate: &CertificateDer<'_>) -> Option<String> {
    // Error ignored: an invalid certificate passes no handshake.
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let unit = parsed.subject().iter_organizational_unit().next()?;
    unit.as_str().ok().map(str::to_owned)
}

/// Like [`cluster_of`], for the first certificate in a PEM text.
pub fn cluster_of_pem(pem: &str) -> Option<String> {
    cluster_of(certificates(pem).first()?)
}

/// Returns the ids of the CAs in a bundle (PEM).
pub fn ids(bundle: &str) -> Vec<String> {
    certificates(bundle).iter().map(|ca| id(ca)).collect()
}

fn certificates(bundle: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(bundle.as_bytes())
        .flatten()
        .collect()
}

fn authority_key_id<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate
        .iter_extensions()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => {
                id.key_identifier.as_ref().map(|id| id.0)
            }
            _ => None,
        })
}

fn subject_key_id<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate
        .iter_extensions()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
            _ => None,
        })
}

/// Returns the id of a CA: the first 8 bytes of its certificate's SHA-256 hash, in hexadecimal.
pub fn id(certificate: &CertificateDer<'_>) -> String {
    Sha256::digest(certificate)
        .iter()
        .take(8)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
