//! Gives the claims of a restored namespace their volumes and data, and checks the result.
//!
//! A claim whose present file is replaced needs a *switch* (see [`crate::switch`]): its data is
//! written to an *incoming* file first. All other claims receive their data directly.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use admin_types::restore::RestoreLock;
use anyhow::{Context as _, Result, ensure};
use api_typed::local_volume::{node_of, set_node};
use api_typed::object::Object as _;
use api_typed::storage;
use backup_core::claim::{self, ClaimAction, ClaimState, RESTORED_FROM};
use backup_core::data_request::Selection;
use backup_core::namespace::StoredObject;
use backup_core::report::{Outcome, Report, Subject};
use backup_core::selection::{self, is_being_deleted};
use backup_core::volume_file::FileAction;
use client::core::writes::PatchType;
use client::params::Patch;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use super::objects::ObjectCreator;
use crate::cluster::{Cluster, MOVING_FROM};
use crate::node_files::NodeFiles;
use crate::switch::Switch;
use crate::volume_data::{DataPlan, Restore, VolumeRequest};

/// Time limit for the controller to bind a claim.
const BIND_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Steps for one claim.
pub(super) struct ClaimPlan<'a> {
    pub stored: &'a StoredObject,
    /// Name of the volume that the claim must be bound to; `None` if the claim receives no data.
    volume: Option<String>,
    /// PersistentVolume of the backup, if the cluster does not have it.
    missing_volume: Option<&'a StoredObject>,
    /// Plan for the data; `None` unless the volume is local.
    pub data: Option<DataPlan>,
    /// Whether pods must not use the claim before its steps are done.
    pub needs_lock: bool,
    /// Outcome for its data.
    pub outcome: Outcome,
    pub reason: String,
}

/// Returns the data of a claim as the subject of an entry in a report.
pub(super) fn data_subject(claim: &StoredObject) -> Subject {
    let volume = match claim.text("/spec/volumeName") {
        "" => "<none>",
        name => name,
    };
    Subject::data(volume, &claim.reference().key.to_string())
}

/// Makes all checks for a claim, given the objects that are restored, the volumes of the cluster,
/// and the lock.
pub(super) fn plan<'a>(
    restore: &Restore,
    files: &mut NodeFiles,
    stored: &'a StoredObject,
    selection: &'a Selection,
    volumes: &[PersistentVolume],
    lock: &RestoreLock,
) -> Result<ClaimPlan<'a>> {
    let stored_claim = serde_json::from_value::<PersistentVolumeClaim>(stored.object.clone())?;
    let name = stored.text("/spec/volumeName");
    let source = selection.sources.get(name).map_or(name, String::as_str);
    let present = get_claim(restore.cluster, stored)?;
    let skips_data = restore.skips(&stored_claim.key().to_string());
    let choice = restore.choice;
    let action = claim::decide(&ClaimState {
        stored: &stored_claim,
        present: present.as_ref(),
        volumes,
        skips_data,
        choice,
    })?;

    let is_excluded = selection::is_excluded(&stored_claim);
    // Start from the plan for an existing volume of another driver.
    let mut plan = ClaimPlan {
        stored,
        volume: Some(name.to_owned()),
        missing_volume: None,
        data: None,
        needs_lock: true,
        outcome: Outcome::Kept,
        reason: "its PersistentVolume exists; backups do not contain the data of other drivers"
            .to_owned(),
    };

    match action {
        ClaimAction::WithoutData(reason) => {
            return Ok(ClaimPlan {
                volume: None,
                needs_lock: false,
                outcome: Outcome::LeftOut,
                reason: reason.to_owned(),
                ..plan
            });
        }
        ClaimAction::Replace(volume) | ClaimAction::Bind(Some(volume)) => {
            let is_bound = present
                .as_ref()
                .is_some_and(|claim| storage::is_bound_to(volume, claim));
            plan.needs_lock = !is_bound;
            if let Some(node) = node_of(volume) {
                let is_lost = restore.cluster.is_lost(node)?;
                if matches!(action, ClaimAction::Replace(_)) && !is_lost {
                    plan.data = restore.plan_switch(stored.name(), volume, source, lock)?;
                }
                // Without a switch, compare the files on the nodes with the backup.
                if plan.data.is_none() {
                    // `--to-node` moves only the volumes of lost nodes.
                    let target = match restore.to_node {
                        Some(to_node) if is_lost => to_node,
                        _ => node,
                    };
                    let request = VolumeRequest {
                        volume,
                        source: Some(source),
                        target,
                        is_bound,
                        is_excluded,
                    };
                    let data = restore.plan_data(files, request)?;
                    let keeps_file = data.node == node && matches!(data.action, FileAction::Use(_));
                    if !keeps_file {
                        plan.needs_lock = true;
                    }
                    plan.data = Some(data);
                }
            }
        }
        ClaimAction::Bind(None) => {
            let (stored_object, volume) = stored_volume(selection, name)?;
            let node = node_of(&volume).context(
                "its PersistentVolume is gone, and backups contain only local volumes; create it \
                 with the same name, or go on without it with --skip-data",
            )?;
            let request = VolumeRequest {
                volume: &volume,
                source: Some(source),
                target: restore.to_node.unwrap_or(node),
                is_bound: false,
                is_excluded,
            };
            plan.data = Some(restore.plan_data(files, request)?);
            plan.missing_volume = Some(stored_object);
        }
    }

    if let Some(data) = &mut plan.data {
        if let (Some(switch), Some(present)) = (&mut data.switch, &present) {
            let remark = plan_expansion(restore.cluster, switch, &stored_claim, present)?;
            data.reason.push_str(remark);
        }
        plan.volume = Some(data.volume.name().to_owned());
        plan.outcome = data.outcome;
        plan.reason = data.reason.clone();
    }
    Ok(plan)
}

