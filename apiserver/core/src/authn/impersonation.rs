//! User impersonation: evaluates the `Impersonate-` headers, and checks that the caller may
//! impersonate the user.

use http::{HeaderMap, HeaderName};

use crate::authz::{self, AuthzAttributes};
use crate::cluster_state::ClusterState;
use crate::errors::{self, ApiError};
use crate::user::{ANONYMOUS, AUTHENTICATED, UNAUTHENTICATED, User};

const USER: HeaderName = HeaderName::from_static("impersonate-user");
const UID: HeaderName = HeaderName::from_static("impersonate-uid");
const GROUP: HeaderName = HeaderName::from_static("impersonate-group");
const EXTRA_PREFIX: &str = "impersonate-extra-";
const AUTHENTICATION_GROUP: &str = "authentication.k8s.io";

/// Whether a request has impersonation headers.
pub fn is_requested(headers: &HeaderMap) -> bool {
    headers
        .keys()
        .any(|name| name.as_str().starts_with("impersonate-"))
}

/// Returns the user that the impersonation headers name.
///
/// # Errors
/// 403 if the caller may not impersonate this user, 400 if the headers name no user.
pub fn impersonated_user(
    state: &ClusterState<'_>,
    caller: &User,
    headers: &HeaderMap,
) -> Result<User, ApiError> {
    let requested = parse_headers(headers)?;

    // Each part of the identity needs its own permission.
    let impersonate = AuthzAttributes::new("impersonate", "", "users");
    match parse_service_account(&requested.name) {
        Some((namespace, name)) => {
            let attributes = AuthzAttributes {
                resource: "serviceaccounts",
                namespace,
                name,
                ..impersonate
            };
            authz::check(state, caller, &attributes)?;
        }
        None => authz::check(
            state,
            caller,
            &AuthzAttributes {
                name: &requested.name,
                ..impersonate
            },
        )?,
    }

    for group in &requested.groups {
        authz::check(
            state,
            caller,
            &AuthzAttributes {
                resource: "groups",
                name: group,
                ..impersonate
            },
        )?;
    }

    if !requested.uid.is_empty() {
        let attributes = AuthzAttributes {
            group: AUTHENTICATION_GROUP,
            resource: "uids",
            name: &requested.uid,
            ..impersonate
        };
        authz::check(state, caller, &attributes)?;
    }

    for (key, values) in &requested.extra {
        for value in values {
            let extra = AuthzAttributes {
                group: AUTHENTICATION_GROUP,
                resource: "userextras",
                ..impersonate
            };
            authz::check(
                state,
                caller,
                &AuthzAttributes {
                    subresource: key,
                    name: value,
                    ..extra
                },
            )?;
        }
    }
    Ok(add_default_groups(requested))
}

/// Parses the headers, without adding default groups.
fn parse_headers(headers: &HeaderMap) -> Result<User, ApiError> {
    let invalid = |_| errors::bad_request("invalid impersonation header");
    let mut user = User::default();
    for (name, value) in headers {
        if !name.as_str().starts_with("impersonate-") {
            continue;
        }
        let value = value.to_str().map_err(invalid)?.to_owned();
        match name {
            name if name == USER => user.name = value,
            name if name == UID => user.uid = value,
            name if name == GROUP => user.groups.push(value),
            name => {
                if let Some(key) = name.as_str().strip_prefix(EXTRA_PREFIX) {
                    user.extra
                        .entry(percent_decode(key))
                        .or_default()
                        .push(value);
                }
            }
        }
    }

    if user.name.is_empty() {
        return Err(errors::bad_request(
            "requested impersonation of groups, uid or extra without impersonating a user",
        ));
    }
    Ok(user)
}

/// Decodes the percent-encoded key in an `Impersonate-Extra-` header.
fn percent_decode(key: &str) -> String {
    percent_encoding::percent_decode_str(key)
        .decode_utf8_lossy()
        .into_owned()
}

/// Returns namespace and name if the user is a service account.
fn parse_service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user
        .strip_prefix("system:serviceaccount:")?
        .split_once(':')?;
    if namespace.is_empty() || name.is_empty() || name.contains(':') {
        return None;
    }
    Some((namespace, name))
}

fn add_default_groups(user: User) -> User {
    let mut user = match parse_service_account(&user.name) {
        Some((namespace, name)) if user.groups.is_empty() => User {
            uid: user.uid.clone(),
            extra: user.extra.clone(),
            ..User::service_account(namespace, name)
        },
        _ => user,
    };

    let default_group = if user.name == ANONYMOUS {
        UNAUTHENTICATED
    } else {
        AUTHENTICATED
    };
    if !user.in_group(AUTHENTICATED) && !user.in_group(UNAUTHENTICATED) {
        user.groups.push(default_group.to_owned());
    }
    user
}

#[cfg(test)]
mod tests {
    use store_core::Snapshot;

    use super::*;
    use crate::cluster_state::StateIndexes;
    use crate::config::ApiServerConfig;
    use crate::jwt::SigningKey;
    use crate::user::MASTERS;

    /// Impersonates a user with these headers. `expected` is `name groups`, or the status code of
    /// the error.
    fn check(caller: &User, headers: &[(&str, &str)], expected: &str) {
        let snapshot = Snapshot::default();
        let derived = StateIndexes::build(&snapshot);
        let config = ApiServerConfig::new(vec![SigningKey::from_seed(&[1; 32]).unwrap()]);
        let state = ClusterState {
            snapshot: &snapshot,
            derived: &derived,
            config: &config,
        };
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(
                HeaderName::from_bytes(name.as_bytes()).unwrap(),
                value.parse().unwrap(),
            );
        }
        assert_eq!(is_requested(&map), !headers.is_empty());
        let actual = match impersonated_user(&state, caller, &map) {
            Ok(user) => format!("{} {}", user.name, user.groups.join(",")),
            Err(error) => error.status.as_u16().to_string(),
        };
        assert_eq!(actual, expected);
    }

    #[test]
    fn impersonated_user_gets_default_groups() {
        let admin = User::authenticated("admin", &[MASTERS.to_owned()]);
        check(
            &admin,
            &[("Impersonate-User", "jane")],
            "jane system:authenticated",
        );
        check(
            &admin,
            &[
                ("Impersonate-User", "jane"),
                ("Impersonate-Group", "a"),
                ("Impersonate-Group", "b"),
            ],
            "jane a,b,system:authenticated",
        );
        check(
            &admin,
            &[("Impersonate-User", "system:serviceaccount:ns:robot")],
            "system:serviceaccount:ns:robot \
             system:serviceaccounts,system:serviceaccounts:ns,system:authenticated",
        );
        check(
            &admin,
            &[("Impersonate-User", ANONYMOUS)],
            "system:anonymous system:unauthenticated",
        );
        check(&admin, &[("Impersonate-Group", "a")], "400");
    }

    #[test]
    fn impersonation_requires_permission() {
        let jane = User::authenticated("jane", &[]);
        check(&jane, &[("Impersonate-User", "admin")], "403");
        check(
            &jane,
            &[("Impersonate-User", "jane"), ("Impersonate-Group", MASTERS)],
            "403",
        );
    }

    #[test]
    fn extra_keys_are_percent_decoded() {
        assert_eq!(percent_decode("example.com%2fscope"), "example.com/scope");
        assert_eq!(percent_decode("100%"), "100%");
    }
}
