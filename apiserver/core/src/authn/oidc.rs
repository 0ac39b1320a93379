//! OpenID Connect: authenticates users of an external issuer by the ID tokens that it signs.
//!
//! The caller fetches the keys of the issuer and passes them in. The settings follow
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#openid-connect-tokens>.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jiff::Timestamp;
use serde_json::Value;

use super::EXTRA_CREDENTIAL;
use crate::user::User;

pub mod config;
pub mod jwks;
#[cfg(test)]
mod tests;

use jwks::{JwkSet, JwsAlgorithm};

/// Settings of an OIDC issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OidcIssuer {
    /// `iss` claim of the issuer's tokens, and base URL of its discovery document.
    pub url: String,
    /// URL of the discovery document, if it is elsewhere.
    pub discovery_url: Option<String>,
    /// Accepted audiences. A token must be for one of them.
    pub audiences: Vec<String>,
    /// Claim with the name of the user, and its prefix.
    pub username: ClaimMapping,
    /// Claim with the groups of the user.
    pub groups: Option<ClaimMapping>,
    /// Claim with the unique id of the user.
    pub uid: Option<String>,
    /// Claims that must have these values.
    pub required: BTreeMap<String, String>,
    /// Accepted signing algorithms.
    pub algorithms: Vec<JwsAlgorithm>,
    /// CA certificates for the issuer's server in PEM format. With `None`, the host's CAs are
    /// trusted.
    pub authority: Option<String>,
}

/// A claim, and the prefix for its values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimMapping {
    /// Name of the claim.
    pub claim: String,
    /// Prefix; may be empty.
    pub prefix: String,
}

/// Reason why an ID token is rejected.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum IdTokenError {
    /// The token does not consist of three base64 parts with JSON.
    #[error("oidc: malformed jwt")]
    Malformed,
    /// The signing algorithm is not accepted.
    #[error("oidc: the token's signing algorithm is not accepted")]
    Algorithm,
    /// No known key made the signature. The issuer may have new keys.
    #[error("oidc: failed to verify signature: no known key matches")]
    UnknownKey,
    /// The keys of the issuer have not been fetched yet.
    #[error("oidc: authenticator not initialized")]
    NoKeys,
    /// The token has expired.
    #[error("oidc: token is expired")]
    Expired,
    /// The token is not valid yet.
    #[error("oidc: token is not valid yet")]
    NotYet,
    /// The token is for other audiences.
    #[error("oidc: token audiences do not include any of {0:?}")]
    Audience(Vec<String>),
    /// A claim is missing or has the wrong type.
    #[error("oidc: parse claim {0:?}")]
    Claim(String),
    /// The email address is not verified.
    #[error("oidc: email not verified")]
    Unverified,
    /// A required claim has another value.
    #[error(
        "oidc: required claim {claim} value does not match. Got = {found:?}, want = {wanted:?}"
    )]
    Required {
        /// Name of the claim.
        claim: String,
        /// Value in the token.
        found: String,
        /// Required value.
        wanted: String,
    },
    /// The name of the user or a group starts with `system:`, which is reserved for the cluster.
    #[error("oidc: name {0:?} is reserved for the cluster")]
    Name(String),
}

/// Allowed clock difference, in seconds.
const LEEWAY_SECONDS: i64 = 300;

/// Decoded parts of a token.
struct JwtParts<'t> {
    /// The text that the signature covers: the encoded header and claims.
    signed: &'t str,
    header: Value,
    claims: Value,
    signature: Vec<u8>,
}

fn decode_unverified(token: &str) -> Option<JwtParts<'_>> {
    let (signed, signature) = token.rsplit_once('.')?;
    let (header, claims) = signed.split_once('.')?;
    // Error ignored: a token that is no JWT is not accepted.
    let decode = |part: &str| BASE64.decode(part).ok();
    // Error ignored: a token that is no JWT is not accepted.
    let json = |part: &str| serde_json::from_slice::<Value>(&decode(part)?).ok();
    Some(JwtParts {
        signed,
        header: json(header)?,
        claims: json(claims)?,
        signature: decode(signature)?,
    })
}

/// Returns the issuer that a token claims to have, without verifying the token.
pub fn claimed_issuer(token: &str) -> Option<String> {
    decode_unverified(token)?.claims["iss"]
        .as_str()
        .map(str::to_owned)
}

/// Whether a token has expired, without verifying it.
pub(crate) fn has_expired(token: &str, now: Timestamp) -> bool {
    let expiry = decode_unverified(token).and_then(|parts| parts.claims["exp"].as_f64());
    expiry.is_none_or(|seconds| now.as_second() >= seconds as i64)
}

