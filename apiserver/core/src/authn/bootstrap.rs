//! Bootstrap tokens (`ID.SECRET`), which authenticate machines that have no certificate yet.
//!
//! Each token is a Secret `bootstrap-token-ID` in kube-system
//! (<https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>). So tokens can be
//! listed and revoked like any other object.

use admin_types::bootstrap_token::{GROUP, SECRET_PREFIX, SECRET_TYPE, SINGLE_USE};
use api::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use store_core::{Condition, Snapshot, Txn};

use super::TokenError;
use crate::errors::ApiError;
use crate::user::User;
use crate::{json_scan, storage_keys};

/// Prefix of the user of a token. The token id follows.
const USER_PREFIX: &str = "system:bootstrap:";

/// Returns the user `system:bootstrap:ID` of a token.
pub(super) fn user(
    snapshot: &Snapshot,
    (id, secret): (&str, &str),
    now: Timestamp,
) -> Result<User, TokenError> {
    let stored = &snapshot
        .get(&secret_key(id))
        .ok_or(TokenError::Bootstrap)?
        .value();
    let data = |field: &str| secret_value(stored, field);
    let valid = json_scan::text(stored, &["type"]).as_deref() == Some(SECRET_TYPE)
        && json_scan::locate(stored, &["metadata", "deletionTimestamp"]).is_none()
        && data("token-id").as_deref() == Some(id)
        && data("token-secret").is_some_and(|stored_secret| {
            equal_in_constant_time(stored_secret.as_bytes(), secret.as_bytes())
        })
        && data("usage-bootstrap-authentication").as_deref() == Some("true");
    if !valid {
        return Err(TokenError::Bootstrap);
    }

    if let Some(expiration) = data("expiration") {
        let expires_at: Timestamp = expiration.parse().map_err(|_| TokenError::Bootstrap)?;
        if now >= expires_at {
            return Err(TokenError::BootstrapExpired);
        }
    }

    let mut groups = vec![GROUP.to_owned()];
    let extra_groups = data("auth-extra-groups").unwrap_or_default();
    let is_bootstrap_group = |group: &&str| {
        group
            .strip_prefix(GROUP)
            .is_some_and(|rest| rest.starts_with(':'))
    };
    groups.extend(
        extra_groups
            .split(',')
            .map(str::trim)
            .filter(is_bootstrap_group)
            .map(str::to_owned),
    );
    Ok(User::authenticated(&format!("{USER_PREFIX}{id}"), &groups))
}

/// Returns the transaction that deletes the token of `user`; `None` unless the user has
/// authenticated with a single-use token.
///
/// # Errors
/// If the token was deleted since it has authenticated the user.
pub fn consume(snapshot: &Snapshot, user: &User) -> Result<Option<Txn>, ApiError> {
    let Some(id) = user.name.strip_prefix(USER_PREFIX) else {
        return Ok(None);
    };
    if !user.in_group(GROUP) {
        return Ok(None);
    }

    let key = secret_key(id);
    let entry = snapshot.get(&key).ok_or_else(Status::unauthorized)?;
    if secret_value(&entry.value(), SINGLE_USE).as_deref() != Some("true") {
        return Ok(None);
    }

    let txn = Txn::delete(key.clone());
    Ok(Some(txn.with_condition(
        key,
        Condition::Revision(entry.mod_revision),
    )))
}

fn secret_key(id: &str) -> Bytes {
    storage_keys::core_object("secrets", "kube-system", &format!("{SECRET_PREFIX}{id}"))
}

/// Returns a value of a stored Secret.
fn secret_value(secret: &[u8], field: &str) -> Option<String> {
    let encoded = json_scan::text(secret, &["data", field])?;
    // Error ignored: the API server has validated the base64 of a Secret.
    String::from_utf8(STANDARD.decode(encoded.as_bytes()).ok()?).ok()
}

/// Compares two secrets in constant time.
fn equal_in_constant_time(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len()
        && left
            .iter()
            .zip(right)
            .fold(0, |differs, (a, b)| differs | (a ^ b))
            == 0
}
