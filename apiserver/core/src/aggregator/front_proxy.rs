//! Request header authentication: how the server of an aggregated API learns the user of a request.
//!
//! See <https://kubernetes.io/docs/tasks/extend-kubernetes/configure-aggregation-layer/>.

use api::url_encoding;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};

use crate::errors::{self, ApiError};
use crate::subresources::proxy_request::headers::remove_prefixed;
use crate::user::User;

/// Common name of the client certificate whose requests may contain the headers.
pub const CLIENT_NAME: &str = "front-proxy-client";

const USER: &str = "X-Remote-User";
const UID: &str = "X-Remote-Uid";
const GROUP: &str = "X-Remote-Group";
const EXTRA_PREFIX: &str = "X-Remote-Extra-";

/// Returns the entries of the ConfigMap `extension-apiserver-authentication` that describe the
/// headers. `authority` contains the front proxy CAs in PEM format.
pub(crate) fn config_map_data(authority: &str) -> Value {
    let list = |item: &str| json!([item]).to_string();
    json!({
        "requestheader-client-ca-file": authority,
        "requestheader-allowed-names": list(CLIENT_NAME),
        "requestheader-username-headers": list(USER),
        "requestheader-uid-headers": list(UID),
        "requestheader-group-headers": list(GROUP),
        "requestheader-extra-headers-prefix": list(EXTRA_PREFIX),
    })
}

/// Replaces all identity headers with the identity of `user`.
pub(super) fn set_user(headers: &mut HeaderMap, user: &User) -> Result<(), ApiError> {
    remove_prefixed(headers, "x-remote-");
    append(headers, USER, &user.name)?;
    if !user.uid.is_empty() {
        append(headers, UID, &user.uid)?;
    }
    for group in &user.groups {
        append(headers, GROUP, group)?;
    }
    for (key, values) in &user.extra {
        let name = format!("{EXTRA_PREFIX}{}", url_encoding::encode(key));
        for value in values {
            append(headers, &name, value)?;
        }
    }
    Ok(())
}

fn append(headers: &mut HeaderMap, name: &str, text: &str) -> Result<(), ApiError> {
    let invalid = || {
        errors::bad_request(&format!(
            "cannot forward the user's identity: {text:?} is not valid in the header {name}"
        ))
    };

    // The receiver removes white space around a value, which would result in another user or group.
    if text.trim_ascii() != text {
        return Err(invalid());
    }

    let value = HeaderValue::from_bytes(text.as_bytes()).map_err(|_| invalid())?;
    let name = HeaderName::try_from(name).map_err(|_| invalid())?;
    headers.try_append(name, value).map_err(|_| invalid())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_is_forwarded_exactly_or_not_at_all() {
        let extra = [("k8s.io/pod%".to_owned(), vec!["web".to_owned()])].into();
        let user = User {
            uid: "1".into(),
            extra,
            ..User::authenticated("zoë", &[])
        };
        let mut headers = HeaderMap::new();
        set_user(&mut headers, &user).expect("valid");
        let found =
            [USER, UID, "x-remote-extra-k8s.io%2fpod%25"].map(|name| headers[name].as_bytes());
        assert_eq!(found, ["zoë", "1", "web"].map(str::as_bytes));
        for name in ["admin ", "\tadmin", "a\r\nX-Remote-Group: system:masters"] {
            assert!(
                set_user(&mut headers, &User::authenticated(name, &[])).is_err(),
                "{name}"
            );
        }
    }
}
