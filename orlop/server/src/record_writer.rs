//! Writes the records in which the elected server publishes what it runs ([`leader_records`]).

use std::time::Duration;

use admin_types::leader_records::{self, KEY, NAMESPACE};
use anyhow::Result;
use client::Client;
use client::core::writes::Precondition;
use client::params::DeleteOptions;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Number of attempts to write a record.
const ATTEMPTS: u32 = 5;
/// Delay between the attempts.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Publishes the Leases of the components that run as separate processes.
pub async fn publish(client: Client, standalone: Vec<String>) {
    let standalone = Some(standalone).filter(|leases| !leases.is_empty());
    update(&client, leader_records::STANDALONE_COMPONENTS, |_| {
        standalone.clone()
    })
    .await;
}

/// Replaces a record by the result of `change`; `None` deletes it. Writes nothing if it stays the same. A failure is only
/// logged, because it must not stop the work that the record describes. Returns whether it has succeeded.
pub async fn update<T: Serialize + DeserializeOwned>(
    client: &Client,
    name: &str,
    change: impl Fn(Option<T>) -> Option<T>,
) -> bool {
    for attempt in 1..=ATTEMPTS {
        match try_update(client, name, &change).await {
            Ok(()) => return true,
            Err(error) if attempt == ATTEMPTS => {
                tracing::warn!("cannot update the ConfigMap {name}: {error:#}")
            }
            Err(error) => {
                tracing::debug!("cannot update the ConfigMap {name}; will retry: {error:#}");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    false
}

async fn try_update<T: Serialize + DeserializeOwned>(
    client: &Client,
    name: &str,
    change: &impl Fn(Option<T>) -> Option<T>,
) -> Result<()> {
    let existing = client.get_opt::<ConfigMap>(Some(NAMESPACE), name).await?;
    let before = existing
        .as_ref()
        .and_then(|map| map.data.as_ref()?.get(KEY))
        .cloned();
    let warn = |error: &serde_json::Error| tracing::warn!(%error, "replacing the invalid ConfigMap {name}");
    let after = change(
        before
            .as_deref()
            .and_then(|text| serde_json::from_str(text).inspect_err(warn).ok()),
    )
    .map(|record| serde_json::to_string(&record))
    .transpose()?;
    if after == before {
        return Ok(());
    }
    let Some(text) = after else {
        // Another server may have added to the record meanwhile.
        let resource_version = existing.and_then(|map| map.metadata.resource_version);
        let precondition = Precondition {
            resource_version,
            ..Precondition::default()
        };
        let options = DeleteOptions {
            precondition,
            ..DeleteOptions::default()
        };
        return Ok(client
            .delete::<ConfigMap>(Some(NAMESPACE), name, &options)
            .await?);
    };
    let data = Some([(KEY.to_owned(), text)].into());
    if let Some(existing) = existing {
        client.replace(&ConfigMap { data, ..existing }).await?;
    } else {
        let mut map = ConfigMap {
            data,
            ..ConfigMap::default()
        };
        (map.metadata.namespace, map.metadata.name) =
            (Some(NAMESPACE.to_owned()), Some(name.to_owned()));
        client.create(&map).await?;
    }
    Ok(())
}
