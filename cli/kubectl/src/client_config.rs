//! Global options, and the session that a command opens with them: client, namespace and API discovery.

mod cluster_entry;
mod known_servers;
mod login_renewal;
mod servers;
mod ssh_tunnel;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use admin_types::data_dir::{ADMIN_KUBECONFIG, DATA_DIR, DATA_DIR_VARIABLE};
use api::flag_duration::parse_duration;
use api_typed::object::ObjectKey;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use client::Client;
use client::core::object::ObjectRef;
use futures::future::BoxFuture;
use kube::config::{AuthInfo, KubeConfigOptions, Kubeconfig};
use serde_json::Value;
use tokio::sync::OnceCell;

pub use self::cluster_entry::remember_ssh;
pub use self::known_servers::addresses_of;
pub use self::login_renewal::NewKey;
use self::servers::Servers;
pub use self::servers::refresh_servers;
pub(crate) use self::servers::{finish_refresh, leave_unready_server};
use super::discovery::{ApiResource, Discovery};
use super::error::{Error, Result, message};
use crate::request_log;

/// Options of all commands that connect to an API server.
#[derive(Args, Clone, Debug, Default)]
pub struct GlobalArgs {
    /// Path to the kubeconfig file
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        help_heading = "Global options"
    )]
    pub context: Option<String>,
    /// Kubeconfig cluster to use
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        help_heading = "Global options"
    )]
    pub cluster: Option<String>,
    /// Namespace to use
    #[arg(
        short,
        long,
        global = true,
        value_name = "NAMESPACE",
        help_heading = "Global options"
    )]
    pub namespace: Option<String>,
    /// URL of the API server
    #[arg(
        short,
        long,
        global = true,
        value_name = "URL",
        help_heading = "Global options"
    )]
    pub server: Option<String>,
    /// Bearer token for authentication
    #[arg(
        long,
        global = true,
        value_name = "TOKEN",
        help_heading = "Global options"
    )]
    pub token: Option<String>,
    /// Timeout of a single request; 0 uses the default
    #[arg(long, global = true, value_name = "DURATION", default_value = "0", value_parser = parse_duration, help_heading = "Global options")]
    pub request_timeout: std::time::Duration,
    /// User to impersonate
    #[arg(
        long = "as",
        global = true,
        value_name = "USER",
        help_heading = "Global options"
    )]
    pub impersonate: Option<String>,
    /// Group to impersonate; can be repeated
    #[arg(
        long = "as-group",
        global = true,
        value_name = "GROUP",
        help_heading = "Global options"
    )]
    pub impersonate_groups: Vec<String>,
    /// UID to impersonate
    #[arg(
        long = "as-uid",
        hide_short_help = true,
        global = true,
        value_name = "UID",
        help_heading = "Global options"
    )]
    pub impersonate_uid: Option<String>,
    /// Extra field of the user to impersonate; can be repeated
    #[arg(
        long = "as-user-extra",
        hide_short_help = true,
        global = true,
        value_name = "KEY=VALUE",
        help_heading = "Global options"
    )]
    pub impersonate_extra: Vec<String>,
    // A subcommand with its own `--user` must give it the ID `user`, and connect with `without_user`.
    /// Kubeconfig user to use
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        help_heading = "Global options"
    )]
    pub user: Option<String>,
    /// File with the CA certificates that verify the server (PEM)
    #[arg(
        long,
        hide_short_help = true,
        global = true,
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub certificate_authority: Option<PathBuf>,
    /// File with the client certificate (PEM)
    #[arg(
        long,
        hide_short_help = true,
        global = true,
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub client_certificate: Option<PathBuf>,
    /// File with the private key of the client certificate (PEM)
    #[arg(
        long,
        hide_short_help = true,
        global = true,
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub client_key: Option<PathBuf>,
    /// Do not verify the server's certificate; anyone on the network can then read your credentials
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide_short_help = true, global = true, value_name = "BOOL", help_heading = "Global options")]
    pub insecure_skip_tls_verify: Option<bool>,
    /// Name that the server's certificate must have; default is the host of the URL
    #[arg(
        long,
        hide_short_help = true,
        global = true,
        value_name = "NAME",
        help_heading = "Global options"
    )]
    pub tls_server_name: Option<String>,
    /// User name for basic authentication
    #[arg(
        long,
        hide_short_help = true,
        global = true,
        value_name = "NAME",
        help_heading = "Global options"
    )]
    pub username: Option<String>,
    /// Password for basic authentication
    #[arg(
        long,
        hide_short_help = true,
        global = true,
        value_name = "PASSWORD",
        help_heading = "Global options"
    )]
    pub password: Option<String>,
    /// Do not ask for compressed responses
    #[arg(
        long,
        hide_short_help = true,
        global = true,
        help_heading = "Global options"
    )]
    pub disable_compression: bool,
    /// Exit with status 1 if the server sends a warning
    #[arg(
        long,
        hide_short_help = true,
        global = true,
        help_heading = "Global options"
    )]
    pub warnings_as_errors: bool,
    /// Verbosity: 6 prints each request, 8 also the headers of its response
    #[arg(
        short = 'v',
        long = "v",
        global = true,
        value_name = "LEVEL",
        help_heading = "Global options"
    )]
    pub verbosity: Option<u8>,
}

