//! Credentials for image registries.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;

/// Registry credentials.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuthConfig {
    /// User name.
    pub username: String,
    /// Password or token.
    pub password: String,
}

impl std::fmt::Debug for AuthConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthConfig")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

/// The `auth` field of a Docker configuration is invalid.
#[derive(Debug, thiserror::Error)]
#[error("the field `auth` must be base64(username:password)")]
pub struct InvalidAuthField;

impl AuthConfig {
    /// Reads the fields of an entry in Docker's `config.json`. If `auth` is not empty, it replaces the other two.
    pub fn from_docker_entry(
        username: &str,
        password: &str,
        auth: &str,
    ) -> Result<AuthConfig, InvalidAuthField> {
        if auth.is_empty() {
            return Ok(AuthConfig {
                username: username.to_owned(),
                password: password.to_owned(),
            });
        }
        // Like the kubelet, accept line breaks and missing padding.
        let bytes = STANDARD_NO_PAD.decode(auth.replace(['\r', '\n'], "").trim_end_matches('='));
        // Error ignored: it could quote the password, so another one is returned.
        let text = bytes
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .ok_or(InvalidAuthField)?;
        let (username, password) = text.split_once(':').ok_or(InvalidAuthField)?;
        Ok(AuthConfig {
            username: username.to_owned(),
            password: password.to_owned(),
        })
    }
}
