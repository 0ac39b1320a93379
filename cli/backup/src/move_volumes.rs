//! Moves local volumes to another node.
//!
//! 1. The PersistentVolume is assigned to the new node, and records the old one. New pods wait there for the file.
//! 2. The pods on the old node are deleted. When they have stopped, the file is renamed, so that no pod can use it.
//! 3. The files are copied. The new volume gets its name when it is complete, and the pods start.
//! 4. The old file and the record are deleted.
//!
//! A move that was interrupted continues from the state of the PersistentVolume and the two nodes.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::pod::is_terminal;
use api_typed::storage;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use transfer::{Client, VolumeId};

use crate::cluster::{Cluster, MOVING_FROM, claim_of, id_of};

/// Time limit for the pods of a volume to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);

/// Moves the volumes of claims to a node. Their pods are deleted, and their replacements wait until the data is there.
/// `overwrite` allows deleting a copy that the node has kept, for example from before it was lost.
///
/// # Errors
/// Before any pod is stopped, when a claim cannot be moved or does not fit. After a later error, the data is still on the old
/// node: another call continues the move, or cancels it if it names the old node.
pub fn move_volumes(
    cluster: &Cluster,
    namespace: &str,
    claims: &[String],
    to: &str,
    overwrite: bool,
) -> Result<()> {
    let (node, mut destination) = (cluster.node(to)?, cluster.connect(to)?);
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    let mut local = cluster.list::<PersistentVolume>(None)?;
    local.retain(|it| node_of(it).is_some() && storage::volume_phase(it) == "Bound");
    let (mut volumes, others): (Vec<_>, Vec<_>) = local.into_iter().partition(|volume| {
        storage::claim_key(volume)
            .is_some_and(|key| *key.namespace == *namespace && claims.iter().any(|it| **it == *key.name))
    });
    for claim in claims.iter().map(|name| format!("{namespace}/{name}")) {
        ensure!(
            volumes.iter().any(|it| claim_of(it) == claim),
            "claim {claim} does not exist, or is not bound to a local volume"
        );
    }
    let is_new =
        |volume: &PersistentVolume| volume.annotation(MOVING_FROM).is_none() && node_of(volume) != Some(to);
    for volume in volumes.iter().filter(|it| is_new(it)) {
        ensure!(!is_cordoned, "node {to} is cordoned, so no pod could use the volume there");
        check(cluster, volume, &others, to).with_context(|| format!("cannot move {}", claim_of(volume)))?;
        let is_free = overwrite || !destination.exists(&id_of(volume))?;
        ensure!(
            is_free,
            "node {to} has an earlier copy of {}; replace it with --overwrite",
            claim_of(volume)
        );
    }
    volumes.iter().filter(|it| is_new(it)).try_for_each(|volume| destination.delete(&id_of(volume)))?;
    let bytes =
        volumes.iter().filter(|it| is_new(it)).map(|it| storage::capacity_bytes(it).unsigned_abs()).sum();
    destination.check_space(bytes).with_context(|| format!("cannot move to node {to}"))?;
    // All are assigned first: a pod that uses several of them can be scheduled only if they are on one node.
    for volume in volumes.iter_mut().filter(|it| is_new(it)) {
        *volume = cluster.assign(volume, &node, node_of(volume))?;
    }
    for volume in &volumes {
        let (claim, assigned) = (claim_of(volume), node_of(volume).unwrap_or_default());
        match volume.annotation(MOVING_FROM) {
            None => (cluster.report)(&format!("{claim} is already on node {to}")),
            Some(from) if from == to => cancel(cluster, volume, &node, &mut destination)?,
            Some(from) if assigned == to => finish(cluster, volume, from, &node, &mut destination).map_err(|error| {
                anyhow::anyhow!("cannot move {claim}: {error:#}. Run the command again, or cancel it with --to-node {from}")
            })?,
            Some(from) => bail!("{claim} is being moved; finish that with --to-node {assigned}, or cancel it with --to-node {from}"),
        }
    }
    Ok(())
}

/// Checks that the pods of a volume will run again on the new node. `others` are the local volumes that stay.
fn check(cluster: &Cluster, volume: &PersistentVolume, others: &[PersistentVolume], to: &str) -> Result<()> {
    let from = node_of(volume).unwrap_or_default();
    let mut source = cluster.connect(from).map_err(|error| {
        anyhow::anyhow!(
            "{error:#}; if the node is lost, use `orlop backup restore-volumes --from-node {from}`"
        )
    })?;
    ensure!(source.exists(&id_of(volume))?, "node {from} does not have its data");
    for pod in cluster.pods_using(volume)?.iter().filter(|pod| !is_terminal(pod)) {
        ensure!(
            pod.controller().is_some(),
            "pod {} has no controller that would recreate it; delete it first",
            pod.name()
        );
        for other in others.iter().filter(|other| node_of(other) != Some(to)) {
            let is_used = storage::pod_claim_keys(pod).any(|key| Some(key) == storage::claim_key(other));
            ensure!(!is_used, "pod {} also uses {}; move both in one command", pod.name(), claim_of(other));
        }
    }
    Ok(())
}

/// Returns the name that a volume has on the old node while it is copied.
pub(crate) fn renamed(id: &VolumeId) -> VolumeId {
    VolumeId { name: format!("{}-moving", id.name), ..*id }
}

fn finish(
    cluster: &Cluster,
    volume: &PersistentVolume,
    from: &str,
    node: &Node,
    destination: &mut Client,
) -> Result<()> {
    let (id, mut source) = (id_of(volume), cluster.connect(from)?);
    let deadline = Instant::now() + STOP_TIMEOUT;
    while source.exists(&id)? {
        // Repeated, because a scheduler with a stale cache may have sent another pod to the old node.
        cluster.delete_pods(volume, from, None)?;
        match source.rename(&id, &renamed(&id).name) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy && Instant::now() < deadline => {}
            result => result?,
        }
    }
    cluster.delete_pods(volume, from, None)?;
    if !destination.exists(&id)? {
        source.copy(&renamed(&id), destination, &id)?;
    }
    source.delete(&renamed(&id))?;
    cluster.assign(&reread(cluster, volume)?, node, None)?;
    (cluster.report)(&format!("moved {} from node {from} to node {}", claim_of(volume), node.name()));
    Ok(())
}

/// Assigns a volume to its old node again, unless the copy is complete: pods may have written to that.
fn cancel(cluster: &Cluster, volume: &PersistentVolume, node: &Node, source: &mut Client) -> Result<()> {
    let (id, claim, to) = (id_of(volume), claim_of(volume), node_of(volume).unwrap_or_default());
    if cluster.get::<Node>(None, to)?.is_some() {
        let mut destination = cluster
            .connect(to)
            .map_err(|error| anyhow::anyhow!("{error:#}; if the node is lost, delete it first"))?;
        ensure!(
            !destination.exists(&id)?,
            "{claim} is already on node {to}; finish the move with --to-node {to}"
        );
    }
    if !source.exists(&id)? {
        source.rename(&renamed(&id), &id.name)?;
    }
    cluster.assign(volume, node, None)?;
    cluster.delete_pods(volume, to, None)?;
    (cluster.report)(&format!("{claim} stays on node {}", node.name()));
    Ok(())
}

fn reread(cluster: &Cluster, volume: &PersistentVolume) -> Result<PersistentVolume> {
    cluster.get(None, volume.name())?.context("the PersistentVolume was deleted")
}
