//! Plans and writes the data of one restored volume. Restores of namespaces and of volumes share it.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::time::human_duration;
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::storage;
use backup_core::claim::RESTORED_FROM;
use backup_core::manifest::VolumeBackup;
use backup_core::report::Outcome;
use backup_core::volume_file::{self, Assignment, BackedUp, Choice, FileAction, Summary, VolumeState};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use transfer::Size;

use crate::cluster::{Cluster, MOVING_FROM, claim_of, id_of};
use crate::node_files::{NodeFiles, add_entry, existing_name, renamed, require_replaced_files};
use crate::repository::{Backup, Repository};

/// Time limit for the pods of a volume to stop.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(600);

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
    /// Decision about the files that nodes have.
    pub choice: Choice,
    /// Claims whose data is not restored: `NAME` or `NAMESPACE/NAME`.
    pub skip_data: &'a [String],
    /// Whether only the plan is made.
    pub dry_run: bool,
}

/// Plan for the data of a local volume.
pub(crate) struct DataPlan {
    /// PersistentVolume, of the cluster or else of the backup.
    pub volume: PersistentVolume,
    /// Name of the volume in the backup.
    source: String,
    /// Node that has the data afterwards.
    pub node: String,
    pub action: FileAction,
    /// Whether the pods that use the volume are deleted first.
    stops_pods: bool,
    pub outcome: Outcome,
    pub reason: String,
}

