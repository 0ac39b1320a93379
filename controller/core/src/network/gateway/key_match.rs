//! Checks that a private key belongs to a certificate, and that the gateway can sign with it.

use pem::Pem;
use ring::signature::{Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_PKCS1_RSAENCRYPTION,
    OID_SIG_ED25519,
};

/// Reason why a key cannot be used. The message follows the name of the Secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("has a key in tls.key that does not belong to the first certificate in tls.crt")]
    Mismatch,
    #[error(
        "has a key that is not supported; use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519"
    )]
    Unsupported,
}

/// Checks a key in PKCS #1, PKCS #8 or SEC 1 against a certificate.
///
/// # Errors
///
/// Fails if the key belongs to another certificate, or its algorithm or size is not supported.
pub fn check(certificate: &Pem, key: &Pem) -> Result<(), KeyError> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate.contents())
        .map_err(|_| KeyError::Unsupported)?;
    let info = certificate.public_key();
    let key = key.contents();
    let algorithm = &info.algorithm.algorithm;
    let public: &[u8] = &info.subject_public_key.data;
    let contains =
        |part: &[u8]| !part.is_empty() && key.windows(part.len()).any(|window| window == part);

    let is_match = if *algorithm == OID_PKCS1_RSAENCRYPTION {
        match RsaKeyPair::from_pkcs8(key).or_else(|_| RsaKeyPair::from_der(key)) {
            Ok(pair) => pair.public_key().as_ref() == public,
            // The modulus is in the middle of the public key, and in the private key too.
            Err(_) if public.get(16..48).is_some_and(contains) => {
                return Err(KeyError::Unsupported);
            }
            Err(_) => false,
        }
    } else if *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY {
        let curve = info
            .algorithm
            .parameters
            .as_ref()
            .and_then(|parameters| parameters.as_oid().ok());
        if !curve.is_some_and(|curve| curve == OID_EC_P256 || curve == OID_NIST_EC_P384) {
            return Err(KeyError::Unsupported);
        }
        // The gateway accepts only keys that contain their public point.
        contains(public)
    } else if *algorithm == OID_SIG_ED25519 {
        Ed25519KeyPair::from_pkcs8_maybe_unchecked(key)
            .is_ok_and(|pair| pair.public_key().as_ref() == public)
    } else {
        return Err(KeyError::Unsupported);
    };

    if is_match {
        Ok(())
    } else {
        Err(KeyError::Mismatch)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519,
    };

    use super::*;

    #[test]
    fn key_matches_only_its_own_certificate() {
        let algorithms = [
            &PKCS_ECDSA_P256_SHA256,
            &PKCS_ECDSA_P256_SHA256,
            &PKCS_ECDSA_P384_SHA384,
            &PKCS_ED25519,
        ];
        let pairs = algorithms.map(|algorithm| {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let certificate = CertificateParams::default().self_signed(&key).unwrap();
            (
                pem::parse(certificate.pem()).unwrap(),
                pem::parse(key.serialize_pem()).unwrap(),
            )
        });
        for (i, (certificate, _)) in pairs.iter().enumerate() {
            for (j, (_, key)) in pairs.iter().enumerate() {
                assert_eq!(
                    check(certificate, key),
                    if i == j {
                        Ok(())
                    } else {
                        Err(KeyError::Mismatch)
                    }
                );
            }
        }
    }
}