/// Finds a PersistentVolume among the objects that are restored. Returns it both as stored and
/// decoded.
fn stored_volume<'a>(
    selection: &'a Selection,
    name: &str,
) -> Result<(&'a StoredObject, PersistentVolume)> {
    let stored_object = selection
        .objects
        .iter()
        .find(|object| object.is_core(PersistentVolume::KIND) && object.name() == name);
    let stored_object = stored_object
        .context("its PersistentVolume is not in the backup; go on without it with --skip-data")?;
    Ok((
        stored_object,
        serde_json::from_value(stored_object.object.clone())?,
    ))
}

/// Lets a switch expand a claim that is smaller than in the backup. Returns what that adds to the
/// reason in the report.
fn plan_expansion(
    cluster: &Cluster,
    switch: &mut Switch,
    stored: &PersistentVolumeClaim,
    present: &PersistentVolumeClaim,
) -> Result<&'static str> {
    let bytes = storage::requested_bytes(stored);
    if bytes <= storage::requested_bytes(present).max(storage::capacity_bytes(&switch.volume)) {
        return Ok("");
    }

    switch.patch = json!({"spec": {"resources": stored.spec.as_ref().map(|spec| &spec.resources)}});
    let mut patch = Patch::new(PatchType::Merge, switch.patch.clone());
    patch.params.dry_run = true;
    let request = cluster.client.patch::<PersistentVolumeClaim>(
        Some(present.namespace()),
        present.name(),
        &patch,
    );
    cluster
        .block_on(request)
        .context("the claim is smaller than in the backup, and cannot be expanded")?;
    Ok("; the claim is expanded to its size in the backup")
}

/// Fails unless each node has room for all the data that it gets, beside the files that it has.
pub(super) fn require_space(cluster: &Cluster, plans: &[ClaimPlan]) -> Result<()> {
    let mut needed: BTreeMap<&str, u64> = BTreeMap::new();
    for data in plans
        .iter()
        .filter_map(|plan| plan.data.as_ref())
        .filter(|data| data.bytes > 0)
    {
        *needed.entry(&data.node).or_default() += data.bytes;
    }

    for (node, bytes) in needed {
        cluster.connect(node)?.check_space(bytes).with_context(|| {
            format!(
                "nothing was changed, because node {node} has no room for the restored data \
                 beside the present one"
            )
        })?;
    }
    Ok(())
}