/// Connection of a command to an API server.
pub struct CliSession {
    /// Client for all requests.
    pub client: Client,
    /// Namespace for namespaced resources.
    pub namespace: String,
    /// Whether the namespace was set with `--namespace`.
    pub namespace_given: bool,
    /// Whether objects come from manifests and no request is sent (`--local`).
    pub is_local: bool,
    /// Context of the kubeconfig; empty if none is used.
    context: String,
    /// `None` unless the kubeconfig follows the servers of an Orlop cluster.
    servers: Option<Arc<Servers>>,
    discovery: OnceCell<Discovery>,
}

// === impl GlobalArgs ===

impl GlobalArgs {
    /// Returns the kubeconfig files, in order of precedence. Files from `$KUBECONFIG` need not exist.
    pub fn files(&self) -> Vec<PathBuf> {
        if let Some(path) = &self.kubeconfig {
            return vec![path.clone()];
        }
        let from_env: Vec<PathBuf> = std::env::var_os("KUBECONFIG")
            .map(|paths| {
                std::env::split_paths(&paths)
                    .filter(|path| !path.as_os_str().is_empty())
                    .collect()
            })
            .unwrap_or_default();
        if !from_env.is_empty() {
            return from_env;
        }
        let home = std::env::home_dir().map(|home| home.join(".kube/config"));
        let admin = admin_kubeconfig();
        match home {
            Some(home) if home.exists() || !admin.exists() => vec![home],
            _ => vec![admin],
        }
    }

    /// Reads and merges the kubeconfig files. Returns `None` if none exists.
    pub fn read(&self) -> Result<Option<Kubeconfig>> {
        let mut merged: Option<Kubeconfig> = None;
        for path in self.files() {
            if self.kubeconfig.is_none() && !path.exists() && !is_denied(path.try_exists()) {
                continue;
            }
            let next = Kubeconfig::read_from(&path).map_err(|error| read_error(&path, error))?;
            merged = Some(match merged {
                Some(before) => before
                    .merge(next)
                    .map_err(|error| read_error(&path, error))?,
                None => next,
            });
        }
        Ok(merged)
    }

    async fn config(&self) -> Result<kube::Config> {
        self.config_from(self.read()?).await
    }

    async fn config_from(&self, kubeconfig: Option<Kubeconfig>) -> Result<kube::Config> {
        let options = KubeConfigOptions {
            context: self.context.clone(),
            cluster: self.cluster.clone(),
            user: self.user.clone(),
        };
        if let Some(user) = &self.user
            && !kubeconfig
                .iter()
                .flat_map(|file| &file.auth_infos)
                .any(|known| known.name == *user)
        {
            return Err(Error::Message(format!(
                "auth info \"{user}\" does not exist"
            )));
        }
        let selects_entry = self.context.is_some() || self.cluster.is_some() || self.user.is_some();
        let mut config = match (kubeconfig, &self.server) {
            // Like kubectl, --server needs no context.
            (Some(file), Some(server))
                if !selects_entry && file.current_context.as_deref().is_none_or(str::is_empty) =>
            {
                kube::Config::new(parse_url(server)?)
            }
            (Some(kubeconfig), _) => {
                match kube::Config::from_custom_kubeconfig(kubeconfig, &options).await {
                    Ok(config) => config,
                    Err(error) => return Err(self.config_error(error)),
                }
            }
            (None, server) => match (server, kube::Config::incluster()) {
                (_, Ok(config)) => config,
                (Some(server), Err(_)) => kube::Config::new(parse_url(server)?),
                (None, Err(_)) => return Err(no_kubeconfig_error()),
            },
        };
        if let Some(server) = &self.server {
            config.cluster_url = parse_url(server)?;
        }
        if !self.request_timeout.is_zero() {
            config.connect_timeout = Some(self.request_timeout);
            config.read_timeout = Some(self.request_timeout);
            // The timeout starts with each request, not with the last response on the same connection.
            config.reset_reader_on_write = true;
        }
        config.disable_compression |= self.disable_compression;
        self.override_tls(&mut config)?;
        self.override_credentials(&mut config.auth_info)?;
        self.override_impersonation(&mut config.auth_info)?;
        if let Some(namespace) = &self.namespace {
            config.default_namespace = namespace.clone();
        }
        Ok(config)
    }

