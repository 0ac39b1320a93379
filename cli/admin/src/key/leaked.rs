//! Replacement of all keys that a server knew, with the code of `orlop key rotate` and `orlop key prune`.

use std::time::Duration;

use admin_types::KEYRING;
use admin_types::keys::KeyringStatus;
use client::ClientError;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result};

use super::{KeyPruneArgs, KeyRotateArgs, KeyType, POLL_INTERVAL, prune, rotate};

/// Overlap of a rotation. It is ended as soon as all servers and nodes use the new key.
const OVERLAP: Duration = Duration::from_secs(24 * 3600);

/// Rotates and prunes each key. Waits without a limit for servers and nodes that are off.
pub(crate) async fn replace(connection: &GlobalArgs) -> Result<()> {
    // The CA is last, because the credentials of the command can end with it.
    for key in [KeyType::Encryption, KeyType::ServiceAccount, KeyType::Ca] {
        let arguments = KeyRotateArgs {
            key,
            overlap: OVERLAP,
            wait: true,
            connection: connection.clone(),
        };
        loop {
            match rotate(&arguments).await {
                // The key of a rotation that is already running can have leaked too, so another one follows it.
                Err(Error::Server(error)) if error.is_transient() || error.code() == Some(409) => {}
                result => break result?,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        if key != KeyType::Encryption {
            prune(&KeyPruneArgs {
                key,
                connection: connection.clone(),
            })
            .await?;
            wait_until_pruned(connection, key).await?;
        }
    }
    Ok(())
}

async fn wait_until_pruned(connection: &GlobalArgs, key: KeyType) -> Result<()> {
    let session = CliSession::open(connection, "orlop").await?;
    loop {
        match session.client.get_path::<KeyringStatus>(KEYRING).await {
            Ok(status)
                if key
                    .rotation_status(&status)
                    .is_some_and(|rotation| rotation.retired.is_empty()) =>
            {
                return Ok(());
            }
            Err(error) if key == KeyType::Ca && rejects_certificate(&error) => return Ok(()),
            Err(error) if !error.is_transient() => return Err(error.into()),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Whether client and server have no CA in common any more. The TLS error is available only as text.
fn rejects_certificate(error: &ClientError) -> bool {
    let text = error.to_string();
    error.code() == Some(401)
        || ["peer certificate", "fatal alert"]
            .iter()
            .any(|part| text.contains(part))
}
