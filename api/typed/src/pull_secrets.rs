//! Selects the credentials for an image from a pod's `imagePullSecrets`.
//!
//! The rules are the same as in the kubelet (`pkg/credentialprovider`):
//! <https://kubernetes.io/docs/concepts/containers/images/#config-json>.

use std::collections::BTreeMap;

use cri::AuthConfig;
use k8s_openapi::api::core::v1::Secret;
use oci::qualified_name::{DOCKER_HUB, registry_and_repository};
use serde_json::Value;

/// Key under which `docker login` stores the credentials for Docker Hub.
const DOCKER_HUB_KEY: &str = "index.docker.io";

/// Credentials by `HOST[:PORT][/PATH]`. The labels of the host can contain `*`.
#[derive(Debug, Default)]
pub struct Keyring(BTreeMap<String, Vec<AuthConfig>>);

/// Reason why a Secret is not usable as a pull secret. It does not quote the Secret's data.
#[derive(Debug, thiserror::Error)]
pub enum PullSecretError {
    /// The Secret has another type.
    #[error(
        "its type must be kubernetes.io/dockerconfigjson; create it with `kubectl create secret docker-registry`"
    )]
    Type,
    /// The key with the configuration is missing or invalid.
    #[error("its key {0} must contain JSON")]
    Json(&'static str),
    /// An entry is invalid.
    #[error(transparent)]
    Auth(#[from] cri::InvalidAuthField),
    /// No entry has credentials.
    #[error("it contains no credentials; nodes cannot use credsStore or credHelpers")]
    Empty,
}

// === impl Keyring ===

impl Keyring {
    /// Adds the entries of a Secret.
    ///
    /// # Errors
    /// If the Secret has no usable entry, or an invalid one. Then nothing is added.
    pub fn add(&mut self, secret: &Secret) -> Result<(), PullSecretError> {
        let parse = |key: &'static str| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(key));
            // Error ignored: it could quote the password, so another one is returned.
            bytes
                .and_then(|bytes| serde_json::from_slice::<Value>(&bytes.0).ok())
                .ok_or(PullSecretError::Json(key))
        };
        let entries = match secret.type_.as_deref() {
            Some("kubernetes.io/dockerconfigjson") => {
                field(&parse(".dockerconfigjson")?, "auths").clone()
            }
            Some("kubernetes.io/dockercfg") => parse(".dockercfg")?,
            _ => return Err(PullSecretError::Type),
        };
        let mut found = Vec::new();
        for (location, entry) in entries.as_object().into_iter().flatten() {
            let text = |name| field(entry, name).as_str().unwrap_or_default();
            let auth =
                AuthConfig::from_docker_entry(text("username"), text("password"), text("auth"))?;
            if !auth.username.is_empty() || !auth.password.is_empty() {
                found.push((key(location), auth));
            }
        }
        if found.is_empty() {
            return Err(PullSecretError::Empty);
        }
        for (key, auth) in found {
            self.0.entry(key).or_default().push(auth);
        }
        Ok(())
    }

    /// Returns the credentials to try for a valid image name: longer paths first, and wildcards last.
    pub fn lookup(&self, image: &str) -> Vec<AuthConfig> {
        let (host, path) = registry_and_repository(image);
        let path = format!("/{path}");
        let matching = self.0.iter().rev().filter(|(key, _)| {
            let (pattern, prefix) = split_path(key);
            host_matches(pattern, host) && path.starts_with(prefix)
        });
        let found: Vec<AuthConfig> = matching.flat_map(|(_, all)| all).cloned().collect();
        if found.is_empty() && host == DOCKER_HUB {
            return self.0.get(DOCKER_HUB_KEY).cloned().unwrap_or_default();
        }
        found
    }
}

/// Returns a field of an object. Ignores the case of its name, as Go does.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map_or(&Value::Null, |(_, value)| value)
}

/// Removes the scheme and the version of the registry API from the location of an entry.
fn key(location: &str) -> String {
    let (host, path) = split_path(
        location
            .trim_start_matches("https://")
            .trim_start_matches("http://"),
    );
    let path = ["/v1/", "/v2/", "/"]
        .iter()
        .find_map(|prefix| path.strip_prefix(prefix))
        .unwrap_or_default();
    if path.is_empty() {
        host.to_owned()
    } else {
        format!("{host}/{path}")
    }
}

