//! Basic authentication (RFC 7617).

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

use super::headers::{header_name, header_value, is_reserved, set_header};
use crate::htpasswd::{self, PasswordHash};
use crate::message::text_response;
use crate::model;
use crate::route_error::RouteError;

/// Compiled [`model::BasicAuth`].
#[derive(Debug)]
pub(crate) struct BasicAuth {
    users: BTreeMap<Vec<u8>, PasswordHash>,
    /// Value of `WWW-Authenticate`.
    challenge: HeaderValue,
    remove_authorization: bool,
    user_header: Option<HeaderName>,
}

/// Password that must be verified before a request continues.
#[derive(derive_more::Debug)]
// Omits the password.
#[debug("Password {{ .. }}")]
pub struct Password<'a> {
    /// Password from the client.
    pub password: Vec<u8>,
    /// Hash to compare it with.
    pub hash: &'a PasswordHash,
    /// Whether the user exists. If not, the password is refused after it was compared with the hash
    /// of another user, so that the time of the response does not reveal the names.
    pub has_user: bool,
    filter: &'a BasicAuth,
}

impl model::BasicAuth {
    /// Returns the users who cannot sign in, because their hash has an unsupported format or is too
    /// expensive.
    pub fn unusable_users(&self) -> Vec<&str> {
        let users = htpasswd::parse(&self.htpasswd).into_iter();
        users
            .filter(|(_, hash)| hash.is_none())
            .map(|(user, _)| user)
            .collect()
    }
}

// === impl BasicAuth ===

impl BasicAuth {
    pub(super) fn new(auth: &model::BasicAuth) -> Result<BasicAuth, RouteError> {
        let users = htpasswd::parse(&auth.htpasswd).into_iter();
        let users: BTreeMap<_, _> = users
            .filter_map(|(user, hash)| Some((user.as_bytes().to_vec(), hash?)))
            .collect();
        if users.is_empty() {
            return Err(RouteError::NoUsers);
        }

        // Escape the realm for a quoted string.
        let realm = auth.realm.replace('\\', "\\\\").replace('"', "\\\"");
        Ok(BasicAuth {
            users,
            challenge: header_value(&format!("Basic realm=\"{realm}\""))?,
            remove_authorization: auth.remove_authorization,
            user_header: auth
                .user_header
                .as_deref()
                .map(header_name)
                .transpose()?
                .filter(|name| !is_reserved(name)),
        })
    }

    /// Returns the password to verify, or `None` if the request has no well-formed credentials.
    ///
    /// Already changes the headers for the backend, so the caller must refuse the request if the
    /// password is wrong.
    pub(super) fn take_password(&self, request: &mut Parts) -> Option<Password<'_>> {
        let credentials = decode_credentials(request)?;
        let colon = credentials.iter().position(|byte| *byte == b':')?;
        let user = &credentials[..colon];
        let password = &credentials[colon + 1..];

        // For an unknown user, take any hash, so that the response is not noticeably faster.
        let user_hash = self.users.get(user);
        let hash = user_hash.or_else(|| self.users.values().next())?;

        if self.remove_authorization {
            request.headers.remove(header::AUTHORIZATION);
        }
        if let Some(name) = &self.user_header {
            set_header(
                &mut request.headers,
                name,
                HeaderValue::from_bytes(user).ok(),
            );
        }

        Some(Password {
            password: password.to_vec(),
            hash,
            has_user: user_hash.is_some(),
            filter: self,
        })
    }

    pub(super) fn refusal(&self) -> Response<Bytes> {
        let text = "this route requires a valid user name and password\n".to_owned();
        let mut response = text_response(StatusCode::UNAUTHORIZED, text);
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, self.challenge.clone());
        response
    }
}

/// Decodes `USER:PASSWORD` from the `Authorization` header. Returns `None` if the header is
/// repeated, because the backend might read a different value than the gateway verified.
fn decode_credentials(request: &Parts) -> Option<Vec<u8>> {
    let mut values = request.headers.get_all(header::AUTHORIZATION).iter();
    let (Some(value), None) = (values.next(), values.next()) else {
        return None;
    };
    let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    // Error ignored: a request without valid credentials is refused.
    STANDARD_NO_PAD
        .decode(encoded.trim().trim_end_matches('='))
        .ok()
}

// === impl Password ===

impl Password<'_> {
    /// Returns the response to a wrong password.
    pub fn refusal(&self) -> Response<Bytes> {
        self.filter.refusal()
    }
}
