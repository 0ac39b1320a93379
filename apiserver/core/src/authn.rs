//! Authenticates bearer tokens: checks signature, validity period, audience, and the objects that a
//! token is bound to.

use std::collections::BTreeMap;

use admin_types::bootstrap_token;
use jiff::Timestamp;
use serde_json::Value;
use store_core::Snapshot;

use crate::config::ApiServerConfig;
use crate::user::User;
use crate::{json_scan, jwt, storage_keys};

pub mod bootstrap;
pub mod impersonation;
pub mod oidc;
pub(crate) mod token_secret;
pub mod websocket;

/// Key in the user's `extra`: name of the pod that the token is bound to.
pub const EXTRA_POD_NAME: &str = "authentication.kubernetes.io/pod-name";
/// Key in the user's `extra`: UID of that pod.
pub const EXTRA_POD_UID: &str = "authentication.kubernetes.io/pod-uid";
/// Key in the user's `extra`: name of the node that the pod runs on.
pub const EXTRA_NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// Key in the user's `extra`: UID of that node.
pub const EXTRA_NODE_UID: &str = "authentication.kubernetes.io/node-uid";
/// Key in the user's `extra`: id of the token.
pub const EXTRA_CREDENTIAL: &str = "authentication.kubernetes.io/credential-id";

/// Allowed clock difference in seconds. A token also stays valid this long after the
/// `deletionTimestamp` of an object that it is bound to.
const LEEWAY_SECONDS: i64 = 60;

