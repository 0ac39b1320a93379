//! Creates the records of logins, and decides whether a login is still valid (ADR 074).
//!
//! A *login* is a user whose client certificate contains the UID of its *record*, a Secret.
//! Deleting the record revokes the certificate.

use admin_types::logins::{
    CREATOR_KEY, Login, LoginRequest, NAMESPACE, PREVIEWS, SECRET_TYPE, USER_KEY, USER_PREFIX,
    check_name, object_name,
};
use api::names::is_dns1123_label;
use api::registry::ResourceRegistry;
use api::status::{GroupResource, Status};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::json;
use store_core::{Condition, Snapshot, Txn};

use crate::errors::{self, ApiError};
use crate::user::{MASTERS, User};
use crate::{json_scan, storage_keys, system_objects};

/// Whether the user is a login whose record was deleted. `false` for all other users.
///
/// A record that is created again has another UID, so it does not revive the login. A terminating
/// record counts as deleted.
pub fn is_revoked(snapshot: &Snapshot, user: &User) -> bool {
    if !user.name.starts_with(USER_PREFIX) {
        return false;
    }
    let Some(entry) = snapshot.get(&record_key(&user.uid)) else {
        return true;
    };

    let record = entry.value();
    json_scan::text(&record, &["metadata", "uid"]).as_deref() != Some(user.uid.as_str())
        || json_scan::locate(&record, &["metadata", "deletionTimestamp"]).is_some()
}

/// Returns a new login with this UID, and the transaction that creates its record.
///
/// # Errors
/// If a name is invalid, or the caller may not create this kind of login.
pub fn create(
    request: &LoginRequest,
    caller: &User,
    uid: String,
    now: Timestamp,
) -> Result<(Login, Txn), ApiError> {
    check_name(&request.name).map_err(|error| errors::bad_request(&error.to_string()))?;
    // A login for preview namespaces has a pattern such as `shop-pr-*` in place of a namespace.
    // `PREVIEWS` is the suffix of that pattern.
    let is_valid_namespace =
        |name: &str| is_dns1123_label(name.strip_suffix(PREVIEWS).unwrap_or(name));
    let user = match &request.namespace {
        None if caller.in_group(MASTERS) => format!("{USER_PREFIX}{}", request.name),
        None => {
            return Err(forbidden(
                "only root of a server gets a personal login; run `orlop login USER@SERVER`",
            ));
        }
        Some(namespace) if is_valid_namespace(namespace) && !namespace.starts_with("kube-") => {
            format!("{USER_PREFIX}{namespace}:{}", request.name)
        }
        Some(_) => {
            return Err(errors::bad_request(
                "namespace: must be a DNS label that does not begin with kube-",
            ));
        }
    };

    let record = json!({
        "metadata": {"name": object_name(&uid), "namespace": NAMESPACE},
        "type": SECRET_TYPE,
        "immutable": true,
        "data": {USER_KEY: STANDARD.encode(&user), CREATOR_KEY: STANDARD.encode(&caller.name)},
    });
    let secrets = ResourceRegistry::builtin().by_type("v1", "Secret");
    let secrets = secrets.ok_or_else(|| errors::internal("Secrets are not served"))?;
    let txn = Txn {
        compares: Vec::new(),
        ops: vec![system_objects::put_object(secrets, record, &uid, now)],
    };
    let txn = txn.with_condition(record_key(&uid), Condition::Absent);
    Ok((Login { user, uid }, txn))
}

/// Returns the login whose certificate the caller may renew. The user name is taken from the
/// caller's certificate, not from the record. So whoever can write Secrets cannot change the
/// permissions of a login.
///
/// # Errors
/// If the caller is no valid login.
pub fn renewable(snapshot: &Snapshot, caller: &User) -> Result<Login, ApiError> {
    let login = Login {
        user: caller.name.clone(),
        uid: caller.uid.clone(),
    };
    // The new certificate gets the group that follows from the user name. Require that the caller
    // has this group already, so that a renewal adds no permission.
    if caller.name.starts_with(USER_PREFIX)
        && caller.in_group(login.group())
        && !is_revoked(snapshot, caller)
    {
        return Ok(login);
    }
    Err(forbidden(
        "only a login can renew its certificate; run `orlop login USER@SERVER`",
    ))
}

