//! Keys of an OIDC issuer (JSON Web Key Set, RFC 7517), and verification of their signatures (RFC
//! 7518).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, EcdsaVerificationAlgorithm,
    RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512,
    RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaParameters,
    RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;

/// Signing algorithm of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // Names of RFC 7518.
pub enum JwsAlgorithm {
    RS256,
    RS384,
    RS512,
    PS256,
    PS384,
    PS512,
    ES256,
    ES384,
}

/// Public keys of an issuer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JwkSet(pub(super) Vec<Jwk>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Jwk {
    id: Option<String>,
    material: PublicKey,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PublicKey {
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// Point on the curve of this algorithm.
    Curve {
        algorithm: JwsAlgorithm,
        point: Vec<u8>,
    },
}

// === impl JwsAlgorithm ===

impl JwsAlgorithm {
    /// All supported algorithms.
    pub const ALL: [JwsAlgorithm; 8] = [
        JwsAlgorithm::RS256,
        JwsAlgorithm::RS384,
        JwsAlgorithm::RS512,
        JwsAlgorithm::PS256,
        JwsAlgorithm::PS384,
        JwsAlgorithm::PS512,
        JwsAlgorithm::ES256,
        JwsAlgorithm::ES384,
    ];

    /// Parses the name of an algorithm.
    pub fn parse(name: &str) -> Option<JwsAlgorithm> {
        JwsAlgorithm::ALL
            .into_iter()
            .find(|algorithm| format!("{algorithm:?}") == name)
    }

    fn rsa(self) -> Option<&'static RsaParameters> {
        Some(match self {
            JwsAlgorithm::RS256 => &RSA_PKCS1_2048_8192_SHA256,
            JwsAlgorithm::RS384 => &RSA_PKCS1_2048_8192_SHA384,
            JwsAlgorithm::RS512 => &RSA_PKCS1_2048_8192_SHA512,
            JwsAlgorithm::PS256 => &RSA_PSS_2048_8192_SHA256,
            JwsAlgorithm::PS384 => &RSA_PSS_2048_8192_SHA384,
            JwsAlgorithm::PS512 => &RSA_PSS_2048_8192_SHA512,
            JwsAlgorithm::ES256 | JwsAlgorithm::ES384 => return None,
        })
    }

    fn curve(self) -> Option<&'static EcdsaVerificationAlgorithm> {
        match self {
            JwsAlgorithm::ES256 => Some(&ECDSA_P256_SHA256_FIXED),
            JwsAlgorithm::ES384 => Some(&ECDSA_P384_SHA384_FIXED),
            _ => None,
        }
    }
}

// === impl JwkSet ===

impl JwkSet {
    /// Parses a key set. Keys for unsupported algorithms are left out.
    pub fn parse(document: &Value) -> JwkSet {
        let keys = document["keys"].as_array().into_iter().flatten();
        JwkSet(keys.filter_map(Jwk::parse).collect())
    }

    /// Whether one of the keys made the signature. With an `id`, keys that have another id are
    /// skipped.
    pub fn verifies(
        &self,
        algorithm: JwsAlgorithm,
        id: Option<&str>,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.0
            .iter()
            .filter(|key| id.is_none() || key.id.is_none() || key.id.as_deref() == id)
            .any(|key| key.material.verifies(algorithm, message, signature))
    }
}

// === impl Jwk ===

impl Jwk {
    fn parse(key: &Value) -> Option<Jwk> {
        if key["use"].as_str().is_some_and(|purpose| purpose != "sig") {
            return None;
        }

        let decode_field = |name: &str| {
            // Error ignored: RFC 7517, section 5, says to skip a key that is not understood.
            BASE64
                .decode(key[name].as_str()?.trim_end_matches('='))
                .ok()
        };
        let material = match (key["kty"].as_str()?, key["crv"].as_str()) {
            ("RSA", _) => PublicKey::Rsa {
                modulus: decode_field("n")?,
                exponent: decode_field("e")?,
            },
            ("EC", Some("P-256")) => curve(
                JwsAlgorithm::ES256,
                32,
                &decode_field("x")?,
                &decode_field("y")?,
            )?,
            ("EC", Some("P-384")) => curve(
                JwsAlgorithm::ES384,
                48,
                &decode_field("x")?,
                &decode_field("y")?,
            )?,
            _ => return None,
        };
        Some(Jwk {
            id: key["kid"].as_str().map(str::to_owned),
            material,
        })
    }
}

/// Returns the uncompressed point (SEC 1), or `None` if a coordinate has the wrong length for the
/// curve.
fn curve(
    algorithm: JwsAlgorithm,
    coordinate_bytes: usize,
    x: &[u8],
    y: &[u8],
) -> Option<PublicKey> {
    const UNCOMPRESSED_TAG: u8 = 4;

    if x.len() != coordinate_bytes || y.len() != coordinate_bytes {
        return None;
    }
    let point = [&[UNCOMPRESSED_TAG], x, y].concat();
    Some(PublicKey::Curve { algorithm, point })
}

// === impl PublicKey ===

impl PublicKey {
    fn verifies(&self, requested: JwsAlgorithm, message: &[u8], signature: &[u8]) -> bool {
        match self {
            PublicKey::Rsa { modulus, exponent } => requested.rsa().is_some_and(|parameters| {
                let key = RsaPublicKeyComponents {
                    n: modulus,
                    e: exponent,
                };
                key.verify(parameters, message, signature).is_ok()
            }),
            PublicKey::Curve { algorithm, point } if *algorithm == requested => {
                requested.curve().is_some_and(|curve| {
                    UnparsedPublicKey::new(curve, point)
                        .verify(message, signature)
                        .is_ok()
                })
            }
            PublicKey::Curve { .. } => false,
        }
    }
}
