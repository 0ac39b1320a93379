//! Chains of certificates that the gateway serves, but with which clients do not get to a root that they trust.
//!
//! The roots of clients are unknown. So a self-signed certificate and a private CA are no finding.

use explain_types::{Finding, ObjectId, Verdict};
use jiff::Timestamp;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::{OID_CT_LIST_SCT, OID_PKIX_ACCESS_DESCRIPTOR_CA_ISSUERS};
use x509_parser::pem::Pem;

/// Maximum number of PEM blocks of a file that are read.
const MAX_BLOCKS: usize = 16;

/// Returns why clients refuse the chain of a Secret. The files are its `tls.crt`, and its `ca.crt`, which is not served.
pub(super) fn problem(
    secret: &ObjectId,
    chain: &[u8],
    ca: &[u8],
    now: Timestamp,
) -> Option<Finding> {
    let blocks = blocks_of(chain);
    let chain = parse(&blocks);
    let (leaf, others) = chain
        .split_first()
        .filter(|(leaf, _)| !is_issuer(leaf, leaf))?;
    let issuer = leaf.issuer().to_string();

    if issuer.contains("(STAGING)") {
        let message = format!(
            "has a certificate from {issuer}, which is for tests and which no client trusts"
        );
        let finding = Finding::notice("CertificateForTests", secret.clone(), message).field("data");
        return Some(finding.advice("order it from the production issuer"));
    }

    let served = others.iter().filter(|other| is_issuer(other, leaf));
    let (verdict, message) = match served
        .map(|certificate| certificate.validity().not_after.timestamp())
        .max()
    {
        Some(end) if end > now.as_second() => return None,
        Some(_) => (
            Verdict::Broken,
            format!("has an expired certificate of {issuer} in its chain"),
        ),
        None if !needs_intermediate(leaf, others, ca) => return None,
        None => {
            // Only public CAs use Certificate Transparency, and their roots sign no certificates of servers.
            let is_public = leaf
                .iter_extensions()
                .any(|extension| extension.oid == OID_CT_LIST_SCT);
            let verdict = if is_public {
                Verdict::Broken
            } else {
                Verdict::Notice
            };
            (
                verdict,
                format!("lacks the intermediate certificate {issuer} in its chain"),
            )
        }
    };

    let finding = Finding::new(
        verdict,
        "CertificateChainIncomplete",
        secret.clone(),
        message,
    )
    .field("data")
    .evidence(
        "browsers may find the certificate of the issuer themselves; curl and most programs do not",
    )
    .advice("store the full chain in tls.crt: the certificate first, then its intermediates");
    Some(finding)
}

/// Whether the issuer of a certificate, which is none of the `others` in its chain, seems to be an intermediate.
fn needs_intermediate(
    leaf: &X509Certificate<'_>,
    others: &[X509Certificate<'_>],
    ca: &[u8],
) -> bool {
    let blocks = blocks_of(ca);
    let authorities = parse(&blocks);
    if let Some(issuer) = authorities
        .iter()
        .find(|authority| is_issuer(authority, leaf))
    {
        return !is_issuer(issuer, issuer);
    }

    // Intermediates say where their certificate can be downloaded (RFC 5280, section 4.2.2.1).
    let names_download =
        leaf.iter_extensions()
            .any(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityInfoAccess(access) => access.iter().any(|description| {
                    description.access_method == OID_PKIX_ACCESS_DESCRIPTOR_CA_ISSUERS
                }),
                _ => false,
            });
    names_download || !others.is_empty()
}

fn is_issuer(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == certificate.issuer().as_raw()
}

fn blocks_of(file: &[u8]) -> Vec<Pem> {
    Pem::iter_from_buffer(file)
        .take(MAX_BLOCKS)
        .flatten()
        .collect()
}

/// Returns the certificates among the blocks. A file can also have a key.
fn parse(blocks: &[Pem]) -> Vec<X509Certificate<'_>> {
    blocks.iter().flat_map(Pem::parse_x509).collect()
}
