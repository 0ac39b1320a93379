//! Sets the fields of a cluster or user from the flags of `config set-cluster` and `config set-credentials`.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Map, Value, json};

use super::file::child;
use crate::client_config::GlobalArgs;
use crate::error::{Error, Result, message};

type Fields = Map<String, Value>;

/// Arguments of `config set-cluster`.
#[derive(Args, Debug)]
pub struct SetClusterArgs {
    /// Name of the cluster
    pub name: String,
    /// Store the content of --certificate-authority instead of its path
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    embed_certs: Option<bool>,
    /// Proxy for requests to the cluster
    #[arg(long, value_name = "URL")]
    proxy_url: Option<String>,
}

/// Arguments of `config set-credentials`.
#[derive(Args, Debug)]
pub struct SetCredentialsArgs {
    /// Name of the user
    pub name: String,
    /// Store the content of --client-certificate and --client-key instead of their paths
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    embed_certs: Option<bool>,
    /// Authentication provider, such as oidc
    #[arg(long, value_name = "NAME")]
    auth_provider: Option<String>,
    /// Setting of the provider to set (KEY=VALUE) or remove (KEY-); can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    auth_provider_arg: Vec<String>,
    /// Program that prints the credentials
    #[arg(long, value_name = "PROGRAM")]
    exec_command: Option<String>,
    /// API version of its output, such as client.authentication.k8s.io/v1
    #[arg(long, value_name = "VERSION")]
    exec_api_version: Option<String>,
    /// Its arguments; can be repeated
    #[arg(
        long,
        value_name = "ARGUMENT",
        value_delimiter = ',',
        allow_hyphen_values = true
    )]
    exec_arg: Vec<String>,
    /// Its environment variable to set (NAME=VALUE) or remove (NAME-); can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    exec_env: Vec<String>,
    /// Whether it may read from the terminal
    #[arg(long, value_name = "MODE", value_parser = ["Never", "IfAvailable", "Always"])]
    exec_interactive_mode: Option<String>,
    /// Tell it about the cluster, in $KUBERNETES_EXEC_INFO
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    exec_provide_cluster_info: Option<bool>,
}

// === impl SetClusterArgs ===

impl SetClusterArgs {
    /// Changes a cluster. Most of the flags are global ones.
    pub fn apply(&self, flags: &GlobalArgs, cluster: &mut Fields) -> Result<()> {
        let embeds = self.embed_certs == Some(true);
        match (&flags.certificate_authority, flags.insecure_skip_tls_verify) {
            (Some(_), Some(true)) => {
                return message(
                    "you cannot specify a certificate authority and insecure mode at the same time",
                );
            }
            (None, _) if embeds => {
                return message("you must specify a --certificate-authority to embed");
            }
            (Some(path), _) => {
                set_file(cluster, "certificate-authority", path, embeds)?;
                cluster.remove("insecure-skip-tls-verify");
            }
            (None, Some(true)) => {
                cluster.retain(|field, _| !field.starts_with("certificate-authority"));
                cluster.insert("insecure-skip-tls-verify".to_owned(), json!(true));
            }
            (None, Some(false)) => drop(cluster.remove("insecure-skip-tls-verify")),
            (None, None) => {}
        }
        if flags.server.is_some() {
            // The name belonged to the previous server.
            cluster.remove("tls-server-name");
        }
        set_text(cluster, "server", flags.server.as_deref());
        set_text(cluster, "tls-server-name", flags.tls_server_name.as_deref());
        set_text(cluster, "proxy-url", self.proxy_url.as_deref());
        Ok(())
    }
}

// === impl SetCredentialsArgs ===

impl SetCredentialsArgs {
    /// Changes a user. The flags for certificates, tokens and passwords are global ones.
    pub fn apply(&self, flags: &GlobalArgs, user: &mut Fields) -> Result<()> {
        let embeds = self.embed_certs == Some(true);
        if embeds && flags.client_certificate.is_none() && flags.client_key.is_none() {
            return message("you must specify a --client-certificate or --client-key to embed");
        }
        for (field, path) in [
            ("client-certificate", &flags.client_certificate),
            ("client-key", &flags.client_key),
        ] {
            if let Some(path) = path {
                set_file(user, field, path, embeds)?;
            }
        }
        let is_set = |flag: &Option<String>| flag.as_ref().is_some_and(|text| !text.is_empty());
        match (
            is_set(&flags.token),
            is_set(&flags.username) || is_set(&flags.password),
        ) {
            (true, true) => {
                return message(
                    "you cannot specify more than one authentication method at the same time: --token, --username/--password",
                );
            }
            (true, false) => user.retain(|field, _| field != "username" && field != "password"),
            (false, true) => user.retain(|field, _| field != "token"),
            (false, false) => {}
        }
        set_text(user, "token", flags.token.as_deref());
        set_text(user, "username", flags.username.as_deref());
        set_text(user, "password", flags.password.as_deref());
        self.set_provider(user)?;
        self.set_exec(user)
    }