impl Restore<'_> {
    /// Returns whether `--skip-data` names a claim, which is given as `NAMESPACE/NAME`.
    pub(crate) fn skips(&self, claim: &str) -> bool {
        self.skip_data
            .iter()
            .any(|it| it == claim || claim.split_once('/').is_some_and(|(_, name)| it == name))
    }

    /// Decides where a volume gets its data from. `is_bound` says whether it exists and is bound to its claim.
    pub(crate) fn plan_data(
        &self,
        files: &mut NodeFiles,
        volume: &PersistentVolume,
        target: &str,
        (is_bound, is_excluded): (bool, bool),
    ) -> Result<DataPlan> {
        ensure!(
            files.can_reach(target)?,
            "node {target} does not exist, is not ready or cannot be reached; if it is lost, choose another one with --to-node"
        );
        self.require_no_move(volume.name())?;
        let assignment = match node_of(volume) {
            Some(node) if node == target && is_bound => Assignment::Bound,
            Some(node) if node == target => Assignment::Unbound,
            _ => Assignment::Elsewhere,
        };
        let found = files.find(&id_of(volume), Some(target).filter(|_| assignment == Assignment::Bound))?;
        let is_known = |name: &&str| self.backup.manifest.volumes.contains_key(*name);
        let source = Some(volume.name())
            .filter(is_known)
            .or(volume.annotation(RESTORED_FROM))
            .unwrap_or(volume.name());
        let summary = self.summary(source)?;
        let without = if is_excluded { BackedUp::Excluded } else { BackedUp::Missing };
        let state = VolumeState {
            target,
            assignment,
            files: &found,
            backup: summary.map_or(without, BackedUp::Data),
        };
        let action = volume_file::decide(&state, self.choice)?;
        let (node, outcome, mut reason) = match &action {
            FileAction::Use(file) if assignment == Assignment::Bound && file.node == target => {
                (target, Outcome::Kept, format!("the claim is bound to it, and node {target} has its file"))
            }
            FileAction::Use(file) => {
                (file.node.as_str(), Outcome::Kept, file.describe(summary, "the backup"))
            }
            FileAction::Upload { replace } => {
                (target, Outcome::Restored, self.describe_upload(source, volume, *replace, target)?)
            }
            FileAction::CreateEmpty => (
                target,
                Outcome::LeftOut,
                "the claim is excluded from backups, and gets an empty volume".to_owned(),
            ),
        };
        for other in found.iter().filter(|file| file.node != node) {
            reason.push_str(&format!("; {}, which is not used", other.describe(summary, "the backup")));
        }
        let volume = volume.clone();
        let source = source.to_owned();
        let node = node.to_owned();
        Ok(DataPlan { volume, source, node, action, stops_pods: false, outcome, reason })
    }

    /// Plans to replace the data of a bound volume with that of the volume `source` of the backup.
    pub(crate) fn plan_replacement(&self, volume: &PersistentVolume, source: &str) -> Result<DataPlan> {
        let cluster = self.cluster;
        let node = node_of(volume).unwrap_or_default();
        let summary = self.summary(source)?.ok_or(volume_file::FileRefusal::NoData)?;
        self.require_no_move(volume.name())?;
        cluster.require_controllers(volume)?;
        let mut client = cluster.connect(node)?;
        let size = self.size(volume, self.data(source)?);
        client
            .check_space(summary.bytes.min(size.bytes))
            .with_context(|| format!("it does not fit on node {node}"))?;
        let replace = client.exists(&id_of(volume))?;
        let upload = self.describe_upload(source, volume, replace, node)?;
        Ok(DataPlan {
            volume: volume.clone(),
            source: source.to_owned(),
            node: node.to_owned(),
            action: FileAction::Upload { replace },
            stops_pods: true,
            outcome: Outcome::Restored,
            reason: format!("into volume {}, whose pods are deleted, {upload}", volume.name()),
        })
    }

    /// Gives the node of a plan the file of the volume.
    pub(crate) fn write_data(&self, plan: &DataPlan) -> Result<()> {
        let id = id_of(&plan.volume);
        let mut client = self.cluster.connect(&plan.node)?;
        let name = existing_name(&mut client, &id)?;
        if name.as_ref().is_some_and(|name| *name != id) {
            client.rename(&renamed(&id), &id.name)?;
        }
        match plan.action {
            FileAction::Use(_) => ensure!(name.is_some(), "node {} no longer has its file", plan.node),
            FileAction::CreateEmpty => {
                let bytes = storage::capacity_bytes(&plan.volume).unsigned_abs();
                client
                    .create(&id, Size { bytes, journal_blocks: u32::MAX, inodes_per_group: 0 }, false)?
                    .commit()?;
            }
            FileAction::Upload { replace } => {
                let data = self.data(&plan.source)?;
                let deadline = Instant::now() + STOP_TIMEOUT;
                let may_wait = || plan.stops_pods && Instant::now() < deadline;
                loop {
                    if plan.stops_pods {
                        self.cluster.delete_pods(&plan.volume, |_| true, None)?;
                    }
                    let mut upload = match client.create(&id, self.size(&plan.volume, data), replace) {
                        Err(error) if error.kind() == ErrorKind::ResourceBusy && may_wait() => continue,
                        upload => upload?,
                    };
                    self.repository.read_volume(&plan.source, data, &mut upload)?;
                    break upload.commit()?;
                }
                (self.cluster.report)(&format!("restored {} {}", claim_of(&plan.volume), plan.reason));
            }
        }
        Ok(())
    }

    /// Assigns an existing PersistentVolume to the node of its plan, and deletes its pods on other nodes.
    pub(crate) fn assign(&self, plan: &DataPlan) -> Result<()> {
        let cluster = self.cluster;
        let previous = node_of(&plan.volume).unwrap_or_default();
        let current = cluster.get::<PersistentVolume>(None, plan.volume.name())?;
        let current = current
            .filter(|it| node_of(it) == Some(previous))
            .context("it was moved or deleted meanwhile")?;
        if previous != plan.node && !cluster.is_lost(previous)? {
            // The node may have returned during the upload.
            let has_file = cluster.connect(previous)?.exists(&id_of(&current))?;
            let is_adopted =
                matches!(plan.action, FileAction::Use(_)) && storage::volume_phase(&current) != "Bound";
            ensure!(
                !has_file || is_adopted,
                "node {previous} is ready, and has its file; use `orlop volume move`"
            );
        }
        if previous != plan.node || current.annotation(MOVING_FROM).is_some() {
            cluster.assign(&current, &cluster.node(&plan.node)?, None)?;
        }
        cluster.delete_pods_elsewhere(&current, &plan.node)
    }

    /// Checks that the PersistentVolume of a plan is assigned to a node that has its file.
    pub(crate) fn verify_data(&self, plan: &DataPlan) -> Result<()> {
        let volume = self.cluster.get::<PersistentVolume>(None, plan.volume.name())?;
        let volume = volume.filter(|it| !it.is_terminating()).context("its PersistentVolume was deleted")?;
        ensure!(node_of(&volume) == Some(plan.node.as_str()), "it was assigned to another node meanwhile");
        ensure!(self.cluster.connect(&plan.node)?.exists(&id_of(&volume))?, "its file was deleted meanwhile");
        Ok(())
    }

    fn data(&self, source: &str) -> Result<&VolumeBackup> {
        Ok(self.backup.manifest.volumes.get(source).ok_or(volume_file::FileRefusal::NoData)?)
    }

    fn summary(&self, source: &str) -> Result<Option<Summary>> {
        let Some(data) = self.backup.manifest.volumes.get(source) else { return Ok(None) };
        let mut summary = Summary::default();
        self.repository.list_volume(source, data, |entry| add_entry(&mut summary, entry))?;
        Ok(Some(summary))
    }

    fn size(&self, volume: &PersistentVolume, data: &VolumeBackup) -> Size {
        Size {
            bytes: data.bytes.max(storage::capacity_bytes(volume).unsigned_abs()),
            journal_blocks: data.journal_blocks,
            inodes_per_group: data.inodes_per_group,
        }
    }

    /// Returns the reason for an upload in a report. Fails if the node would not keep a file that is replaced.
    fn describe_upload(
        &self,
        source: &str,
        volume: &PersistentVolume,
        replace: bool,
        node: &str,
    ) -> Result<String> {
        let time = self.data(source)?.time;
        let age = human_duration(Timestamp::now().duration_since(time));
        let mut text = format!("on node {node} with its data of {time:.0}, {age} ago");
        if self.backup.manifest.failed.contains_key(source) {
            text.push_str(", because the backup could not read it");
        }
        if replace {
            require_replaced_files(self.cluster, node, &id_of(volume))?;
            text.push_str("; `orlop volume recover` has the replaced file for a day if space allows");
        }
        Ok(text)
    }

    /// Fails if a move of a volume was interrupted, unless its previous node or file is gone.
    fn require_no_move(&self, name: &str) -> Result<()> {
        let Some(volume) = self.cluster.get::<PersistentVolume>(None, name)? else { return Ok(()) };
        let Some(from) = volume.annotation(MOVING_FROM) else { return Ok(()) };
        let find = || -> Result<_> { Ok(existing_name(&mut self.cluster.connect(from)?, &id_of(&volume))?) };
        ensure!(
            self.cluster.get::<Node>(None, from)?.is_none() || matches!(find(), Ok(None)),
            "it is being moved, and node {from} may have its data; finish or cancel `orlop volume move`, or delete that node if it is lost"
        );
        Ok(())
    }
}
