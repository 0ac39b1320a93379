//! Plans and writes the data of one restored volume. Restores of namespaces and of volumes share
//! it.

mod damage;

use admin_types::restore::RestoreLock;
use anyhow::{Context as _, Result, bail, ensure};
use api::time::human_duration;
use api_typed::local_volume::{has_full_allocation, node_of};
use api_typed::object::Object as _;
use api_typed::replicated_volume::Replicated;
use api_typed::storage;
use backup_core::claim::RESTORED_FROM;
use backup_core::manifest::VolumeBackup;
use backup_core::report::Outcome;
use backup_core::switch_steps::{self, Step};
use backup_core::volume_file::{
    self, Assignment, BackedUp, Choice, FileAction, Summary, VolumeState,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::json;
use transfer::{Size, VolumeId};

pub use self::damage::FoundDamage;
use crate::cluster::{Cluster, MOVING_FROM, claim_name, require_no_takeover, volume_id};
use crate::namespace_lock::SKIP_DAMAGED;
use crate::node_files::{
    NodeFiles, add_entry, existing_file_id, moving_file_id, require_can_keep_file,
};
use crate::repository::{Backup, Damaged, Paths, Repository, Root};
use crate::switch::Switch;

/// Source and settings of a restore.
pub struct Restore<'a> {
    /// Cluster to restore into.
    pub cluster: &'a Cluster,
    /// Repository of the backup.
    pub repository: &'a Repository,
    /// Backup to restore.
    pub backup: &'a Backup,
    /// Node on which the volumes are restored, instead of their previous node.
    pub to_node: Option<&'a str>,
    /// Decision about the files that nodes have.
    pub choice: Choice,
    /// Claims whose data is not restored: `NAME` or `NAMESPACE/NAME`.
    pub skip_data: &'a [String],
    /// Whether only the plan is made.
    pub dry_run: bool,
    /// Whether volumes are restored without their damaged files.
    pub skip_damaged: bool,
    /// Damage that the restore has found. A restore with damage must not count as a success.
    pub damage: &'a FoundDamage,
    /// Flags that select the repository in an advised command, each after a space.
    pub repository_flags: &'a str,
}

/// Local volume for which a [`DataPlan`] is wanted.
#[derive(Clone, Copy)]
pub(crate) struct VolumeRequest<'a> {
    pub volume: &'a PersistentVolume,
    /// Name of the volume in the backup, if the caller knows it.
    pub source: Option<&'a str>,
    /// Node on which the volume is restored.
    pub target: &'a str,
    /// Whether the volume exists, and is bound to its claim.
    pub is_bound: bool,
    /// Whether its claim is excluded from backups.
    pub is_excluded: bool,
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
    /// Set if the data is written beside the present file, and takes its place later.
    pub switch: Option<Switch>,
    /// Estimate of the disk space that is still to be taken.
    pub bytes: u64,
    pub outcome: Outcome,
    pub reason: String,
}