/// Reads data of the backup before anything is changed, and adds its damage to the report. The user
/// can then still choose another backup. A switch needs no such check, because it can be cancelled.
///
/// With `--skip-damaged`, all data is read, including the data that an interrupted run has
/// restored.
pub(super) fn check_data(restore: &Restore, plans: &[ClaimPlan], report: &mut Report) {
    let will_write = !restore.dry_run && report.failures().next().is_none();
    for plan in plans {
        let Some(data) = &plan.data else {
            continue;
        };
        let is_written_directly = data.outcome == Outcome::Restored && data.switch.is_none();
        if restore.skip_damaged || (will_write && is_written_directly) {
            let subject = data_subject(plan.stored);
            match restore.check_data(data) {
                Ok(reason) => report.set(subject, plan.outcome, reason),
                Err(error) => report.set(subject, Outcome::Failed, format!("{error:#}")),
            }
        }
    }
}

/// Writes the incoming files of all switches, while the pods of their claims still run.
pub(super) fn write_incoming(restore: &Restore, plans: &[ClaimPlan], number: u64) -> Result<()> {
    let mut written_volumes = Vec::new();
    let mut remaining = plans.iter().filter_map(|plan| plan.data.as_ref());
    while let Some(data) = remaining.next() {
        let Some(switch) = &data.switch else {
            continue;
        };
        if let Err(error) = restore.write_incoming(data, switch, number) {
            // The user needs to know the damage of all claims to decide how to go on.
            if restore.damage.count() > 0 {
                for other_error in remaining.filter_map(|other| restore.check_data(other).err()) {
                    (restore.cluster.report)(&format!("{other_error:#}"));
                }
            }
            return Err(error);
        }
        written_volumes.push(&data.volume);
    }

    // Another client may have changed a volume during the uploads.
    for volume in written_volumes {
        restore.require_unchanged(volume)?;
    }
    Ok(())
}

/// Checks that the claims are still bound after the switches, and records which data their volumes
/// have.
pub(super) fn finish(restore: &Restore, plans: &[ClaimPlan]) -> Result<()> {
    for plan in plans {
        verify(restore, plan).with_context(|| format!("cannot restore {}", plan.stored.name()))?;
        let source = plan.stored.text("/spec/volumeName");
        if let Some(name) = plan.volume.as_deref().filter(|name| *name != source) {
            restore.cluster.annotate::<PersistentVolume>(
                None,
                name,
                RESTORED_FROM,
                Some(json!(source)),
            )?;
        }
    }
    Ok(())
}

/// Executes the steps of all claims, except the switches. Returns whether each claim is bound to
/// its volume.
pub(super) fn execute_all<'a>(
    restore: &Restore,
    creator: &mut ObjectCreator<'a>,
    plans: &[ClaimPlan<'a>],
    report: &mut Report,
) -> bool {
    let mut done = Vec::new();
    let mut failures = Vec::new();
    for plan in plans {
        match execute(restore, creator, plan) {
            Ok(()) => done.push(plan),
            Err(error) => failures.push((plan, error)),
        }
    }
    for plan in done {
        if let Err(error) = verify(restore, plan) {
            failures.push((plan, error));
        }
    }

    for (plan, error) in &failures {
        report.set(
            plan.stored.subject(),
            Outcome::Failed,
            "it is not bound to its data",
        );
        report.set(
            data_subject(plan.stored),
            Outcome::Failed,
            format!("{error:#}"),
        );
    }
    failures.is_empty()
}

/// Writes the data of a claim unless a switch does, prepares its PersistentVolume, and creates the
/// claim.
fn execute<'a>(
    restore: &Restore,
    creator: &mut ObjectCreator<'a>,
    plan: &ClaimPlan<'a>,
) -> Result<()> {
    let cluster = restore.cluster;
    let stored = plan.stored;
    let mut object = plan.stored.for_creation();
    object["spec"]["volumeName"] = json!(plan.volume);
    let Some(name) = plan.volume.as_deref() else {
        creator.create(stored, object)?;
        return Ok(());
    };

    let present = get_claim(cluster, stored)?;
    if let Some(claim) = &present {
        require_volume(claim, name)?;
        if storage::volume_name(claim).is_none() {
            // This comes first, so that no volume is provisioned for the claim during the upload.
            let body = json!({
                "metadata": {"resourceVersion": claim.resource_version()},
                "spec": {"volumeName": name},
            });
            cluster.patch::<PersistentVolumeClaim>(Some(claim.namespace()), claim.name(), body)?;
        }
    }

    if let Some(data) = &plan.data
        && data.switch.is_none()
    {
        restore.write_data(data)?;
        if let Some(volume) = plan.missing_volume {
            let mut object = volume.for_creation();
            set_node(&mut object["spec"], &cluster.node(&data.node)?);
            if let Some(annotations) = object["metadata"]["annotations"].as_object_mut() {
                annotations.remove(MOVING_FROM);
            }
            creator.create(volume, object)?;
        } else {
            restore.assign(data)?;
        }
    }

    if plan.missing_volume.is_none() {
        reserve(cluster, name, stored, present.as_ref())?;
    }
    creator.create(stored, object)?;
    Ok(())
}