    /// Returns the same options for a subcommand whose `--user` names a subject, and not a user of the kubeconfig.
    #[must_use]
    pub fn without_user(&self) -> Self {
        Self {
            user: None,
            ..self.clone()
        }
    }

    fn override_tls(&self, config: &mut kube::Config) -> Result<()> {
        if let Some(path) = &self.certificate_authority {
            if self.insecure_skip_tls_verify == Some(true) {
                return message(
                    "--certificate-authority and --insecure-skip-tls-verify cannot be used together",
                );
            }
            let pem = std::fs::read_to_string(path).map_err(|error| {
                Error::Message(format!("cannot read {}: {error}", path.display()))
            })?;
            config.root_cert = Some(client::parse_ca_certificates(&pem)?);
            config.root_cert_file = None;
            config.accept_invalid_certs = false;
        }
        if let Some(skip) = self.insecure_skip_tls_verify {
            config.accept_invalid_certs = skip;
        }
        if let Some(name) = &self.tls_server_name {
            config.tls_server_name = Some(name.clone());
        }
        Ok(())
    }

    fn override_credentials(&self, auth: &mut AuthInfo) -> Result<()> {
        if let Some(path) = &self.client_certificate {
            auth.client_certificate = Some(path.display().to_string());
            auth.client_certificate_data = None;
        }
        if let Some(path) = &self.client_key {
            auth.client_key = Some(path.display().to_string());
            auth.client_key_data = None;
        }
        // kube-client would silently connect without the certificate.
        let has_certificate =
            auth.client_certificate.is_some() || auth.client_certificate_data.is_some();
        let has_key = auth.client_key.is_some() || auth.client_key_data.is_some();
        if has_certificate != has_key
            && (self.client_certificate.is_some() || self.client_key.is_some())
        {
            return message("--client-certificate and --client-key must be used together");
        }
        match (&self.token, &self.username, &self.password) {
            (None, None, None) => return Ok(()),
            (Some(_), None, None) | (None, Some(_), Some(_)) => {}
            _ => return message("use either --token, or --username with --password"),
        }
        auth.token = self.token.clone().map(Into::into);
        auth.username.clone_from(&self.username);
        auth.password = self.password.clone().map(Into::into);
        (auth.token_file, auth.auth_provider, auth.exec) = (None, None, None);
        Ok(())
    }

    fn override_impersonation(&self, auth: &mut AuthInfo) -> Result<()> {
        if let Some(user) = &self.impersonate {
            auth.impersonate = Some(user.clone());
        }
        if !self.impersonate_groups.is_empty() {
            auth.impersonate_groups = Some(self.impersonate_groups.clone());
        }
        if let Some(uid) = &self.impersonate_uid {
            auth.impersonate_uid = Some(uid.clone());
        }
        for pair in &self.impersonate_extra {
            let Some((key, value)) = pair.split_once('=') else {
                return message(format!(
                    "invalid --as-user-extra \"{pair}\": expected KEY=VALUE"
                ));
            };
            let extra = auth.impersonate_user_extra.get_or_insert_default();
            extra
                .entry(key.to_owned())
                .or_default()
                .push(value.to_owned());
        }
        let has_details = !self.impersonate_groups.is_empty()
            || self.impersonate_uid.is_some()
            || !self.impersonate_extra.is_empty();
        if has_details && auth.impersonate.is_none() {
            return message("--as-group, --as-uid and --as-user-extra need --as");
        }
        Ok(())
    }