    fn set_provider(&self, user: &mut Fields) -> Result<()> {
        if let Some(name) = &self.auth_provider
            && user
                .get("auth-provider")
                .is_none_or(|provider| provider["name"] != *name)
        {
            user.insert("auth-provider".to_owned(), json!({"name": name}));
        }
        for text in &self.auth_provider_arg {
            if !user.contains_key("auth-provider") {
                return message("--auth-provider-arg needs --auth-provider");
            }
            let settings = child(child(user, "auth-provider")?, "config")?;
            match parse_change(text)? {
                (key, Some(value)) => settings.insert(key.to_owned(), json!(value)),
                (key, None) => settings.remove(key),
            };
        }
        Ok(())
    }

    fn set_exec(&self, user: &mut Fields) -> Result<()> {
        if let Some(command) = &self.exec_command {
            let exec = child(user, "exec")?;
            exec.remove("args");
            // In the file, a relative path would start at the directory of the kubeconfig.
            let is_path = command.contains(std::path::is_separator);
            let command = if is_path {
                std::path::absolute(command)?
            } else {
                command.into()
            };
            exec.insert("command".to_owned(), json!(command.to_string_lossy()));
        }
        let mut env = user
            .get("exec")
            .and_then(|exec| exec["env"].as_array())
            .cloned()
            .unwrap_or_default();
        for text in &self.exec_env {
            let (name, value) = parse_change(text)?;
            env.retain(|variable| variable["name"] != name);
            env.extend(value.map(|value| json!({"name": name, "value": value})));
        }
        for (field, is_set, value) in [
            (
                "apiVersion",
                self.exec_api_version.is_some(),
                json!(self.exec_api_version),
            ),
            ("args", !self.exec_arg.is_empty(), json!(self.exec_arg)),
            ("env", !self.exec_env.is_empty(), json!(env)),
            (
                "interactiveMode",
                self.exec_interactive_mode.is_some(),
                json!(self.exec_interactive_mode),
            ),
            (
                "provideClusterInfo",
                self.exec_provide_cluster_info.is_some(),
                json!(self.exec_provide_cluster_info),
            ),
        ] {
            if is_set && !user.contains_key("exec") {
                return message("the user has no credential plugin yet: add --exec-command");
            } else if is_set {
                child(user, "exec")?.insert(field.to_owned(), value);
            }
        }
        Ok(())
    }
}

/// Sets a field if its flag was given. An empty value removes it.
pub fn set_text(fields: &mut Fields, name: &str, flag: Option<&str>) {
    match flag {
        Some("") => fields.remove(name),
        Some(text) => fields.insert(name.to_owned(), json!(text)),
        None => None,
    };
}

/// Sets either the absolute path of a file, or its content.
fn set_file(fields: &mut Fields, name: &str, path: &Path, embeds: bool) -> Result<()> {
    let failed =
        |error: std::io::Error| Error::Message(format!("cannot read {}: {error}", path.display()));
    fields.retain(|field, _| !field.starts_with(name));
    if embeds {
        fields.insert(
            format!("{name}-data"),
            json!(STANDARD.encode(std::fs::read(path).map_err(failed)?)),
        );
    } else {
        fields.insert(
            name.to_owned(),
            json!(std::path::absolute(path).map_err(failed)?.to_string_lossy()),
        );
    }
    Ok(())
}

/// Parses `KEY=VALUE` or `KEY-`.
fn parse_change(text: &str) -> Result<(&str, Option<&str>)> {
    match (text.split_once('='), text.strip_suffix('-')) {
        (Some((key, value)), _) => Ok((key, Some(value))),
        (None, Some(key)) => Ok((key, None)),
        (None, None) => message(format!(
            "invalid setting \"{text}\": expected KEY=VALUE or KEY-"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn certificate_authority_replaces_insecure_mode() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "1").unwrap();
        let flags = GlobalArgs {
            certificate_authority: Some(file.path().to_owned()),
            ..GlobalArgs::default()
        };
        let mut cluster = json!({"insecure-skip-tls-verify": true, "certificate-authority": "a"});
        parse::<SetClusterArgs>("c --embed-certs --proxy-url=p")
            .apply(&flags, cluster.as_object_mut().unwrap())
            .unwrap();
        assert_eq!(
            cluster,
            json!({"certificate-authority-data": "MQ==", "proxy-url": "p"})
        );
    }

    #[test]
    fn plugins_and_providers_are_changed_field_by_field() {
        let arguments: SetCredentialsArgs = parse(
            "u --exec-command=c --exec-api-version=v --exec-arg=a --exec-env=A=1 --exec-env=B- --exec-interactive-mode=Never \
             --exec-provide-cluster-info --auth-provider=oidc --auth-provider-arg=k=v",
        );
        let mut user = json!({"exec": {"installHint": "h", "env": [{"name": "B", "value": "2"}]}});
        arguments
            .apply(&GlobalArgs::default(), user.as_object_mut().unwrap())
            .unwrap();
        let exec = json!({"installHint": "h", "command": "c", "apiVersion": "v", "args": ["a"],
            "env": [{"name": "A", "value": "1"}], "interactiveMode": "Never", "provideClusterInfo": true});
        assert_eq!(
            user,
            json!({"exec": exec, "auth-provider": {"name": "oidc", "config": {"k": "v"}}})
        );
    }
}
