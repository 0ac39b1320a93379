//! Signs and verifies JSON web tokens with ES256 (RFC 7518) or EdDSA (RFC 8037).

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::rand::SecureRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, ED25519, EcdsaKeyPair,
    Ed25519KeyPair, KeyPair as _, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::{Value, json};

/// Reason why a key or token is rejected.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum JwtError {
    /// The private key is invalid.
    #[error("the signing key is not a P-256 key in PKCS#8 format")]
    Key,
    /// The source of random numbers has failed.
    #[error("cannot sign the token: no random numbers are available")]
    Random,
    /// The token does not consist of three base64 parts with JSON.
    #[error("the token is malformed")]
    Malformed,
    /// None of the cluster's keys uses the token's algorithm.
    #[error("the token's algorithm is not accepted")]
    Algorithm,
    /// None of the cluster's keys made the signature.
    #[error("the token's signature is not valid")]
    Signature,
}

/// A key that signs tokens.
#[derive(Clone, derive_more::Debug)]
#[debug("SigningKey {{ id: {id:?}, .. }}")]
pub struct SigningKey {
    pair: Arc<KeyPair>,
    id: String,
}

enum KeyPair {
    /// ECDSA with P-256. Each signature needs a random number.
    Es256(Box<EcdsaKeyPair>, Box<dyn SecureRandom + Send + Sync>),
    /// Ed25519, for the simulator and tests. Many OpenID Connect libraries reject it.
    EdDsa(Ed25519KeyPair),
}

// === impl KeyPair ===

impl KeyPair {
    fn public_key(&self) -> &[u8] {
        match self {
            KeyPair::Es256(pair, _) => pair.public_key().as_ref(),
            KeyPair::EdDsa(pair) => pair.public_key().as_ref(),
        }
    }
}

// === impl SigningKey ===

impl SigningKey {
    /// Parses a private key: P-256 in PKCS#8 format (DER). `random` is used for signatures.
    ///
    /// # Errors
    ///
    /// Returns [`JwtError::Key`] if the key has another format or curve.
    pub fn parse(
        private_key: &[u8],
        random: impl SecureRandom + Send + Sync + 'static,
    ) -> Result<SigningKey, JwtError> {
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, private_key, &random)
            .map_err(|_| JwtError::Key)?;
        Ok(SigningKey::new(KeyPair::Es256(
            Box::new(pair),
            Box::new(random),
        )))
    }

    /// Creates an Ed25519 key from a 32 byte seed. Its signatures are deterministic.
    ///
    /// # Errors
    ///
    /// Returns [`JwtError::Key`] if the seed has another length.
    pub fn from_seed(seed: &[u8]) -> Result<SigningKey, JwtError> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| JwtError::Key)?;
        Ok(SigningKey::new(KeyPair::EdDsa(pair)))
    }

    fn new(pair: KeyPair) -> SigningKey {
        let id = BASE64.encode(ring::digest::digest(
            &ring::digest::SHA256,
            pair.public_key(),
        ));
        SigningKey {
            pair: Arc::new(pair),
            id,
        }
    }

    /// Returns the key id, which tokens contain as `kid`.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the name of the algorithm, which tokens contain as `alg`.
    pub fn algorithm(&self) -> &'static str {
        match *self.pair {
            KeyPair::Es256(..) => "ES256",
            KeyPair::EdDsa(_) => "EdDSA",
        }
    }

    /// Creates a token with these claims.
    ///
    /// # Errors
    ///
    /// Returns [`JwtError::Random`] if the source of random numbers fails.
    pub fn sign(&self, claims: &Value) -> Result<String, JwtError> {
        let header = json!({"alg": self.algorithm(), "kid": self.id, "typ": "JWT"});
        let mut token = BASE64.encode(header.to_string());
        token.push('.');
        BASE64.encode_string(claims.to_string(), &mut token);

        let signature = match &*self.pair {
            KeyPair::Es256(pair, random) => pair
                .sign(random.as_ref(), token.as_bytes())
                .map_err(|_| JwtError::Random)?,
            KeyPair::EdDsa(pair) => pair.sign(token.as_bytes()),
        };
        token.push('.');
        BASE64.encode_string(signature.as_ref(), &mut token);
        Ok(token)
    }

    /// Returns the public key as a JSON web key.
    pub fn jwk(&self) -> Value {
        let public = self.pair.public_key();
        let mut jwk = match *self.pair {
            // An uncompressed point: one byte for the format, then both coordinates.
            KeyPair::Es256(..) => json!({
                "kty": "EC",
                "crv": "P-256",
                "x": BASE64.encode(&public[1..33]),
                "y": BASE64.encode(&public[33..]),
            }),
            KeyPair::EdDsa(_) => {
                json!({"kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(public)})
            }
        };

        jwk["alg"] = self.algorithm().into();
        jwk["use"] = "sig".into();
        jwk["kid"] = self.id().into();
        jwk
    }

    fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        let algorithm: &dyn VerificationAlgorithm = match *self.pair {
            KeyPair::Es256(..) => &ECDSA_P256_SHA256_FIXED,
            KeyPair::EdDsa(_) => &ED25519,
        };
        UnparsedPublicKey::new(algorithm, self.pair.public_key())
            .verify(message, signature)
            .is_ok()
    }
}

/// Returns the claims of `token` if one of `keys` signed it.
///
/// # Errors
///
/// Fails if the token is malformed, or if none of the keys has its algorithm and verifies its
/// signature.
pub fn verify(keys: &[SigningKey], token: &str) -> Result<Value, JwtError> {
    let (message, signature) = token.rsplit_once('.').ok_or(JwtError::Malformed)?;
    let (header, claims) = message.split_once('.').ok_or(JwtError::Malformed)?;
    let decode = |part: &str| BASE64.decode(part).map_err(|_| JwtError::Malformed);
    let header: Value =
        serde_json::from_slice(&decode(header)?).map_err(|_| JwtError::Malformed)?;

    let mut keys = keys
        .iter()
        .filter(|key| header["alg"] == key.algorithm())
        .peekable();
    if keys.peek().is_none() {
        return Err(JwtError::Algorithm);
    }

    let signature = decode(signature)?;
    if !keys.any(|key| key.verifies(message.as_bytes(), &signature)) {
        return Err(JwtError::Signature);
    }
    serde_json::from_slice(&decode(claims)?).map_err(|_| JwtError::Malformed)
}