    /// Returns the user's client certificate as PEM. `None` if the kubeconfig has no certificate.
    pub fn client_certificate(&self) -> BoxFuture<'_, Result<Option<String>>> {
        Box::pin(async move {
            let auth = self.config().await?.auth_info;
            Ok(
                match (auth.client_certificate_data, auth.client_certificate) {
                    // Error ignored: creating the client reports an invalid certificate.
                    (Some(data), _) => STANDARD
                        .decode(data)
                        .ok()
                        .and_then(|pem| String::from_utf8(pem).ok()),
                    (None, Some(path)) => std::fs::read_to_string(path).ok(),
                    (None, None) => None,
                },
            )
        })
    }

    fn config_error(&self, error: kube::config::KubeconfigError) -> Error {
        use kube::config::KubeconfigError as Kind;
        match (&self.context, error) {
            (Some(context), Kind::LoadContext(_)) => {
                Error::Message(format!("context \"{context}\" does not exist"))
            }
            (None, Kind::CurrentContextNotSet) => Error::Message(NO_KUBECONFIG_MESSAGE.to_owned()),
            (_, error) => Error::Connect(error.into()),
        }
    }
}

const NO_KUBECONFIG_MESSAGE: &str =
    "no kubeconfig found. Start a cluster with `orlop up`, or set --kubeconfig or $KUBECONFIG";

/// Returns the path of the administrator's kubeconfig on a server.
fn admin_kubeconfig() -> PathBuf {
    let data_dir = std::env::var_os(DATA_DIR_VARIABLE).unwrap_or_else(|| DATA_DIR.into());
    PathBuf::from(data_dir).join(ADMIN_KUBECONFIG)
}