fn split_path(location: &str) -> (&str, &str) {
    location.split_at(location.find('/').unwrap_or(location.len()))
}

/// Whether ports are equal, and each label matches.
fn host_matches(pattern: &str, host: &str) -> bool {
    let [(patterns, pattern_port), (labels, port)] = [pattern, host].map(|text| {
        let (name, port) = text.rsplit_once(':').unwrap_or((text, ""));
        (name.split('.').collect::<Vec<_>>(), port)
    });
    pattern_port == port
        && patterns.len() == labels.len()
        && patterns
            .iter()
            .zip(labels)
            .all(|(pattern, label)| label_matches(pattern, label))
}

fn label_matches(pattern: &str, label: &str) -> bool {
    let mut parts = pattern.split('*');
    let (Some(first), Some(last)) = (parts.next(), parts.next_back()) else {
        return pattern == label;
    };
    let middle = label
        .strip_prefix(first)
        .and_then(|rest| rest.strip_suffix(last));
    middle
        .and_then(|middle| parts.try_fold(middle, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn secret(format: &str, content: &Value) -> Secret {
        let data = [(
            format!(".{format}"),
            k8s_openapi::ByteString(content.to_string().into_bytes()),
        )];
        Secret {
            type_: Some(format!("kubernetes.io/{format}")),
            data: Some(data.into()),
            ..Secret::default()
        }
    }

    #[test]
    fn entries_match_by_host_port_and_path() {
        let mut keyring = Keyring::default();
        let hub = "https://index.docker.io/v1/";
        for key in [
            "*.io",
            "r.io",
            "http://r.io/v2/team",
            "https://r.io/",
            "r.io:5000",
            "a*c*.r.io",
            hub,
            "docker.io/library/own",
        ] {
            keyring
                .add(&secret("dockercfg", &json!({key: {"username": key}})))
                .unwrap();
        }
        let users = |keyring: &Keyring, image| {
            keyring
                .lookup(image)
                .into_iter()
                .map(|it| it.username)
                .collect::<Vec<_>>()
                .join(" ")
        };
        for (image, expected) in [
            (
                "r.io/team/a:1",
                "http://r.io/v2/team r.io https://r.io/ *.io",
            ),
            ("r.io:5000/a@sha256:1", "r.io:5000"),
            ("abcd.r.io/a", "a*c*.r.io"),
            ("ab.r.io/a", ""),
            ("r.io.example.com/a", ""),
            ("own:1.2", "docker.io/library/own *.io"),
        ] {
            assert_eq!(users(&keyring, image), expected, "{image}");
        }
        keyring.0.remove("*.io");
        for image in [
            "nginx:1.27",
            "team/a",
            "docker.io/team/a",
            "index.docker.io/a",
        ] {
            assert_eq!(users(&keyring, image), hub, "{image}");
        }
    }

    #[test]
    fn every_form_of_entry_is_read() {
        let read = |entry: Value| {
            let mut keyring = Keyring::default();
            keyring
                .add(&secret(
                    "dockerconfigjson",
                    &json!({"auths": {"r.io": entry}}),
                ))
                .map(|()| keyring.lookup("r.io/a"))
        };
        for entry in [
            json!({"Username": "a", "Password": "b:c"}),
            json!({"auth": "YTpi\nOmM="}),
            json!({"auth": "YTpiOmM", "username": "x"}),
        ] {
            assert_eq!(
                read(entry).unwrap(),
                [AuthConfig {
                    username: "a".into(),
                    password: "b:c".into()
                }]
            );
        }
        assert!(matches!(read(json!({})), Err(PullSecretError::Empty)));
        assert!(matches!(
            read(json!({"auth": "YQ=="})),
            Err(PullSecretError::Auth(_))
        ));
        assert!(matches!(
            Keyring::default().add(&Secret::default()),
            Err(PullSecretError::Type)
        ));
    }
}
