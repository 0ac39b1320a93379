//! The file `registries.yaml`: mirrors, TLS settings and credentials of registries.
//!
//! The format is the same as in k3s: <https://docs.k3s.io/installation/private-registry>.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use cri::{AuthConfig, InvalidAuthField};
use oci::qualified_name::{DOCKER_HUB, DOCKER_HUB_HOST};
use oci::{QualifiedName, nullable};
use registry_client::{TlsConfig, is_loopback};
use reqwest::Url;
use serde::Deserialize;

use crate::ImageError;

/// Key of the entry for all hosts without one of their own.
const ANY_HOST: &str = "*";

/// Content of the file.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Registries {
    /// Mirrors by the registry in image names.
    #[serde(deserialize_with = "nullable")]
    mirrors: BTreeMap<String, Option<Mirror>>,
    /// Settings by the `HOST[:PORT]` of an endpoint.
    #[serde(deserialize_with = "nullable")]
    configs: BTreeMap<String, Option<HostConfig>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mirror {
    /// URLs, in the order in which they are tried.
    endpoint: Vec<String>,
    /// Regular expressions for repository names, with their replacements.
    rewrite: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HostConfig {
    auth: Option<HostAuth>,
    tls: Option<TlsConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HostAuth {
    username: String,
    password: String,
    auth: String,
}

/// Repository in a registry or in one of its mirrors.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Root of the API, such as `https://quay.io/v2`. For a mirror, the query parameter `ns` names
    /// the registry.
    pub url: Url,
    /// Name of the repository.
    pub repository: String,
    /// Credentials, for when the host asks for them.
    pub auth: Option<AuthConfig>,
    /// TLS settings.
    pub tls: TlsConfig,
}

/// Error of using the file. It is shown in events, so it never contains a password.
#[derive(Debug, thiserror::Error)]
enum RegistriesError {
    #[error(transparent)]
    Read(io::Error),
    /// The file is not YAML or has unknown fields. Contains the first line of the parser's message.
    #[error("{0}")]
    Syntax(String),
    #[error("credentials for {host}: {cause}")]
    Credentials {
        host: String,
        cause: InvalidAuthField,
    },
    #[error("an endpoint contains credentials; move them to `configs`")]
    CredentialsInEndpoint,
    #[error("the endpoint {0:?} is not an HTTP or HTTPS URL")]
    Endpoint(String),
    #[error("the rewrite rule {0:?} is not a regular expression")]
    Rewrite(String),
}

/// Reads the file, which may be missing, and returns the endpoints for an image in the order in
/// which they are tried. `auth` is from a pull secret. Blocks.
pub fn endpoints(
    file: &Path,
    name: &QualifiedName,
    auth: Option<&AuthConfig>,
) -> Result<Vec<Endpoint>, ImageError> {
    let registries = match std::fs::read_to_string(file) {
        Ok(text) => Registries::parse(&text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Registries::default()),
        Err(error) => Err(RegistriesError::Read(error)),
    };
    registries
        .and_then(|registries| registries.endpoints(name, auth))
        .map_err(ImageError::io(format!("use {}", file.display())))
}

// === impl Registries ===

impl Registries {
    fn parse(text: &str) -> Result<Registries, RegistriesError> {
        // Further lines of the error quote the file, which has passwords, and the error is shown in
        // events.
        serde_saphyr::from_str::<Option<Registries>>(text)
            .map(Option::unwrap_or_default)
            .map_err(|error| {
                RegistriesError::Syntax(
                    error
                        .to_string()
                        .lines()
                        .next()
                        .unwrap_or_default()
                        .to_owned(),
                )
            })
    }

    fn endpoints(
        &self,
        name: &QualifiedName,
        auth: Option<&AuthConfig>,
    ) -> Result<Vec<Endpoint>, RegistriesError> {
        let registry = name.registry.as_str();
        let host = if registry == DOCKER_HUB {
            DOCKER_HUB_HOST
        } else {
            registry
        };
        let default = self.url(host)?;
        let is_registry = |url: &Url| url.authority() == default.authority();
        let mut candidates = Vec::new();
        if let Some(Some(mirror)) = self
            .mirrors
            .get(registry)
            .or_else(|| self.mirrors.get(ANY_HOST))
        {
            for text in &mirror.endpoint {
                candidates.push((self.url(text)?, mirror.repository(&name.repository)?));
            }
        }
        if !candidates.iter().any(|(url, _)| is_registry(url)) {
            candidates.push((default.clone(), name.repository.clone()));
        }
        let endpoint = |(mut url, repository): (Url, String)| {
            let config = self
                .config(url.authority())
                .or_else(|| self.config(ANY_HOST));
            let node_auth = config.and_then(|config| config.auth.as_ref()).map(|entry| {
                AuthConfig::from_docker_entry(&entry.username, &entry.password, &entry.auth)
                    .map_err(|cause| RegistriesError::Credentials {
                        host: url.authority().to_owned(),
                        cause,
                    })
            });
            // A pull secret is meant for the registry, so mirrors do not get it.
            let pull_secret = if is_registry(&url) {
                auth.cloned()
            } else {
                None
            };
            let auth = pull_secret.or(node_auth.transpose()?);
            if !is_registry(&url) {
                url.query_pairs_mut().append_pair("ns", registry);
            }
            Ok(Endpoint {
                url,
                repository,
                auth,
                tls: config
                    .and_then(|config| config.tls.clone())
                    .unwrap_or_default(),
            })
        };
        candidates.into_iter().map(endpoint).collect()
    }

    fn config(&self, host: &str) -> Option<&HostConfig> {
        let matches = |key: &str| {
            key.eq_ignore_ascii_case(host)
                // URLs omit default ports.
                || matches!(key.strip_prefix(host), Some(":443" | ":80"))
                || (key, host) == (DOCKER_HUB, DOCKER_HUB_HOST)
        };
        self.configs
            .iter()
            .find(|(key, _)| matches(key))?
            .1
            .as_ref()
    }

    /// Parses an endpoint. The default scheme is HTTPS, except on loopback without TLS settings.
    fn url(&self, text: &str) -> Result<Url, RegistriesError> {
        let host = text.split('/').next().unwrap_or_default();
        let is_plain =
            is_loopback(host) && self.config(host).is_none_or(|config| config.tls.is_none());
        let scheme = match (text.contains("://"), is_plain) {
            (true, _) => "",
            (false, true) => "http://",
            (false, false) => "https://",
        };
        if text.contains('@') {
            return Err(RegistriesError::CredentialsInEndpoint);
        }
        let mut url = Url::parse(&format!("{scheme}{text}"))
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))
            .ok_or_else(|| RegistriesError::Endpoint(text.to_owned()))?;
        let path = url.path().trim_end_matches('/').to_owned();
        url.set_path(if path.is_empty() { "/v2" } else { &path });
        Ok(url)
    }
}