impl Restore<'_> {
    /// Returns whether `--skip-data` names a claim, which is given as `NAMESPACE/NAME`.
    pub(crate) fn skips(&self, claim: &str) -> bool {
        self.skip_data.iter().any(|skipped| {
            skipped == claim
                || claim
                    .split_once('/')
                    .is_some_and(|(_, name)| skipped == name)
        })
    }

    /// Appends the flags `--to-node`, `--skip-data` and `--skip-damaged` of this restore to the
    /// arguments of a command.
    pub(crate) fn with_flags(&self, mut command: Vec<String>) -> Vec<String> {
        if let Some(node) = self.to_node {
            command.push(format!("--to-node={node}"));
        }
        for claim in self.skip_data {
            command.push(format!("--skip-data={claim}"));
        }
        if self.skip_damaged {
            command.push(SKIP_DAMAGED.to_owned());
        }
        command
    }

    /// Returns the name under which the backup stores the data of a volume. The name differs if an
    /// earlier restore wrote the data of another volume to this volume.
    fn name_in_backup<'v>(&self, volume: &'v PersistentVolume) -> &'v str {
        if self.backup.manifest.volumes.contains_key(volume.name()) {
            return volume.name();
        }
        volume.annotation(RESTORED_FROM).unwrap_or(volume.name())
    }

    /// Decides whether a volume uses the data in the backup, or a file that a node has.
    pub(crate) fn plan_data(
        &self,
        files: &mut NodeFiles,
        request: VolumeRequest,
    ) -> Result<DataPlan> {
        let VolumeRequest {
            volume,
            source,
            target,
            is_bound,
            is_excluded,
        } = request;
        ensure!(
            files.can_reach(target)?,
            "node {target} does not exist, is not ready or cannot be reached; if it is lost, \
             choose another one with --to-node"
        );
        self.require_no_move(volume.name())?;

        let assignment = match node_of(volume) {
            Some(node) if node == target && is_bound => Assignment::Bound,
            Some(node) if node == target => Assignment::Unbound,
            _ => Assignment::Elsewhere,
        };
        let node_in_use = if assignment == Assignment::Bound {
            Some(target)
        } else {
            None
        };
        let found_files = files.find(&volume_id(volume), node_in_use)?;

        let source = source.unwrap_or_else(|| self.name_in_backup(volume));
        let summary = self.summarize_backup(source)?;
        let backup = match summary {
            Some(summary) => BackedUp::Data(summary),
            None if is_excluded => BackedUp::Excluded,
            None => BackedUp::Missing,
        };
        let state = VolumeState {
            target,
            assignment,
            files: &found_files,
            backup,
        };
        let action = volume_file::decide(&state, self.choice)?;
        // A replica is probably newer than the backup, so only `--overwrite` may ignore it.
        if is_bound && !matches!(action, FileAction::Use(_)) && !self.choice.wants_backup() {
            self.require_no_replica(volume)?;
        }

        // Explain the decision for the report.
        let (node, outcome, mut reason) = match &action {
            FileAction::Use(file) if assignment == Assignment::Bound && file.node == target => (
                target,
                Outcome::Kept,
                format!("the claim is bound to it, and node {target} has its file"),
            ),
            FileAction::Use(file) => (
                file.node.as_str(),
                Outcome::Kept,
                file.describe(summary, "the backup"),
            ),
            FileAction::Upload { replace } => (
                target,
                Outcome::Restored,
                self.describe_upload(source, volume, *replace, target)?,
            ),
            FileAction::CreateEmpty => (
                target,
                Outcome::LeftOut,
                "the claim is excluded from backups, and gets an empty volume".to_owned(),
            ),
        };
        for unused in found_files.iter().filter(|file| file.node != node) {
            reason.push_str(&format!(
                "; {}, which is not used",
                unused.describe(summary, "the backup")
            ));
        }

        let bytes = if outcome == Outcome::Restored {
            self.needed_bytes(volume, source, summary)?
        } else {
            0
        };
        Ok(DataPlan {
            volume: volume.clone(),
            source: source.to_owned(),
            node: node.to_owned(),
            action,
            switch: None,
            bytes,
            outcome,
            reason,
        })
    }

    /// Plans to replace the data of a claim's volume with the data of the volume `source` in the
    /// backup. Returns `None` if an interrupted run with this lock has given the volume its data,
    /// and has no file to set aside.
    pub(crate) fn plan_switch(
        &self,
        claim: &str,
        volume: &PersistentVolume,
        source: &str,
        lock: &RestoreLock,
    ) -> Result<Option<DataPlan>> {
        let id = volume_id(volume);
        let size = self.restored_size(volume, self.backed_up_volume(source)?);
        // With the size in its name, the file of an interrupted run is not used for a volume that
        // has grown since.
        let name = format!("{}-restoring-{}-{}", id.name, lock.number, size.bytes);
        let incoming = VolumeId { name, ..id };
        let switch = Switch {
            claim: claim.to_owned(),
            volume: volume.clone(),
            incoming,
            patch: json!({}),
        };

        let state = switch.state(self.cluster, lock.number)?;
        let step = switch_steps::next_step(state);
        let has_restored_file =
            state.has_present && (lock.has_data || lock.without_file.contains(claim));
        if step != Step::Done && has_restored_file {
            return Ok(None);
        }
        self.require_unchanged(volume)?;

        let node = switch.node().to_owned();
        let mut reason = self.describe_upload(source, volume, false, &node)?;
        reason.push_str(
            "; its pods stop, and its present data with the writes since then is set aside",
        );
        if self.to_node.is_some_and(|to_node| to_node != node) {
            reason.push_str("; --to-node does not move it, because its node is ready");
        }
        Ok(Some(DataPlan {
            volume: volume.clone(),
            source: source.to_owned(),
            node,
            action: FileAction::Upload {
                replace: state.has_present || state.has_kept,
            },
            switch: Some(switch),
            bytes: if step == Step::Write {
                self.needed_bytes(volume, source, self.summarize_backup(source)?)?
            } else {
                0
            },
            outcome: Outcome::Restored,
            reason,
        }))
    }

    /// Writes the incoming file of a switch, unless an interrupted run already wrote it.
    pub(crate) fn write_incoming(
        &self,
        plan: &DataPlan,
        switch: &Switch,
        number: u64,
    ) -> Result<()> {
        if switch.next_step(self.cluster, number)? != Step::Write {
            return Ok(());
        }
        (self.cluster.report)(&format!(
            "writing the data of {} beside its present file",
            switch.claim
        ));
        self.upload(plan, &switch.incoming, false)
            .with_context(|| format!("cannot restore {}", switch.claim))
    }

    /// Fails if a volume has been moved, expanded or deleted since it was read, or a pod of it
    /// would not be created again.
    pub(crate) fn require_unchanged(&self, volume: &PersistentVolume) -> Result<()> {
        let is_same = |current: &PersistentVolume| {
            node_of(current) == node_of(volume)
                && storage::capacity_bytes(current) == storage::capacity_bytes(volume)
        };
        let current = self.cluster.get::<PersistentVolume>(None, volume.name())?;
        ensure!(
            current.is_some_and(|current| is_same(&current) && !current.is_terminating()),
            "the volume of {} was moved, expanded or deleted meanwhile; run the command again",
            claim_name(volume)
        );
        self.require_no_move(volume.name())?;
        self.cluster.require_controllers(volume)
    }

    /// Ensures that the node of a plan has the file of the volume, by using, creating or uploading
    /// it.
    pub(crate) fn write_data(&self, plan: &DataPlan) -> Result<()> {
        let id = volume_id(&plan.volume);
        let mut client = self.cluster.connect(&plan.node)?;
        let name = existing_file_id(&mut client, &id)?;
        // An interrupted move may have left the file under another name.
        if name.as_ref().is_some_and(|name| *name != id) {
            client.rename(&moving_file_id(&id), &id.name)?;
        }

        match plan.action {
            FileAction::Use(_) => {
                ensure!(name.is_some(), "node {} no longer has its file", plan.node)
            }
            FileAction::CreateEmpty => {
                let bytes = storage::capacity_bytes(&plan.volume).unsigned_abs();
                // There is no original file system to match, so its layout is not constrained.
                let size = Size {
                    bytes,
                    journal_blocks: u32::MAX,
                    blocks_per_group: 0,
                    inodes_per_group: 0,
                };
                client.create(&id, size, false)?.commit()?;
            }
            FileAction::Upload { replace } => {
                self.upload(plan, &id, replace)?;
                (self.cluster.report)(&format!(
                    "restored {} {}",
                    claim_name(&plan.volume),
                    plan.reason
                ));
            }
        }
        Ok(())
    }

    /// Assigns an existing PersistentVolume to the node of its plan, and deletes its pods on other
    /// nodes.
    pub(crate) fn assign(&self, plan: &DataPlan) -> Result<()> {
        let cluster = self.cluster;
        let previous = node_of(&plan.volume).unwrap_or_default();
        let current = cluster.get::<PersistentVolume>(None, plan.volume.name())?;
        let current = current
            .filter(|volume| node_of(volume) == Some(previous))
            .context("it was moved or deleted meanwhile")?;

        if previous != plan.node && !cluster.is_lost(previous)? {
            // The node may have returned during the upload.
            let has_file = cluster.connect(previous)?.exists(&volume_id(&current))?;
            let is_adopted = matches!(plan.action, FileAction::Use(_))
                && storage::volume_phase(&current) != "Bound";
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
        let volume = self
            .cluster
            .get::<PersistentVolume>(None, plan.volume.name())?;
        let volume = volume
            .filter(|volume| !volume.is_terminating())
            .context("its PersistentVolume was deleted")?;
        ensure!(
            node_of(&volume) == Some(plan.node.as_str()),
            "it was assigned to another node meanwhile"
        );
        ensure!(
            self.cluster
                .connect(&plan.node)?
                .exists(&volume_id(&volume))?,
            "its file was deleted meanwhile"
        );
        Ok(())
    }

    fn upload(&self, plan: &DataPlan, file: &VolumeId, replace: bool) -> Result<()> {
        let data = self.backed_up_volume(&plan.source)?;
        let mut client = self.cluster.connect(&plan.node)?;
        let mut upload = client.create(file, self.restored_size(&plan.volume, data), replace)?;
        let root = Root::of_volume(&plan.source, data)?;
        let skipped = match self.damage.of(&plan.source) {
            Some(paths) if self.skip_damaged => paths,
            _ => Paths::new(),
        };
        let Err(error) = self.repository.read_volume(&root, &skipped, &mut upload) else {
            return Ok(upload.commit()?);
        };

        // The node discards the incomplete file when the connection ends.
        drop(client);
        if error.is::<Damaged>() {
            self.check_data(plan)?;
        }
        Err(error)
    }

    fn backed_up_volume(&self, source: &str) -> Result<&VolumeBackup> {
        let data = self.backup.manifest.volumes.get(source);
        Ok(data.ok_or(volume_file::FileRefusal::NoData)?)
    }

    /// Summarizes the files of a volume in the backup. Returns `None` if the backup lacks the
    /// volume.
    fn summarize_backup(&self, source: &str) -> Result<Option<Summary>> {
        let Some(data) = self.backup.manifest.volumes.get(source) else {
            return Ok(None);
        };
        let mut summary = Summary::default();
        // Damaged directories are left out here. They are reported if the data is needed.
        self.repository
            .walk(&Root::of_volume(source, data)?, &mut |entry, _| {
                add_entry(&mut summary, entry);
                Ok(())
            })?;
        Ok(Some(summary))
    }

    /// Estimates the disk space that a volume takes with the data of `source`, which has these
    /// `files`.
    fn needed_bytes(
        &self,
        volume: &PersistentVolume,
        source: &str,
        files: Option<Summary>,
    ) -> Result<u64> {
        let size = self
            .restored_size(volume, self.backed_up_volume(source)?)
            .bytes;
        let attributes = storage::csi_source(volume).and_then(|csi| csi.volume_attributes.as_ref());
        if storage::is_block(volume) || has_full_allocation(attributes) {
            return Ok(size);
        }
        Ok(files.map_or(size, |files| files.bytes.min(size)))
    }

    /// Returns the size of the restored file, which is large enough for both the data and the
    /// present capacity.
    fn restored_size(&self, volume: &PersistentVolume, data: &VolumeBackup) -> Size {
        Size {
            bytes: data
                .bytes
                .max(storage::capacity_bytes(volume).unsigned_abs()),
            journal_blocks: data.journal_blocks,
            blocks_per_group: data.blocks_per_group,
            inodes_per_group: data.inodes_per_group,
        }
    }

    /// Returns the reason for an upload in a report. Fails if the node would not keep a file that
    /// is replaced.
    fn describe_upload(
        &self,
        source: &str,
        volume: &PersistentVolume,
        replace: bool,
        node: &str,
    ) -> Result<String> {
        let time = self.backed_up_volume(source)?.time;
        let age = human_duration(Timestamp::now().duration_since(time));
        let mut text = format!("on node {node} with its data of {time:.0}, {age} ago");
        if self.backup.manifest.failed.contains_key(source) {
            text.push_str(", because the backup could not read it");
        }
        if replace {
            require_can_keep_file(self.cluster, node, &volume_id(volume))?;
            text.push_str(
                "; `orlop volume recover` has the replaced file for a day if space allows",
            );
        }
        Ok(text)
    }

    /// Fails if a volume has a replica that can take over.
    fn require_no_replica(&self, volume: &PersistentVolume) -> Result<()> {
        let nodes = self.cluster.list::<Node>(None)?;
        if let Some(state) = Replicated::of(volume, &nodes)
            && let Some(node) = state.usable_replica()
        {
            bail!(
                "node {node} has a replica, which is probably newer than the backup; use it with \
                 `orlop volume failover {}`, or the backup with --overwrite",
                state.record.source()
            );
        }
        Ok(())
    }

    /// Fails during a takeover, or if a move of a volume was interrupted, unless its previous node
    /// or file is gone.
    fn require_no_move(&self, name: &str) -> Result<()> {
        let Some(volume) = self.cluster.get::<PersistentVolume>(None, name)? else {
            return Ok(());
        };
        // A restore is the way out of a takeover whose node is lost.
        if let Err(error) = require_no_takeover(&volume)
            && !self.cluster.is_lost(node_of(&volume).unwrap_or_default())?
        {
            return Err(error);
        }

        let Some(from) = volume.annotation(MOVING_FROM) else {
            return Ok(());
        };
        let find_file = || -> Result<_> {
            Ok(existing_file_id(
                &mut self.cluster.connect(from)?,
                &volume_id(&volume),
            )?)
        };
        // If the node cannot be asked, assume that it still has the file.
        let is_source_gone =
            self.cluster.get::<Node>(None, from)?.is_none() || matches!(find_file(), Ok(None));
        ensure!(
            is_source_gone,
            "it is being moved, and node {from} may have its data; finish or cancel \
             `orlop volume move`, or delete that node if it is lost"
        );
        Ok(())
    }
}
