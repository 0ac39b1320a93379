//! Tokens in Secrets of the type `kubernetes.io/service-account-token`. They have the claims of
//! Kubernetes' legacy tokens, and are valid as long as their Secret contains them.

use api::component::token_secret::TOKEN;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};
use store_core::Snapshot;

use super::{TokenError, check_bound_object};
use crate::user::User;
use crate::{json_scan, storage_keys};

/// Issuer of these tokens, in every cluster.
pub(super) const ISSUER: &str = "kubernetes/serviceaccount";

const NAMESPACE: &str = "kubernetes.io/serviceaccount/namespace";
const SECRET: &str = "kubernetes.io/serviceaccount/secret.name";
const ACCOUNT: &str = "kubernetes.io/serviceaccount/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/serviceaccount/service-account.uid";

/// Claims of a token: its Secret and its ServiceAccount.
pub(crate) struct Claims<'a> {
    pub namespace: &'a str,
    pub secret: &'a str,
    pub account: &'a str,
    pub account_uid: &'a str,
}

impl Claims<'_> {
    /// Returns the payload of the token.
    pub fn to_json(&self) -> Value {
        json!({
            "iss": ISSUER,
            "sub": User::service_account(self.namespace, self.account).name,
            NAMESPACE: self.namespace,
            SECRET: self.secret,
            ACCOUNT: self.account,
            ACCOUNT_UID: self.account_uid,
        })
    }
}

/// Returns the user of a token whose signature is valid.
pub(super) fn user(
    snapshot: &Snapshot,
    token: &str,
    claims: &Value,
    now: Timestamp,
) -> Result<User, TokenError> {
    let claim = |name: &'static str| claims[name].as_str().ok_or(TokenError::Claim(name));
    let namespace = claim(NAMESPACE)?;
    let secret = claim(SECRET)?;
    let account = claim(ACCOUNT)?;
    let uid = claim(ACCOUNT_UID)?;

    // Deleting the Secret, or replacing its token, revokes the token.
    let stored = snapshot
        .get(&storage_keys::core_object("secrets", namespace, secret))
        .map(|entry| entry.value());
    let active_secret = stored
        .as_ref()
        .filter(|secret| json_scan::text(secret, &["metadata", "deletionTimestamp"]).is_none());
    let stored_token = active_secret.and_then(|secret| json_scan::text(secret, &["data", TOKEN]));
    if stored_token.as_deref() != Some(BASE64_STANDARD.encode(token).as_str()) {
        return Err(TokenError::BoundObjectGone {
            kind: "secret",
            name: secret.to_owned(),
        });
    }

    let reference = json!({"name": account, "uid": uid});
    check_bound_object(
        snapshot,
        "serviceaccounts",
        "service account",
        namespace,
        &reference,
        now,
    )?;
    Ok(User {
        uid: uid.to_owned(),
        ..User::service_account(namespace, account)
    })
}
