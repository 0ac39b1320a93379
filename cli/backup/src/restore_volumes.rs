//! Restores the data of volumes whose PersistentVolumes exist: after a restore of the cluster, or after a node was lost.

use anyhow::{Context as _, Result, anyhow, ensure};
use api::time::human_duration;
use api_typed::local_volume::node_of;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use api_typed::storage;
use backup_core::selection::{EXCLUDE, is_being_deleted};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use transfer::Size;

use crate::cluster::{Cluster, MOVING_FROM, claim_of, id_of};
use crate::move_volumes::renamed;
use crate::repository::{Backup, Repository};

/// Source and settings of a restore.
pub struct Restore<'a> {
    /// Cluster to restore into.
    pub cluster: &'a Cluster,
    /// Repository of the backup.
    pub repository: &'a Repository,
    /// Backup to restore.
    pub backup: &'a Backup,
    /// Node that gets the volumes, instead of the one that had them.
    pub to_node: Option<&'a str>,
    /// Whether a file that the node already has for a volume is replaced.
    pub overwrite: bool,
}

/// Restores the volumes of the lost node `from_node` on [`Restore::to_node`], and deletes their pods so that they start
/// there. Without these nodes, restores each volume whose file is missing on its own node.
///
/// # Errors
/// When `from_node` is ready, or after all other volumes when any of them has failed.
pub fn restore_volumes(restore: &Restore, from_node: Option<&str>) -> Result<()> {
    let cluster = restore.cluster;
    from_node.map_or(Ok(()), |name| require_lost(cluster, name))?;
    let mut volumes = cluster.list::<PersistentVolume>(None)?;
    volumes.retain(|it| {
        node_of(it).is_some_and(|node| from_node.is_none_or(|it| it == node)) && !is_being_deleted(it)
    });
    if let Some(name) = from_node {
        ensure!(!volumes.is_empty(), "node {name} has no local volumes");
    }
    let mut failures = 0;
    for volume in &volumes {
        if let Err(error) = restore.volume(volume) {
            (cluster.report)(&format!("cannot restore {}: {error:#}", claim_of(volume)));
            failures += 1;
        }
    }
    ensure!(failures == 0, "{failures} of {} volumes were not restored", volumes.len());
    Ok(())
}

fn require_lost(cluster: &Cluster, node: &str) -> Result<()> {
    let is_ready = cluster.get::<Node>(None, node)?.is_some_and(|node| is_node_ready(&node));
    ensure!(!is_ready, "node {node} is ready, and has newer data than the backup; use `orlop volume move`");
    Ok(())
}

impl Restore<'_> {
    fn volume(&self, volume: &PersistentVolume) -> Result<()> {
        let (cluster, home) = (self.cluster, node_of(volume).unwrap_or_default());
        let node = self.data(volume)?;
        if node.name() != home {
            // The node may have returned during the upload, and the PersistentVolume may have changed.
            require_lost(cluster, home)?;
            let current = cluster.get::<PersistentVolume>(None, volume.name())?;
            let current = current
                .filter(|it| node_of(it) == Some(home))
                .context("it was moved or deleted meanwhile")?;
            cluster.assign(&current, &node, None)?;
            // The lost node cannot confirm that they have stopped.
            cluster.delete_pods(volume, home, Some(0))?;
        }
        Ok(())
    }

    /// Writes the data of a local volume to its node, or to [`Restore::to_node`], and returns that node.
    pub(crate) fn data(&self, volume: &PersistentVolume) -> Result<Node> {
        let (cluster, id, claim) = (self.cluster, id_of(volume), claim_of(volume));
        let home = node_of(volume).unwrap_or_default();
        let name = self.to_node.unwrap_or(home);
        let connected = cluster.node(name).and_then(|node| Ok((node, cluster.connect(name)?)));
        let (node, mut client) = connected.map_err(|error| match self.to_node {
            Some(_) => error,
            None => {
                anyhow!("{error:#}; if the node is lost, restore its volumes on another one with --to-node")
            }
        })?;
        self.end_move(volume.name(), &node)?;
        let exists = client.exists(&id)?;
        if exists && !self.overwrite {
            ensure!(
                name == home,
                "node {name} has an earlier copy of the volume; replace it with --overwrite"
            );
            (cluster.report)(&format!("kept {claim}: node {name} has its data"));
            return Ok(node);
        }
        let capacity = storage::capacity_bytes(volume).unsigned_abs();
        let Some(data) = self.backup.manifest.volumes.get(volume.name()) else {
            let advice =
                "choose another one with --backup, or delete the claim and its pods to get an empty volume";
            ensure!(self.is_excluded(volume)?, "its data is not in backup {}; {advice}", self.backup.id);
            client
                .create(&id, Size { bytes: capacity, journal_blocks: u32::MAX, inodes_per_group: 0 }, exists)?
                .commit()?;
            (cluster.report)(&format!("created an empty volume for {claim}, which is excluded from backups"));
            return Ok(node);
        };
        let inodes_per_group = data.inodes_per_group.unwrap_or_else(transfer::default_inodes_per_group);
        let size =
            Size { bytes: data.bytes.max(capacity), journal_blocks: data.journal_blocks, inodes_per_group };
        let mut upload = client.create(&id, size, exists)?;
        self.repository.read_volume(volume.name(), data, &mut upload)?;
        upload.commit()?;
        let age = human_duration(Timestamp::now().duration_since(data.time));
        (cluster.report)(&format!(
            "restored {claim} on node {name} with its data of {:.0}, {age} ago",
            data.time
        ));
        Ok(node)
    }

    /// Gives up the interrupted move of a volume if its old node or file is gone, and fails otherwise. The move would take the
    /// restored data for its copy, and delete the original.
    fn end_move(&self, name: &str, node: &Node) -> Result<()> {
        let Some(volume) = self.cluster.get::<PersistentVolume>(None, name)? else { return Ok(()) };
        let Some(from) = volume.annotation(MOVING_FROM) else { return Ok(()) };
        let has_data = || -> Result<bool> {
            let (id, mut client) = (id_of(&volume), self.cluster.connect(from)?);
            Ok(client.exists(&id)? || client.exists(&renamed(&id))?)
        };
        ensure!(
            self.cluster.get::<Node>(None, from)?.is_none() || matches!(has_data(), Ok(false)),
            "it is being moved, and node {from} may have its data; finish or cancel `orlop volume move`, or delete that node if it is lost"
        );
        match node_of(&volume) == Some(node.name()) {
            true => self.cluster.assign(&volume, node, None).map(drop),
            // Ends when the volume is assigned to the other node.
            false => Ok(()),
        }
    }

    fn is_excluded(&self, volume: &PersistentVolume) -> Result<bool> {
        let Some(key) = storage::claim_key(volume) else { return Ok(false) };
        let claim = self.cluster.get::<PersistentVolumeClaim>(Some(&key.namespace), &key.name)?;
        Ok(claim.is_some_and(|claim| claim.annotation(EXCLUDE) == Some("true")))
    }
}