// === impl OidcIssuer ===

impl OidcIssuer {
    /// Returns the user of `token`.
    ///
    /// # Errors
    /// The token is rejected. After [`IdTokenError::UnknownKey`], newly fetched keys may help.
    pub fn verify(&self, token: &str, keys: &JwkSet, now: Timestamp) -> Result<User, IdTokenError> {
        let JwtParts {
            signed,
            header,
            claims,
            signature,
        } = decode_unverified(token).ok_or(IdTokenError::Malformed)?;
        let algorithm = header["alg"].as_str().and_then(JwsAlgorithm::parse);
        let algorithm = algorithm
            .filter(|alg| self.algorithms.contains(alg))
            .ok_or(IdTokenError::Algorithm)?;
        if !keys.verifies(
            algorithm,
            header["kid"].as_str(),
            signed.as_bytes(),
            &signature,
        ) {
            return Err(IdTokenError::UnknownKey);
        }

        self.check_claims(&claims, now)?;
        self.user_from_claims(&claims)
    }

    fn check_claims(&self, claims: &Value, now: Timestamp) -> Result<(), IdTokenError> {
        let invalid_claim = |name: &str| IdTokenError::Claim(name.to_owned());
        if claims["iss"].as_str() != Some(&self.url) {
            return Err(invalid_claim("iss"));
        }

        let seconds = |value: &Value| value.as_f64().map(|seconds| seconds as i64);
        if now.as_second() >= seconds(&claims["exp"]).ok_or_else(|| invalid_claim("exp"))? {
            return Err(IdTokenError::Expired);
        }
        if seconds(&claims["nbf"])
            .is_some_and(|not_before| now.as_second() + LEEWAY_SECONDS < not_before)
        {
            return Err(IdTokenError::NotYet);
        }

        let audiences = strings(&claims["aud"]).unwrap_or_default();
        if !self
            .audiences
            .iter()
            .any(|accepted| audiences.iter().any(|audience| audience == accepted))
        {
            return Err(IdTokenError::Audience(self.audiences.clone()));
        }

        for (name, wanted) in &self.required {
            let found = claims[name.as_str()]
                .as_str()
                .ok_or_else(|| invalid_claim(name))?;
            if found != wanted {
                return Err(IdTokenError::Required {
                    claim: name.clone(),
                    found: found.to_owned(),
                    wanted: wanted.clone(),
                });
            }
        }
        Ok(())
    }

    fn user_from_claims(&self, claims: &Value) -> Result<User, IdTokenError> {
        let invalid_claim = |name: &str| IdTokenError::Claim(name.to_owned());
        let name = claims[self.username.claim.as_str()].as_str();
        let name = name
            .filter(|name| !name.is_empty())
            .ok_or_else(|| invalid_claim(&self.username.claim))?;
        if self.username.claim == "email"
            && claims
                .get("email_verified")
                .is_some_and(|verified| *verified != true)
        {
            return Err(IdTokenError::Unverified);
        }
        let name = format!("{}{name}", self.username.prefix);

        let mut groups = Vec::new();
        if let Some(mapping) = &self.groups
            && let Some(value) = claims.get(&mapping.claim).filter(|value| !value.is_null())
        {
            let names = strings(value).ok_or_else(|| invalid_claim(&mapping.claim))?;
            groups.extend(
                names
                    .into_iter()
                    .map(|group| format!("{}{group}", mapping.prefix)),
            );
        }

        // RBAC rules of the cluster trust names with this prefix, so an issuer must not assign
        // them.
        if let Some(reserved) = std::iter::once(&name)
            .chain(&groups)
            .find(|name| name.starts_with("system:"))
        {
            return Err(IdTokenError::Name(reserved.clone()));
        }

        let mut user = User::authenticated(&name, &groups);
        if let Some(uid) = &self.uid {
            user.uid = claims[uid.as_str()]
                .as_str()
                .ok_or_else(|| invalid_claim(uid))?
                .to_owned();
        }
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            user.extra
                .insert(EXTRA_CREDENTIAL.into(), vec![format!("JTI={id}")]);
        }
        Ok(user)
    }
}

/// Converts a string or a list of strings to a list.
fn strings(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::String(text) => Some(vec![text.clone()]),
        Value::Array(items) => items
            .iter()
            .map(|item| item.as_str().map(str::to_owned))
            .collect(),
        _ => None,
    }
}
