//! `orlop key`: lists and rotates the cluster's CA, token-signing, encryption and WireGuard keys.

pub(crate) mod leaked;
mod wireguard;

use std::time::Duration;

use admin_types::keys::{KeyRotationStatus, KeyringStatus};
use admin_types::{KEYRING, RotateKeyRequest};
use api::flag_duration::parse_duration;
use clap::{Args, Subcommand, ValueEnum};
use client::Client;
use http::Method;
use serde_json::Value;

use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs, refresh_servers};
use kubectl::error::{Error, Result};

/// How often the progress of a rotation is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Help text of the key argument.
const KEY_TYPES: &str = "ca (cluster CA), service-account (token signing key), encryption (encryption at rest) or wireguard (keys of the nodes)";

/// Manage the cluster's CA, token-signing, encryption and WireGuard keys
#[derive(Args, Debug)]
pub struct KeyArgs {
    #[command(subcommand)]
    command: KeyCommand,
}

#[derive(Subcommand, Debug)]
enum KeyCommand {
    /// List keys and the progress of rotations
    List(GlobalArgs),
    /// Rotate a key. The old key stays valid for an overlap period
    Rotate(KeyRotateArgs),
    /// Stop accepting previous keys now instead of after the overlap period
    Prune(KeyPruneArgs),
}

/// Keys of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
enum KeyType {
    /// Cluster CA
    Ca,
    /// Token signing key
    ServiceAccount,
    /// Encryption at rest
    Encryption,
    /// WireGuard keys of the nodes
    Wireguard,
}

#[derive(Args, Debug)]
struct KeyRotateArgs {
    #[arg(value_name = "KEY", hide_possible_values = true, help = KEY_TYPES)]
    key: KeyType,
    /// Time the old key stays valid after the switch. A WireGuard key is removed as soon as no node uses it
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
    overlap: Duration,
    /// Wait until all servers and nodes use the new key
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Args, Debug)]
struct KeyPruneArgs {
    #[arg(value_name = "KEY", hide_possible_values = true, help = KEY_TYPES)]
    key: KeyType,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop key`.
pub fn run(arguments: &KeyArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        match &arguments.command {
            KeyCommand::List(connection) => list(connection).await,
            KeyCommand::Rotate(arguments) => {
                rotate(arguments).await?;
                // A prune can follow before the kubeconfig would learn the CA by itself.
                refresh_servers(&arguments.connection, None).await;
                Ok(())
            }
            KeyCommand::Prune(arguments) => prune(arguments).await,
        }
    })
}

// === impl KeyType ===

impl KeyType {
    fn name(self) -> &'static str {
        self.into()
    }

    /// Returns `None` for the keys that are not in the keyring of the servers.
    fn rotation_status(self, status: &KeyringStatus) -> Option<&KeyRotationStatus> {
        match self {
            KeyType::Ca => Some(&status.ca),
            KeyType::ServiceAccount => Some(&status.token_key),
            KeyType::Encryption => Some(&status.store_key),
            KeyType::Wireguard => None,
        }
    }
}

async fn list(connection: &GlobalArgs) -> Result<()> {
    let session = CliSession::open(connection, "orlop").await?;
    let status = status(&session).await?;
    let mut text = "KEY\tCURRENT\tNEXT\tPREVIOUS (VALID UNTIL)\tWAITING FOR\n".to_owned();
    for key in [KeyType::Ca, KeyType::ServiceAccount, KeyType::Encryption] {
        let Some(rotation) = key.rotation_status(&status) else {
            continue;
        };
        let previous: Vec<String> = rotation
            .retired
            .iter()
            .map(|(id, until)| format!("{id} ({until:.0})"))
            .collect();
        let next = rotation.next.as_deref().unwrap_or_default();
        let previous = previous.join(", ");
        let blocked_by = rotation.blocked_by.join(", ");
        let line = [key.name(), &rotation.current, next, &previous, &blocked_by].join("\t");
        text.push_str(&format!("{line}\n"));
    }
    text.extend(wireguard::list_line(&session).await?);
    crate::print_table(&text)
}

async fn status(session: &CliSession) -> Result<KeyringStatus> {
    session
        .client
        .get_path(KEYRING)
        .await
        .map_err(|error| session.connection_error(error.into()))
}

async fn rotate(arguments: &KeyRotateArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let key = arguments.key;
    let name = arguments.key.name();
    let before = status(&session).await?;
    let Some(before) = key.rotation_status(&before) else {
        return wireguard::rotate(&session, arguments.wait).await;
    };
    let request = RotateKeyRequest {
        overlap_seconds: arguments.overlap.as_secs(),
    };
    let body = serde_json::to_vec(&request).map_err(|error| Error::Message(error.to_string()))?;
    post(&session, &format!("{KEYRING}/{name}/rotate"), body).await?;
    if key == KeyType::Ca {
        kubectl::report!(
            "logins of CI jobs end with the previous CA; replace them after the rotation"
        );
    }
    if !arguments.wait {
        kubectl::report!("rotation of the {name} key started; `orlop key list` shows its progress");
        return Ok(());
    }
    let old_key = &before.current;
    let mut last_printed = String::new();
    loop {
        // Ignore errors: a server can be restarted during a rotation.
        if let Ok(status) = status(&session).await
            && let Some(rotation) = key.rotation_status(&status)
        {
            if rotation.current != *old_key
                && rotation.next.is_none()
                && rotation.blocked_by.is_empty()
            {
                kubectl::report!(
                    "the {name} key was rotated; the current key is {}",
                    rotation.current
                );
                return Ok(());
            }
            let blocked_by = rotation.blocked_by.join(", ");
            if !blocked_by.is_empty() && blocked_by != last_printed {
                kubectl::report!("waiting for {blocked_by}");
                last_printed = blocked_by;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn prune(arguments: &KeyPruneArgs) -> Result<()> {
    if arguments.key == KeyType::Ca {
        // This renews a login that is still from the previous CA.
        refresh_servers(&arguments.connection, None).await;
    }

    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let name = arguments.key.name();
    if matches!(arguments.key, KeyType::Encryption | KeyType::Wireguard) {
        return Err(Error::Message(format!(
            "old {name} keys are removed automatically"
        )));
    }
    post(&session, &format!("{KEYRING}/{name}/prune"), Vec::new()).await?;
    kubectl::report!(
        "previous {name} keys will be removed as soon as no certificate depends on them"
    );
    Ok(())
}

async fn post(session: &CliSession, path: &str, body: Vec<u8>) -> Result<()> {
    let request = Client::new_request_with_body(Method::POST, path, "application/json", body)?;
    let _: Value = session.client.request(request).await?;
    Ok(())
}
