//! Verifies the certificate of a client after the handshake, so that the client can be told why it
//! is refused.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gateway_core::filter::PeerCertificate;
use gateway_core::model::{ClientCertificate, ClientValidation};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use tracing::debug;
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use super::{PROVIDER, load_roots};
use crate::BoxError;

/// Number of bytes in a line of PEM.
const PEM_LINE_BYTES: usize = 48;

/// Compiled [`ClientValidation::policy`].
pub(crate) struct Verifier {
    validation: Arc<ClientValidation>,
    chain_verifier: Arc<dyn ClientCertVerifier>,
    max_intermediates: usize,
}

impl Verifier {
    pub(super) fn new(
        validation: Arc<ClientValidation>,
        policy: &ClientCertificate,
    ) -> Result<Verifier, BoxError> {
        let revocation_lists: Vec<_> =
            CertificateRevocationListDer::pem_slice_iter(policy.crl_pem.as_bytes())
                .collect::<Result<_, _>>()?;
        if revocation_lists.is_empty() && !policy.crl_pem.trim().is_empty() {
            return Err("the certificate revocation list is not valid PEM".into());
        }

        let builder = WebPkiClientVerifier::builder_with_provider(
            load_roots(&policy.ca_pem)?,
            PROVIDER.clone(),
        );
        let chain_verifier = builder
            .with_crls(revocation_lists)
            .enforce_revocation_expiration()
            .build()?;
        Ok(Verifier {
            validation,
            chain_verifier,
            max_intermediates: policy.max_intermediates.map_or(usize::MAX, usize::from),
        })
    }

    /// Verifies the certificate chain of a client. The handshake has already proved that the client
    /// owns the key. Returns `None` if the chain is empty.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Option<Arc<PeerCertificate>> {
        let (certificate, intermediates) = chain.split_first()?;
        // Ignore surplus certificates instead of failing, because clients often also send the CA
        // certificate.
        let intermediates = intermediates
            .get(..self.max_intermediates)
            .unwrap_or(intermediates);

        let (subject, issuer) = match x509_parser::parse_x509_certificate(certificate) {
            Ok((_, parsed)) => (
                distinguished_name(parsed.subject()),
                distinguished_name(parsed.issuer()),
            ),
            Err(error) => {
                debug!(%error, "cannot parse a client certificate; leaving its names empty");
                (String::new(), String::new())
            }
        };

        let verification =
            self.chain_verifier
                .verify_client_cert(certificate, intermediates, UnixTime::now());
        if let Err(error) = &verification {
            debug!(%error, subject, "cannot verify a client certificate; marking it as invalid");
        }

        let lines: Vec<_> = certificate
            .chunks(PEM_LINE_BYTES)
            .map(|line| STANDARD.encode(line))
            .collect();
        Some(Arc::new(PeerCertificate {
            validation: self.validation.clone(),
            is_valid: verification.is_ok(),
            subject,
            issuer,
            pem: format!(
                "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
                lines.join("\n")
            ),
        }))
    }
}

/// Returns a name in the form of RFC 2253, with only printable ASCII characters.
fn distinguished_name(name: &X509Name<'_>) -> String {
    let mut parts: Vec<_> = name
        .iter_rdn()
        .map(|part| part.iter().map(attribute).collect::<Vec<_>>().join("+"))
        .collect();
    // RFC 2253 lists the parts in the opposite order of the certificate.
    parts.reverse();
    parts.join(",")
}

/// Formats one attribute of a name, such as `CN=alice`, and escapes its special characters.
fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let mut text = match oid2abbrev(attribute.attr_type(), oid_registry()) {
        // The name that OpenSSL uses.
        Ok("Email") => "emailAddress".to_owned(),
        Ok(name) => name.to_owned(),
        Err(_) => attribute.attr_type().to_id_string(),
    };
    text.push('=');
    for &byte in attribute.as_slice() {
        match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => {
                text.extend(['\\', char::from(byte)])
            }
            b' '..=b'~' => text.push(char::from(byte)),
            _ => text.push_str(&format!("\\{byte:02X}")),
        }
    }
    text
}
