//! Credentials for registries, from Docker's `config.json` and its credential helpers.
//!
//! See <https://docs.docker.com/reference/cli/docker/login/#credential-stores>.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oci::qualified_name::{DOCKER_HUB, DOCKER_HUB_HOST, DOCKER_HUB_INDEX};
use registry_client::Credentials;
use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;

/// Name under which Docker stores the credentials for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// User name with which a helper marks its secret as an identity token.
const TOKEN_USER: &str = "<token>";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DockerConfig {
    auths: BTreeMap<String, AuthEntry>,
    creds_store: String,
    cred_helpers: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AuthEntry {
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperOutput {
    username: String,
    secret: String,
}

/// Returns the credentials that `docker login` has stored for a registry, which is given as `HOST[:PORT]`.
/// `dir` is the directory of `config.json`, if it is not the default one.
///
/// # Errors
/// If `config.json` is unreadable or invalid, or its credential helper fails. A missing file gives
/// `Ok(None)`.
pub async fn find(dir: Option<&OsStr>, registry: &str) -> Result<Option<Credentials>> {
    let dir = dir.filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let Some(dir) = dir.or_else(|| Some(std::env::home_dir()?.join(".docker"))) else {
        return Ok(None);
    };
    let path = dir.join("config.json");
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    if bytes.trim_ascii().is_empty() {
        return Ok(None);
    }
    // The message of the parser may quote a secret.
    let config: DockerConfig = match serde_json::from_slice(&bytes) {
        Ok(config) => config,
        Err(error) => bail!("{} is invalid in line {}", path.display(), error.line()),
    };
    let key = if host_of(registry) == DOCKER_HUB {
        DOCKER_HUB_KEY
    } else {
        registry
    };
    match config.helper(key) {
        Some(helper) => {
            run_helper(
                format!("docker-credential-{helper}").as_ref(),
                &["get"],
                key,
            )
            .await
        }
        None => config
            .stored(key)
            .with_context(|| format!("invalid credentials in {}", path.display())),
    }
}

/// Returns the registry in a key of `config.json`, which may be a URL.
fn host_of(key: &str) -> &str {
    let rest = key.split_once("://").map_or(key, |(_, rest)| rest);
    match rest.split('/').next().unwrap_or_default() {
        DOCKER_HUB_INDEX | DOCKER_HUB_HOST => DOCKER_HUB,
        host => host,
    }
}

fn entry<'a, T>(entries: &'a BTreeMap<String, T>, key: &str) -> Option<&'a T> {
    let similar = || {
        entries
            .iter()
            .find(|(known, _)| host_of(known) == host_of(key))
            .map(|(_, value)| value)
    };
    entries.get(key).or_else(similar)
}

async fn run_helper(program: &OsStr, arguments: &[&str], key: &str) -> Result<Option<Credentials>> {
    let name = program.display();
    let mut command = tokio::process::Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().with_context(|| {
        format!("cannot start {name}, the credential helper in Docker's config.json")
    })?;
    if let Some(mut input) = child.stdin.take() {
        // If the helper does not read its input, its exit status tells the result.
        let _ = input.write_all(key.as_bytes()).await;
    }
    let output = child
        .wait_with_output()
        .await
        .with_context(|| format!("cannot run {name}"))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stdout);
        ensure!(
            message.contains("credentials not found"),
            "{name} failed: {}",
            message.trim()
        );
        return Ok(None);
    }
    let Ok(HelperOutput { username, secret }) = serde_json::from_slice(&output.stdout) else {
        bail!("the output of {name} is invalid");
    };
    Ok(match username.as_str() {
        _ if secret.is_empty() => None,
        TOKEN_USER => Some(Credentials::IdentityToken(secret)),
        _ => Some(Credentials::Password(username, secret)),
    })
}

// === impl DockerConfig ===

impl DockerConfig {
    fn helper(&self, key: &str) -> Option<&String> {
        Some(entry(&self.cred_helpers, key).unwrap_or(&self.creds_store))
            .filter(|name| !name.is_empty())
    }

    fn stored(&self, key: &str) -> Result<Option<Credentials>> {
        let Some(entry) = entry(&self.auths, key) else {
            return Ok(None);
        };
        Ok(if !entry.registrytoken.is_empty() {
            Some(Credentials::RegistryToken(entry.registrytoken.clone()))
        } else if !entry.identitytoken.is_empty() {
            Some(Credentials::IdentityToken(entry.identitytoken.clone()))
        } else if !entry.auth.is_empty() {
            // Error ignored: it could quote the password, so another one is returned below.
            let text = STANDARD
                .decode(&entry.auth)
                .ok()
                .and_then(|bytes| String::from_utf8(bytes).ok());
            let pair = text.as_deref().and_then(|text| text.split_once(':'));
            let (user, password) =
                pair.with_context(|| format!("`auth` of {key} is not USER:PASSWORD in base64"))?;
            Some(Credentials::Password(user.to_owned(), password.to_owned()))
        } else if entry.username.is_empty() {
            None
        } else {
            Some(Credentials::Password(
                entry.username.clone(),
                entry.password.clone(),
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn entries_are_found_by_host_and_port() {
        let auths = json!({DOCKER_HUB_KEY: {"auth": STANDARD.encode("a:b:c")}, "https://x.io/v2/": {"identitytoken": "t"}});
        let config = json!({"auths": auths, "credHelpers": {"y.io": "ecr"}});
        let config: DockerConfig = serde_json::from_value(config).unwrap();
        let password = Credentials::Password("a".into(), "b:c".into());
        assert_eq!(config.stored(DOCKER_HUB_KEY).unwrap(), Some(password));
        assert_eq!(
            config.stored("x.io").unwrap(),
            Some(Credentials::IdentityToken("t".into()))
        );
        assert_eq!(config.stored("x.io:5000").unwrap(), None);
        assert_eq!(
            (
                config.helper("y.io").map(String::as_str),
                config.helper("x.io")
            ),
            (Some("ecr"), None)
        );
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn helper_gets_the_registry_and_may_have_no_credentials() {
        let run = async |script: &str| run_helper("sh".as_ref(), &["-c", script], "x.io").await;
        let found = run(r#"printf '{"Username": "u", "Secret": "%s"}' "$(cat)""#)
            .await
            .unwrap();
        assert_eq!(
            found,
            Some(Credentials::Password("u".into(), "x.io".into()))
        );
        assert_eq!(
            run("echo credentials not found in native keychain; exit 1")
                .await
                .unwrap(),
            None
        );
        assert!(
            run("echo locked; exit 1")
                .await
                .unwrap_err()
                .to_string()
                .contains("locked")
        );
    }
}