// === impl Mirror ===

impl Mirror {
    /// Returns the name that a repository has in this mirror.
    fn repository(&self, original: &str) -> Result<String, RegistriesError> {
        for (pattern, replacement) in &self.rewrite {
            let regex = regex::Regex::new(pattern)
                .map_err(|_| RegistriesError::Rewrite(pattern.clone()))?;
            if regex.is_match(original) {
                return Ok(regex.replace_all(original, replacement).into_owned());
            }
        }
        Ok(original.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(
        file: &str,
        image: &str,
        user: Option<&str>,
    ) -> Result<Vec<String>, RegistriesError> {
        let auth = user.map(|user| AuthConfig {
            username: user.to_owned(),
            password: String::new(),
        });
        let endpoints =
            Registries::parse(file)?.endpoints(&image.parse().unwrap(), auth.as_ref())?;
        let describe = |endpoint: Endpoint| {
            format!(
                "{} {} {}",
                endpoint.url,
                endpoint.repository,
                endpoint.auth.map_or("-".to_owned(), |auth| auth.username)
            )
        };
        Ok(endpoints.into_iter().map(describe).collect())
    }

    #[test]
    fn only_loopback_is_without_tls_by_default() {
        for file in ["", "# comment\n", "mirrors:\nconfigs:\n"] {
            assert_eq!(
                resolve(file, "10.0.0.1:5000/a", None).unwrap(),
                ["https://10.0.0.1:5000/v2 a -"]
            );
            assert_eq!(
                resolve(file, "localhost:5000/a", None).unwrap(),
                ["http://localhost:5000/v2 a -"]
            );
        }
    }

    #[test]
    fn mirrors_come_first_and_get_no_pull_secrets() {
        let file = r#"
mirrors:
  docker.io: {endpoint: ["https://m.lan/v2/hub/"], rewrite: {"^library/(.*)": "official/$1"}}
  "r.lan:5000": {endpoint: ["http://r.lan:5000"]}
  "localhost:1":
  "*": {endpoint: [all.lan]}
configs:
  "m.lan:443": {auth: {username: mirror, password: 1234}}
  docker.io: {auth: {auth: bm9kZTpw}}
  "localhost:1": {tls: {insecure_skip_verify: true}}
"#;
        let check = |image, user, expected: &[&str]| {
            assert_eq!(resolve(file, image, user).unwrap(), expected)
        };
        let mirror = "https://m.lan/v2/hub?ns=docker.io official/a mirror";
        check(
            "a",
            None,
            &[mirror, "https://registry-1.docker.io/v2 library/a node"],
        );
        check(
            "a",
            Some("pod"),
            &[mirror, "https://registry-1.docker.io/v2 library/a pod"],
        );
        check("r.lan:5000/a", Some("pod"), &["http://r.lan:5000/v2 a pod"]);
        check(
            "q.io/a",
            Some("pod"),
            &["https://all.lan/v2?ns=q.io a -", "https://q.io/v2 a pod"],
        );
        check("localhost:1/a", None, &["https://localhost:1/v2 a -"]);
    }

    #[test]
    fn errors_name_the_mistake_but_no_password() {
        for (file, expected) in [
            ("configs: {a: {auth: {pasword: hunter2}}}", "pasword"),
            ("configs: {a: {auth: hunter2}}", "line 1"),
            ("configs: {docker.io: {auth: {auth: hunter2}}}", "base64"),
            ("mirrors: {docker.io: {endpoint: ['ftp://a']}}", "ftp://a"),
            (
                "mirrors: {docker.io: {endpoint: ['https://u:hunter2@a']}}",
                "credentials",
            ),
        ] {
            let error = resolve(file, "a", None).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