/// Lets a claim bind to a volume that has outlived an earlier claim with its name.
fn reserve(
    cluster: &Cluster,
    name: &str,
    claim: &StoredObject,
    present: Option<&PersistentVolumeClaim>,
) -> Result<()> {
    let volume = cluster
        .get::<PersistentVolume>(None, name)?
        .filter(|volume| !is_being_deleted(volume));
    let volume = volume.context("its volume was deleted meanwhile; run the command again")?;
    if present.is_some_and(|claim| storage::is_reserved_for(&volume, claim)) {
        return Ok(());
    }

    let is_free = storage::claim_key(&volume).is_none_or(|key| key == claim.reference().key);
    ensure!(is_free, "its volume {name} belongs to another claim");
    let reference = json!({
        "namespace": claim.namespace(),
        "name": claim.name(),
        "uid": null,
        "resourceVersion": null,
    });
    let body = json!({
        "metadata": {"resourceVersion": volume.resource_version()},
        "spec": {"claimRef": reference},
    });
    cluster.patch::<PersistentVolume>(None, name, body)
}

/// Waits until a claim is bound, and checks that its volume has the data.
fn verify(restore: &Restore, plan: &ClaimPlan) -> Result<()> {
    let Some(name) = plan.volume.as_deref() else {
        return Ok(());
    };
    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        let claim =
            get_claim(restore.cluster, plan.stored)?.context("the claim was deleted meanwhile")?;
        require_volume(&claim, name)?;
        let volume = restore.cluster.get::<PersistentVolume>(None, name)?;
        if storage::claim_phase(&claim) == "Bound"
            && volume.is_some_and(|volume| storage::is_bound_to(&volume, &claim))
        {
            // A switch checks its own files.
            if let Some(data) = &plan.data
                && data.switch.is_none()
            {
                restore.verify_data(data)?;
            }
            return Ok(());
        }

        ensure!(
            Instant::now() < deadline,
            "the claim was not bound within {BIND_TIMEOUT:?}; see its events"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if another client has deleted a claim, or given it another volume, since the plan was
/// made.
fn require_volume(claim: &PersistentVolumeClaim, name: &str) -> Result<()> {
    let is_unchanged = !claim.is_terminating()
        && storage::volume_name(claim).is_none_or(|volume_name| volume_name == name);
    ensure!(
        is_unchanged,
        "the claim was deleted or has got another volume meanwhile; run the command again"
    );
    Ok(())
}

fn get_claim(cluster: &Cluster, stored: &StoredObject) -> Result<Option<PersistentVolumeClaim>> {
    cluster.get(Some(stored.namespace()), stored.name())
}

// === impl ClaimPlan ===

impl ClaimPlan<'_> {
    pub fn switch(&self) -> Option<&Switch> {
        self.data.as_ref()?.switch.as_ref()
    }

    /// Returns whether the claim has a file that a repeated command must not mistake for the
    /// restored file. That is a file that is set aside, or a file on a lost node, which may return.
    pub fn has_previous_file(&self) -> bool {
        if self.missing_volume.is_some() {
            return false;
        }
        let Some(data) = &self.data else {
            return false;
        };

        let is_set_aside =
            data.switch.is_some() && data.action == FileAction::Upload { replace: true };
        is_set_aside || node_of(&data.volume) != Some(data.node.as_str())
    }
}
