//! `orlop token`: manages join tokens.
//!
//! As in kubeadm, a token is a Secret `bootstrap-token-ID` in kube-system. It can also be listed and deleted with
//! kubectl.

use std::io::Write as _;
use std::time::Duration;

use admin_client::JoinToken;
use admin_types::bootstrap_token;
use api::flag_duration::parse_duration;
use clap::{Args, Subcommand};
use client::Client;
use client::core::object::RestMapping;
use client::params::{DeleteOptions, WriteParams};
use futures::future::BoxFuture;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result};
use overlay::status::NetworkStatus;
use rand::Rng;
use serde_json::json;

use crate::secrets;
use crate::server_addresses::join_addresses;

const NAMESPACE: &str = "kube-system";

/// Manage join tokens
#[derive(Args, Debug)]
pub struct TokenArgs {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Subcommand, Debug)]
enum TokenCommand {
    /// Create a join token and print the join command
    Create(TokenCreateArgs),
    /// List join tokens (without their secrets)
    List(GlobalArgs),
    /// Revoke join tokens
    Delete(TokenDeleteArgs),
}

#[derive(Args, Debug)]
struct TokenCreateArgs {
    /// Token lifetime
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
    ttl: Duration,
    /// Create a token for a control plane server instead of a worker node
    #[arg(long)]
    for_server: bool,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Args, Debug)]
struct TokenDeleteArgs {
    /// Token IDs, as shown by `orlop token list`
    #[arg(required = true)]
    ids: Vec<String>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// What a join token allows.
#[derive(Clone, Copy)]
pub(crate) struct TokenOptions {
    /// Whether it joins servers instead of nodes.
    pub for_server: bool,
    /// Whether the first join deletes it.
    pub is_single_use: bool,
    /// Time until it expires.
    pub ttl: Duration,
}

/// Runs `orlop token`.
pub fn run(arguments: &TokenArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        match &arguments.command {
            TokenCommand::Create(arguments) => create(arguments).await,
            TokenCommand::List(connection) => list(connection).await,
            TokenCommand::Delete(arguments) => delete(arguments).await,
        }
    })
}

async fn create(arguments: &TokenCreateArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let token = create_token(&session.client, arguments.for_server, arguments.ttl).await;
    let token = token.map_err(|error| session.connection_error(error))?;
    let mut out = std::io::stdout().lock();
    if arguments.quiet {
        writeln!(out, "{token}")?;
        return Ok(());
    }
    let role = if arguments.for_server {
        "server"
    } else {
        "agent"
    };
    writeln!(
        out,
        "orlop {role} --join {} --token {token}",
        server_addresses(&session).await?
    )?;
    Ok(())
}

/// Creates a join token that expires after `ttl`.
///
/// # Errors
/// When `ttl` is too large, or the server rejects a request.
pub fn create_token(
    client: &Client,
    for_server: bool,
    ttl: Duration,
) -> BoxFuture<'_, Result<JoinToken>> {
    Box::pin(async move {
        let token = generate_token(client).await?;
        store_token(
            client,
            &token,
            TokenOptions {
                for_server,
                is_single_use: false,
                ttl,
            },
        )
        .await?;
        Ok(token)
    })
}

/// Returns a random join token for the cluster. It is not valid before [`store_token`].
pub(crate) async fn generate_token(client: &Client) -> Result<JoinToken> {
    let ca_bundle = client
        .request_text(Client::new_request(Method::GET, admin_types::CA)?)
        .await?;
    let bearer = format!("{}.{}", random_text(6), random_text(16));
    JoinToken::new(bearer, &ca_bundle).map_err(|error| Error::Message(error.to_string()))
}

/// Makes a join token valid.
pub(crate) async fn store_token(
    client: &Client,
    token: &JoinToken,
    options: TokenOptions,
) -> Result<()> {
    let TokenOptions {
        for_server,
        is_single_use,
        ttl,
    } = options;
    let expiration = SignedDuration::try_from(ttl)
        .ok()
        .and_then(|ttl| Timestamp::now().checked_add(ttl).ok())
        .ok_or_else(|| Error::Message("--ttl is too large".to_owned()))?;
    let id = token.id();
    let secret = token.secret();
    let group = if for_server {
        admin_types::SERVER_BOOTSTRAPPERS
    } else {
        admin_types::NODE_BOOTSTRAPPERS
    };
    let mut object = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": format!("{}{id}", bootstrap_token::SECRET_PREFIX), "namespace": NAMESPACE},
        "type": bootstrap_token::SECRET_TYPE,
        "stringData": {
            "token-id": id,
            "token-secret": secret,
            "expiration": expiration.to_string(),
            "usage-bootstrap-authentication": "true",
            "auth-extra-groups": group,
        },
    });
    if is_single_use {
        object["stringData"][bootstrap_token::SINGLE_USE] = "true".into();
    }
    let resource = RestMapping::of::<Secret>();
    client
        .create_object(&resource, Some(NAMESPACE), &object, &WriteParams::default())
        .await?;
    Ok(())
}

/// Revokes the join token with this ID.
pub(crate) async fn revoke_token(client: &Client, id: &str) -> Result<()> {
    let name = format!("{}{id}", bootstrap_token::SECRET_PREFIX);
    Ok(client
        .delete::<Secret>(Some(NAMESPACE), &name, &DeleteOptions::default())
        .await?)
}

/// Returns the value of `--join`.
async fn server_addresses(session: &CliSession) -> Result<String> {
    let members: Vec<admin_types::MemberInfo> =
        session.client.get_path(admin_types::MEMBERS).await?;
    let network = session
        .client
        .get_path::<NetworkStatus>(overlay::status::PATH)
        .await
        .unwrap_or_else(|error| {
            kubectl::report!(
                "warning: --join has only the addresses that the servers announce: {error}"
            );
            NetworkStatus::default()
        });
    let url = session.client.server_url().unwrap_or_default();
    Ok(join_addresses(&members, &network, &url, overlay::is_public).join(","))
}

/// Returns random lower-case letters and digits.
pub(crate) fn random_text(length: usize) -> String {
    const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut rng = rand::rng();
    (0..length)
        .map(|_| char::from(ALPHABET[rng.random_range(0..ALPHABET.len())]))
        .collect()
}

async fn list(connection: &GlobalArgs) -> Result<()> {
    let session = CliSession::open(connection, "orlop").await?;
    let secrets = secrets::of_type(&session.client, bootstrap_token::SECRET_TYPE).await;
    let secrets = secrets.map_err(|error| session.connection_error(error))?;
    let mut text = "ID\tFOR\tEXPIRES\n".to_owned();
    for secret in &secrets {
        let data = |key: &str| secrets::text(secret, key).unwrap_or_default();
        let groups = data("auth-extra-groups");
        let role = match groups.as_str() {
            admin_types::SERVER_BOOTSTRAPPERS => "server",
            admin_types::NODE_BOOTSTRAPPERS => "node",
            other => other,
        };
        let expires = data("expiration");
        let expires = if expires.is_empty() {
            "never"
        } else {
            &expires
        };
        text.push_str(&format!("{}\t{role}\t{expires}\n", data("token-id")));
    }
    crate::print_table(&text)
}

async fn delete(arguments: &TokenDeleteArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    for id in &arguments.ids {
        // Accept complete tokens (`ID.SECRET.HASH`), too.
        let id = id.split('.').next().unwrap_or_default();
        revoke_token(&session.client, id).await?;
        kubectl::report!("token {id} revoked");
    }
    Ok(())
}
