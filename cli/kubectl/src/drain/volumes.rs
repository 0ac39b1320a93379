//! Replicated volumes of a node that is drained. The controller switches them over when their pods are evicted.

use std::collections::BTreeSet;
use std::time::Duration;

use api::json::fields::{items, text};
use api_typed::replicated_volume::{Progress, Replicated};
use api_typed::shared_volume::Export;
use api_typed::storage::claim_key;
use client::Client;
use client::params::ListParams;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::Value;
use tokio::time::Instant;

use crate::error::{Result, message};
use crate::rollout::unless_forbidden;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for the switchovers, from the end of the pods, in a drain without `--timeout`.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(180);

/// Volume that follows its pods to the node of its replica.
pub(super) struct Switchover {
    claim: String,
    to: String,
}

/// Returns the volumes that move when `pods` are evicted from `node`, and says what happens to its replicated volumes.
pub(super) async fn announce(
    client: &Client,
    node: &str,
    pods: &[Value],
) -> Result<Vec<Switchover>> {
    let (volumes, nodes) = read(client).await?;
    let all = Replicated::all(&volumes, &nodes);

    let mut used = BTreeSet::new();
    for pod in pods
        .iter()
        .filter(|pod| !api::component::json::is_terminal(pod))
    {
        let namespace = text(&pod["metadata"]["namespace"]);
        let sources = items(&pod["spec"]["volumes"])
            .iter()
            .map(|volume| &volume["persistentVolumeClaim"]);
        used.extend(sources.map(|source| format!("{namespace}/{}", text(&source["claimName"]))));
    }

    let mut switchovers = Vec::new();
    for state in &all {
        let claim = state.claim();
        if state.record.target() == Some(node) {
            report!(
                "node {node} has the replica of {claim}, which moves if another node can take it"
            );
        } else if state.record.source() == node && used.contains(&claim) {
            let is_group_current = all
                .iter()
                .all(|other| !state.moves_with(other) || other.switchover_target().is_some());
            if is_group_current && let Some(to) = state.switchover_target() {
                report!("{claim} moves to its replica on node {to}, and loses no writes");
                switchovers.push(Switchover {
                    claim,
                    to: to.to_owned(),
                });
            } else {
                report!(
                    "Warning: no replica of {claim} can take over now, so its pods wait for node {node}"
                );
            }
        }
    }

    // The server of a shared volume is created again on the node of the volume, also if that is cordoned.
    let served = volumes
        .iter()
        .filter(|volume| Export::of(volume).is_some_and(|export| export.node == node));
    for claim in served.filter_map(claim_key).map(|key| key.to_string()) {
        if switchovers
            .iter()
            .all(|switchover| switchover.claim != claim)
        {
            report!(
                "Warning: node {node} still serves {claim} to pods on other nodes, which hang while it is down; \
                 `orlop volume move` moves the volume"
            );
        }
    }
    Ok(switchovers)
}

/// Waits until the volumes are on their new nodes.
pub(super) async fn wait(
    client: &Client,
    switchovers: &[Switchover],
    deadline: Option<Instant>,
) -> Result<()> {
    let deadline = deadline.unwrap_or_else(|| Instant::now() + SWITCHOVER_TIMEOUT);
    for Switchover { claim, to } in switchovers {
        while !has_moved(client, claim, to).await? {
            if Instant::now() >= deadline {
                return message(format!(
                    "the pods are evicted, but {claim} has not moved to node {to}; see `orlop why`"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        report!("{claim} is on node {to}");
    }
    Ok(())
}

async fn has_moved(client: &Client, claim: &str, to: &str) -> Result<bool> {
    let (volumes, nodes) = read(client).await?;
    let all = Replicated::all(&volumes, &nodes);
    Ok(all
        .iter()
        .all(|state| state.claim() != claim || state.progress(to) == Progress::Done))
}

/// Returns no volumes and nodes to a user who may not list them: a drain needs no such permission.
async fn read(client: &Client) -> Result<(Vec<PersistentVolume>, Vec<Node>)> {
    let volumes = unless_forbidden(
        client
            .list::<PersistentVolume>(None, &ListParams::all())
            .await,
    )?;
    let nodes = unless_forbidden(client.list::<Node>(None, &ListParams::all()).await)?;
    let Some((volumes, nodes)) = volumes.zip(nodes) else {
        return Ok((Vec::new(), Vec::new()));
    };
    Ok((volumes.items, nodes.items))
}
