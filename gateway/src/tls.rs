//! TLS towards clients and backends: certificates and keys from PEM.

pub(crate) mod backend;
pub(crate) mod client_certificate;
pub(crate) mod frontend;

use std::sync::{Arc, LazyLock};

use gateway_core::model::Certificate;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, InconsistentKeys, RootCertStore};

use crate::BoxError;

/// Cryptographic algorithms. AES-128 is preferred: it is faster than AES-256, and as strong as the
/// key exchange.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = rustls::crypto::ring::default_provider();
    // `false` sorts first, so this moves AES-128 to the front.
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
});

/// Parses a certificate chain and its key.
pub(crate) fn load_certificate(certificate: &Certificate) -> Result<Arc<CertifiedKey>, BoxError> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(certificate.chain_pem.as_bytes())
        .collect::<Result<_, _>>()?;
    if chain.is_empty() {
        return Err("it has no PEM block of a certificate".into());
    }

    // Discard the parser's error, because it can quote the key.
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes())
        .map_err(|_| "its key is not valid PEM")?;
    let key = CertifiedKey::new(chain, PROVIDER.key_provider.load_private_key(key)?);
    match key.keys_match() {
        Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err("the key is not its own".into())
        }
        // Clients may accept what rustls cannot parse, such as the critical extension of an ACME
        // challenge.
        _ => Ok(Arc::new(key)),
    }
}

/// Parses CA certificates, of which at least one must be valid.
fn load_roots(pem: &str) -> Result<Arc<RootCertStore>, BoxError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok),
    );
    if roots.is_empty() {
        Err("there is no valid CA certificate".into())
    } else {
        Ok(Arc::new(roots))
    }
}