fn record_key(uid: &str) -> Bytes {
    storage_keys::core_object("secrets", NAMESPACE, &object_name(uid))
}

fn forbidden(reason: &str) -> ApiError {
    Status::forbidden(
        GroupResource {
            group: "",
            resource: "",
        },
        "",
        reason,
    )
    .into()
}

#[cfg(test)]
mod tests {
    use admin_types::logins::{ADMINISTRATORS, CI};

    use super::*;

    const KEY: &str = "/core/secrets/kube-system/orlop-login-b";

    fn user(name: &str, group: &str) -> User {
        User {
            uid: "a-b".to_owned(),
            ..User::authenticated(name, &[group.to_owned()])
        }
    }

    #[test]
    fn login_is_valid_only_with_its_own_record() {
        let login = user("system:orlop:login:ada", ADMINISTRATORS);
        for (key, record, expected) in [
            (KEY, r#"{"metadata":{"uid":"a-b"}}"#, false),
            (KEY, r#"{"metadata":{"uid":"created-again"}}"#, true),
            (
                KEY,
                r#"{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z","uid":"a-b"}}"#,
                true,
            ),
            (
                "/core/secrets/shop/orlop-login-b",
                r#"{"metadata":{"uid":"a-b"}}"#,
                true,
            ),
        ] {
            let snapshot = Snapshot::for_tests([(key, record)]);
            assert_eq!(is_revoked(&snapshot, &login), expected, "{key} {record}");
            assert_eq!(
                renewable(&snapshot, &login).is_err(),
                expected,
                "{key} {record}"
            );
            assert!(!is_revoked(&snapshot, &user("ada", "team")));
        }
    }

    #[test]
    fn renewal_gives_no_other_permissions() {
        let snapshot = Snapshot::for_tests([(KEY, r#"{"metadata":{"uid":"a-b"}}"#)]);
        let group = |name, group| {
            renewable(&snapshot, &user(name, group))
                .ok()
                .map(|login| login.group())
        };
        assert_eq!(group("system:orlop:login:shop:deploy", CI), Some(CI));
        assert_eq!(group("system:orlop:login:ada", CI), None);
        assert_eq!(group("ada", ADMINISTRATORS), None);
    }

    #[test]
    fn only_root_of_a_server_creates_personal_logins() {
        for (group, name, namespace, expected) in [
            (MASTERS, "ada@laptop", None, Some("ada@laptop")),
            (MASTERS, "shop:deploy", None, None),
            (MASTERS, "", None, None),
            (ADMINISTRATORS, "ada", None, None),
            (ADMINISTRATORS, "deploy", Some("shop"), Some("shop:deploy")),
            (ADMINISTRATORS, "deploy", Some("kube-system"), None),
            (ADMINISTRATORS, "deploy", Some(""), None),
            (
                ADMINISTRATORS,
                "deploy",
                Some("shop-pr-*"),
                Some("shop-pr-*:deploy"),
            ),
            (ADMINISTRATORS, "deploy", Some("kube-pr-*"), None),
            (ADMINISTRATORS, "deploy", Some("*"), None),
        ] {
            let namespace = namespace.map(str::to_owned);
            let request = LoginRequest {
                name: name.to_owned(),
                namespace,
                csr: String::new(),
            };
            let created = create(
                &request,
                &user("caller", group),
                "a-b".to_owned(),
                Timestamp::UNIX_EPOCH,
            )
            .ok();
            assert_eq!(
                created.as_ref().map(|(login, _)| login.name()),
                expected,
                "{request:?}"
            );
        }
    }
}
