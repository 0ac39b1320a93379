//! Adds the result of a command to the record of the scheduled backups.

use admin_types::leader_records::{BACKUPS, BackupRecord, KEY, NAMESPACE};
use anyhow::Result;
use client::Client;
use k8s_openapi::api::core::v1::ConfigMap;

/// Replaces the record by the result of `change`, if there are both. A failure is only a warning.
pub(super) async fn update(client: &Client, change: &dyn Fn(BackupRecord) -> Option<BackupRecord>) {
    if let Err(error) = try_update(client, change).await {
        kubectl::report!("warning: cannot record the result in the ConfigMap {BACKUPS}: {error:#}");
    }
}

async fn try_update(
    client: &Client,
    change: &dyn Fn(BackupRecord) -> Option<BackupRecord>,
) -> Result<()> {
    let Some(mut map) = client
        .get_opt::<ConfigMap>(Some(NAMESPACE), BACKUPS)
        .await?
    else {
        return Ok(());
    };
    let Some(text) = map.data.as_mut().and_then(|data| data.get_mut(KEY)) else {
        return Ok(());
    };

    if let Some(record) = change(serde_json::from_str(text)?) {
        *text = serde_json::to_string(&record)?;
        client.replace(&map).await?;
    }
    Ok(())
}
