//! Replicated volumes of a node that is drained. The controller switches them over when their pods are evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::json::fields::{items, text};
use api_typed::object::Object as _;
use api_typed::protection::{Hold, SKIP_CHECK};
use api_typed::reboot::is_cordoned;
use api_typed::replicated_volume::{Progress, Replicated};
use api_typed::replication::Verification;
use api_typed::shared_volume::Export;
use api_typed::storage::claim_key;
use api_typed::volume_integrity::CHECK_REQUEST;
use client::core::writes::PatchType;
use client::params::{ListParams, Patch};
use client::{Client, ClientError};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::{Value, json};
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

/// Returns `NAMESPACE/NAME` of the claims that pods use.
fn used_claims(pods: &[Value]) -> BTreeSet<String> {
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
    used
}

/// Follows the verification that the cordon of `node` has begun for the volumes of `pods`, or skips
/// it. Returns whether it had to wait.
pub(super) async fn verify(
    client: &Client,
    node: &str,
    pods: &[Value],
    skips_check: bool,
    deadline: Option<Instant>,
) -> Result<bool> {
    let used = used_claims(pods);
    let is_affected =
        |state: &Replicated| state.record.primary == node && used.contains(&state.claim());

    // A result that exists already is as old as the cordon. It has to do for a user who may not ask
    // for a check.
    let (volumes, nodes) = read(client).await?;
    for state in Replicated::all(&volumes, &nodes) {
        if !skips_check
            && is_affected(&state)
            && state.record.verification == Some(Verification::Ended)
        {
            let number = state.copies().next_check(Timestamp::now()).to_string();
            unless_forbidden(annotate(client, state.volume, CHECK_REQUEST, &number).await)?;
        }
    }

    let mut shown_holds = BTreeMap::new();
    loop {
        let (volumes, nodes) = read(client).await?;
        let mut is_held = false;
        for state in Replicated::all(&volumes, &nodes)
            .into_iter()
            .filter(is_affected)
        {
            // The controller removes the annotation until it has seen the cordon.
            if skips_check && state.record.verification.is_some() {
                annotate(client, state.volume, SKIP_CHECK, "true").await?;
                is_held |= state.copies().missing_copy().is_none();
                continue;
            }
            let Some(hold) = state.copies().drain_hold() else {
                continue;
            };

            let claim = state.claim();
            if let Hold::Failed(why) = &hold {
                return message(format!(
                    "cannot drain node {node}, because {claim} cannot switch over: {why}. The node \
                     is cordoned, and no pod was evicted; --skip-check evicts them anyway"
                ));
            }
            is_held = true;
            if shown_holds.get(&claim) != Some(&hold) {
                report!("{claim}: {hold}");
                shown_holds.insert(claim, hold);
            }
        }

        if !is_held {
            return Ok(!shown_holds.is_empty());
        }
        if !nodes
            .iter()
            .any(|other| other.name() == node && is_cordoned(other))
        {
            return message(format!(
                "node {node} was uncordoned during the drain; no pod was evicted"
            ));
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return message(format!(
                "the replicas are not checked after --timeout, so no pod of node {node} was evicted; \
                 repeat the command while the check goes on, or add --skip-check"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn annotate(
    client: &Client,
    volume: &PersistentVolume,
    key: &str,
    value: &str,
) -> Result<(), ClientError> {
    let patch = Patch::new(
        PatchType::Merge,
        json!({"metadata": {"annotations": {key: value}}}),
    );
    client
        .patch::<PersistentVolume>(None, volume.name(), &patch)
        .await?;
    Ok(())
}

/// Returns the volumes that move when `pods` are evicted from `node`, and says what happens to its replicated volumes.
pub(super) async fn announce(
    client: &Client,
    node: &str,
    pods: &[Value],
) -> Result<Vec<Switchover>> {
    let (volumes, nodes) = read(client).await?;
    let all = Replicated::all(&volumes, &nodes);

    let used = used_claims(pods);

    let mut switchovers = Vec::new();
    for state in &all {
        let claim = state.claim();
        if state.record.target() == Some(node) {
            report!(
                "node {node} has the replica of {claim}, which is not protected until the node is uncordoned"
            );
        } else if state.record.source() == node && used.contains(&claim) {
            let is_group_current = all
                .iter()
                .all(|other| !state.moves_with(other) || other.switchover_target().is_some());
            if is_group_current && let Some(to) = state.switchover_target() {
                report!("{claim} moves to its replica on node {to}, and loses no writes");
                if let Some(warning) = state.copies().earlier_state_warning() {
                    report!("Warning: {claim}: {warning}");
                }
                switchovers.push(Switchover {
                    claim,
                    to: to.to_owned(),
                });
            } else {
                let why = match state.copies().exposure() {
                    Some(exposure) => exposure.to_string(),
                    None => "another volume of its pods is not protected".to_owned(),
                };
                report!(
                    "Warning: no replica of {claim} can take over now, so its pods wait for node {node}: {why}"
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
