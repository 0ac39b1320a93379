//! Rotation of the WireGuard keys. Each node makes its own; the servers only count how often that was requested.

use std::time::Duration;

use admin_types::ROTATE_WIREGUARD_KEYS;
use kubectl::client_config::CliSession;
use kubectl::error::Result;
use overlay::status::{NetworkStatus, PATH};

/// How often the progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the line for `orlop key list`; `None` if no node has a key.
pub(super) async fn list_line(session: &CliSession) -> Result<Option<String>> {
    let status: NetworkStatus = session.client.get_path(PATH).await?;
    let waiting_for = waiting_for(&status, status.key_generation);
    Ok((!status.hosts.is_empty())
        .then(|| format!("wireguard\tone for each node\t\t\t{waiting_for}\n")))
}

/// Requests new keys. With `wait`, returns when no node accepts its previous key.
pub(super) async fn rotate(session: &CliSession, wait: bool) -> Result<()> {
    let generation: u64 = admin_client::post(&session.client, ROTATE_WIREGUARD_KEYS, &()).await?;
    if !wait {
        kubectl::report!(
            "rotation of the wireguard keys started; `orlop key list` shows its progress"
        );
        return Ok(());
    }
    let mut last_printed = String::new();
    loop {
        // Ignore errors: a server can be restarted during a rotation.
        if let Ok(status) = session.client.get_path::<NetworkStatus>(PATH).await {
            let waiting_for = waiting_for(&status, generation);
            if waiting_for.is_empty() {
                kubectl::report!(
                    "the wireguard keys of {} nodes were rotated",
                    status.hosts.len()
                );
                return Ok(());
            }
            if waiting_for != last_printed {
                kubectl::report!("waiting for {waiting_for}");
                last_printed = waiting_for;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Names the nodes that still accept a key from before `generation`.
fn waiting_for(status: &NetworkStatus, generation: u64) -> String {
    let outdated = status
        .hosts
        .iter()
        .filter(|host| host.key_generation < generation);
    outdated
        .map(|host| format!("node {}", host.name))
        .collect::<Vec<_>>()
        .join(", ")
}