/// Whether a file may exist in a directory that the user cannot access. Takes the result of [`Path::try_exists`].
fn is_denied(exists: std::io::Result<bool>) -> bool {
    exists.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

fn no_kubeconfig_error() -> Error {
    let admin = admin_kubeconfig();
    Error::Message(if is_denied(admin.try_exists()) {
        format!(
            "cannot read {}: permission denied. Run the command with sudo, or set --kubeconfig or $KUBECONFIG",
            admin.display()
        )
    } else {
        NO_KUBECONFIG_MESSAGE.to_owned()
    })
}

fn read_error(path: &Path, error: kube::config::KubeconfigError) -> Error {
    Error::Message(format!(
        "error loading config file \"{}\": {error}",
        path.display()
    ))
}

fn parse_url(text: &str) -> Result<http::Uri> {
    let full = if text.contains("://") {
        text.to_owned()
    } else {
        format!("https://{text}")
    };
    full.parse()
        .map_err(|_| Error::Message(format!("invalid server URL \"{text}\"")))
}

// === impl CliSession ===

impl CliSession {
    /// Opens a session. `field_manager` is the default field manager of writes.
    pub fn open<'a>(
        connection: &'a GlobalArgs,
        field_manager: &'a str,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            request_log::configure(
                connection.verbosity.unwrap_or(0),
                connection.warnings_as_errors,
            );
            let kubeconfig = connection.read()?;
            let context = connection
                .context
                .clone()
                .or_else(|| kubeconfig.as_ref()?.current_context.clone());
            let config = connection.config_from(kubeconfig.clone()).await?;
            // The current context can change while the command runs.
            let selected = GlobalArgs {
                context: context.clone(),
                ..connection.clone()
            };
            let servers =
                kubeconfig.and_then(|kubeconfig| Servers::new(&selected, &kubeconfig, &config));
            // Connections through a proxy use no routes, and so start no refresh.
            let is_refreshed = servers.is_some() && config.proxy_url.is_none();
            let client = match servers.clone() {
                Some(servers) => servers.client()?,
                None => Client::from_config(config)?,
            };
            let mut client = client.with_observer(request_log::observe);
            if !connection.request_timeout.is_zero() {
                client = client.with_request_timeout(connection.request_timeout);
            }
            login_renewal::check_at_start(&selected, &client, is_refreshed).await;
            let namespace = client.default_namespace().to_owned();
            Ok(Self {
                namespace_given: connection.namespace.is_some(),
                context: context.unwrap_or_default(),
                servers,
                ..Self::with_client(client.with_field_manager(field_manager), &namespace)
            })
        })
    }

    /// Returns a session with an existing client. `namespace` is the default for objects that name none.
    pub fn with_client(client: Client, namespace: &str) -> Self {
        Self {
            client,
            namespace: namespace.to_owned(),
            namespace_given: false,
            is_local: false,
            context: String::new(),
            servers: None,
            discovery: OnceCell::new(),
        }
    }

    /// Like [`CliSession::open`]. If `is_local` is set, the session needs neither a kubeconfig nor a server.
    pub async fn open_unless_local(
        connection: &GlobalArgs,
        field_manager: &str,
        is_local: bool,
    ) -> Result<Self> {
        if !is_local {
            return Self::open(connection, field_manager).await;
        }
        let mut config = kube::Config::new(parse_url("https://local.invalid")?);
        config.root_cert = Some(Vec::new());
        let namespace = connection.namespace.as_deref().unwrap_or("default");
        let session = Self::with_client(Client::from_config(config)?, namespace);
        Ok(Self {
            namespace_given: connection.namespace.is_some(),
            is_local,
            ..session
        })
    }

    /// Returns the context and the server, for a plan.
    pub fn cluster(&self) -> command_plan::Cluster {
        let server = self
            .client
            .server_url()
            .unwrap_or_default()
            .trim_end_matches('/')
            .to_owned();
        command_plan::Cluster {
            context: self.context.clone(),
            server,
        }
    }

    /// Returns the API resources of the server, which are fetched only once.
    pub fn discovery(&self) -> BoxFuture<'_, Result<&Discovery>> {
        Box::pin(async move {
            self.discovery
                .get_or_try_init(|| Discovery::fetch(&self.client))
                .await
                .map_err(|error| self.connection_error(error))
        })
    }

    /// Makes the next call of [`CliSession::discovery`] ask the server again.
    pub fn reset_discovery(&mut self) {
        self.discovery = OnceCell::new();
    }

    /// Replaces a "connection refused" error by kubectl's message with the server's address. Returns other errors
    /// unchanged.
    pub fn connection_error(&self, error: Error) -> Error {
        let Error::Server(client::ClientError::Transport(source)) = &error else {
            return error;
        };
        let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(source.as_ref());
        while let Some(error) = cause {
            if let Some(io) = error.downcast_ref::<std::io::Error>()
                && io.kind() == std::io::ErrorKind::ConnectionRefused
            {
                let url = self.client.server_url().unwrap_or_default();
                let host = url
                    .split("://")
                    .nth(1)
                    .unwrap_or(&url)
                    .trim_end_matches('/');
                return Error::Plain(format!(
                    "The connection to the server {host} was refused - did you specify the right host or port?"
                ));
            }
            cause = error.source();
        }
        error
    }

    /// Reads the JSON at an API path. Its errors are converted by [`CliSession::connection_error`].
    pub(crate) async fn get_path(&self, path: &str) -> Result<Value> {
        self.client
            .get_path(path)
            .await
            .map_err(|error| self.connection_error(error.into()))
    }

    /// Returns the API resource for a name such as `po` or `deployments.apps`.
    pub async fn find(&self, word: &str) -> Result<ApiResource> {
        Ok(self.discovery().await?.find(word)?.clone())
    }

    /// Returns the reference to an object by name, in the session's namespace if the resource is namespaced.
    pub fn target(&self, api: &ApiResource, name: &str) -> ObjectRef {
        let namespace = if api.resource.namespaced {
            &*self.namespace
        } else {
            ""
        };
        ObjectRef {
            resource: api.resource.clone(),
            key: ObjectKey::new(namespace, name),
        }
    }

    /// Returns the namespace for a list request, or `None` for all namespaces.
    pub fn scope(&self, all_namespaces: bool) -> Option<&str> {
        (!all_namespaces).then_some(&*self.namespace)
    }
}

/// Returns the string at a JSON pointer such as `/metadata/name`, or an empty string.
pub fn text_at<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn server_flag_needs_no_context() {
        let empty = GlobalArgs {
            kubeconfig: Some("/dev/null".into()),
            ..GlobalArgs::default()
        };
        assert!(empty.config().await.is_err());
        let arguments = GlobalArgs {
            server: Some("http://127.0.0.1:8001".to_owned()),
            ..empty
        };
        assert_eq!(
            arguments
                .config()
                .await
                .expect("a configuration")
                .cluster_url
                .port_u16(),
            Some(8001)
        );
    }
}