/// Reason why a token is rejected.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum TokenError {
    /// The token is malformed or has no valid signature.
    #[error(transparent)]
    Jwt(#[from] jwt::JwtError),
    /// The token has another issuer.
    #[error("token issuer is not accepted")]
    Issuer,
    /// The token has expired.
    #[error("service account token has expired")]
    Expired,
    /// The token is not valid yet.
    #[error("service account token is not valid yet")]
    NotYetValid,
    /// No bootstrap token with this id and secret is valid for authentication.
    #[error("unknown or revoked bootstrap token")]
    Bootstrap,
    /// The bootstrap token has expired.
    #[error("the bootstrap token has expired")]
    BootstrapExpired,
    /// The token is for other audiences.
    #[error("token audiences do not match the requested audiences")]
    Audience,
    /// A required claim is missing.
    #[error("token has no claim {0:?}")]
    Claim(&'static str),
    /// The service account, pod, secret or node was deleted, or replaced by another one with the
    /// same name.
    #[error("the {kind} {name:?} that the token is bound to has been deleted or replaced")]
    BoundObjectGone {
        /// Kind of the object.
        kind: &'static str,
        /// Name of the object.
        name: String,
    },
}

/// Authenticates a token for the API server itself.
///
/// # Errors
///
/// Fails unless the token is a valid bootstrap token, or [`verify`] accepts it.
pub fn authenticate(
    snapshot: &Snapshot,
    config: &ApiServerConfig,
    token: &str,
    now: Timestamp,
) -> Result<User, TokenError> {
    if let Some(parts) = bootstrap_token::parse(token) {
        return bootstrap::user(snapshot, parts, now);
    }
    verify(snapshot, config, token, &config.audiences, now).map(|(user, _)| user)
}

/// Returns the user of a service account token, and the subset of `audiences` that the token is
/// for.
///
/// # Errors
///
/// Fails if the signature, issuer, validity period or audience is wrong, or if an object that the
/// token is bound to no longer exists.
pub fn verify(
    snapshot: &Snapshot,
    config: &ApiServerConfig,
    token: &str,
    audiences: &[String],
    now: Timestamp,
) -> Result<(User, Vec<String>), TokenError> {
    let claims = jwt::verify(&config.signing_keys, token)?;
    check_claims(snapshot, config, token, &claims, audiences, now)
}

/// Like [`verify`], for a token with these claims whose signature is known to be valid.
pub(crate) fn check_claims(
    snapshot: &Snapshot,
    config: &ApiServerConfig,
    token: &str,
    claims: &Value,
    audiences: &[String],
    now: Timestamp,
) -> Result<(User, Vec<String>), TokenError> {
    if claims["iss"] == token_secret::ISSUER && claims["exp"].is_null() {
        // Such a token names no audience, and is for the API server.
        let accepted_audiences = shared_audiences(&config.audiences.as_slice().into(), audiences)?;
        return Ok((
            token_secret::user(snapshot, token, claims, now)?,
            accepted_audiences,
        ));
    }

    if claims["iss"].as_str() != Some(&config.issuer) {
        return Err(TokenError::Issuer);
    }
    if now.as_second() >= claims["exp"].as_i64().ok_or(TokenError::Claim("exp"))? {
        return Err(TokenError::Expired);
    }
    if claims["nbf"]
        .as_i64()
        .is_some_and(|not_before| now.as_second() + LEEWAY_SECONDS < not_before)
    {
        return Err(TokenError::NotYetValid);
    }

    let accepted_audiences = shared_audiences(&claims["aud"], audiences)?;
    Ok((bound_user(snapshot, claims, now)?, accepted_audiences))
}

/// Returns the subset of `audiences` that the `aud` claim names. Fails if the subset is empty.
fn shared_audiences(claim: &Value, audiences: &[String]) -> Result<Vec<String>, TokenError> {
    let is_for = |audience: &str| match claim {
        Value::String(name) => name == audience,
        Value::Array(names) => names.iter().any(|name| name.as_str() == Some(audience)),
        _ => false,
    };
    let accepted_audiences: Vec<String> = audiences
        .iter()
        .filter(|audience| is_for(audience))
        .cloned()
        .collect();
    if accepted_audiences.is_empty() {
        Err(TokenError::Audience)
    } else {
        Ok(accepted_audiences)
    }
}

/// Returns the service account of a token. Fails if the account, or the pod, Secret or node that
/// the token is bound to, no longer exists.
fn bound_user(snapshot: &Snapshot, claims: &Value, now: Timestamp) -> Result<User, TokenError> {
    let check_bound = |plural, kind, namespace, reference| {
        check_bound_object(snapshot, plural, kind, namespace, reference, now)
    };
    let private_claims = &claims["kubernetes.io"];
    let namespace = private_claims["namespace"]
        .as_str()
        .ok_or(TokenError::Claim("kubernetes.io.namespace"))?;
    let account = &private_claims["serviceaccount"];
    let name = account["name"]
        .as_str()
        .ok_or(TokenError::Claim("kubernetes.io.serviceaccount.name"))?;
    check_bound("serviceaccounts", "service account", namespace, account)?;

    let mut extra = BTreeMap::new();
    if private_claims["pod"].is_object() {
        check_bound("pods", "pod", namespace, &private_claims["pod"])?;
        add_extra(&mut extra, EXTRA_POD_NAME, &private_claims["pod"]["name"]);
        add_extra(&mut extra, EXTRA_POD_UID, &private_claims["pod"]["uid"]);
    }
    if private_claims["secret"].is_object() {
        check_bound("secrets", "secret", namespace, &private_claims["secret"])?;
    }
    if private_claims["node"].is_object() {
        // The token of a pod is bound to the pod. Its node is only additional information.
        if !private_claims["pod"].is_object() {
            check_bound("nodes", "node", "", &private_claims["node"])?;
        }
        add_extra(&mut extra, EXTRA_NODE_NAME, &private_claims["node"]["name"]);
        add_extra(&mut extra, EXTRA_NODE_UID, &private_claims["node"]["uid"]);
    }
    if let Some(id) = claims["jti"].as_str() {
        extra.insert(EXTRA_CREDENTIAL.into(), vec![format!("JTI={id}")]);
    }

    let uid = account["uid"].as_str().unwrap_or_default().to_owned();
    Ok(User {
        uid,
        extra,
        ..User::service_account(namespace, name)
    })
}

fn add_extra(extra: &mut BTreeMap<String, Vec<String>>, key: &str, value: &Value) {
    if let Some(value) = value.as_str().filter(|value| !value.is_empty()) {
        extra.insert(key.into(), vec![value.into()]);
    }
}

/// Checks that the referenced object still exists with the same UID, and has not passed its
/// `deletionTimestamp`.
fn check_bound_object(
    snapshot: &Snapshot,
    plural: &str,
    kind: &'static str,
    namespace: &str,
    reference: &Value,
    now: Timestamp,
) -> Result<(), TokenError> {
    let name = reference["name"].as_str().unwrap_or_default();
    let stored = snapshot
        .get(&storage_keys::core_object(plural, namespace, name))
        .map(|entry| entry.value());
    let uid = stored
        .as_ref()
        .and_then(|json| json_scan::text(json, &["metadata", "uid"]));
    let deletion = stored
        .as_ref()
        .and_then(|json| json_scan::text(json, &["metadata", "deletionTimestamp"]));
    let deleted = deletion
        .and_then(|time| time.parse::<Timestamp>().ok())
        .is_some_and(|time| time.as_second() + LEEWAY_SECONDS < now.as_second());

    match uid {
        Some(uid) if !deleted && reference["uid"].as_str() == Some(&uid) => Ok(()),
        _ => Err(TokenError::BoundObjectGone {
            kind,
            name: name.to_owned(),
        }),
    }
}
