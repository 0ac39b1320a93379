//! Gives the claims of a restored namespace their volumes and data, and checks the result.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api_typed::local_volume::{node_of, set_node};
use api_typed::object::Object as _;
use api_typed::storage;
use backup_core::claim::{self, ClaimAction, ClaimState, RESTORED_FROM};
use backup_core::namespace::StoredObject;
use backup_core::report::{Outcome, Report, Subject};
use backup_core::selection::{self, is_being_deleted};
use backup_core::volume_file::FileAction;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use super::objects::Objects;
use crate::cluster::{Cluster, MOVING_FROM};
use crate::node_files::NodeFiles;
use crate::volume_data::{DataPlan, Restore};

/// Time limit for the controller to bind a claim.
const BIND_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Steps for one claim.
pub(super) struct ClaimPlan<'a> {
    pub stored: &'a StoredObject,
    /// Name of the volume that it must be bound to; `None` if it gets no data.
    volume: Option<String>,
    /// PersistentVolume of the backup, if the cluster does not have it.
    missing_volume: Option<&'a StoredObject>,
    /// `None` unless the volume is a local one.
    pub data: Option<DataPlan>,
    /// Whether pods must not use the claim before its steps are done.
    pub needs_lock: bool,
    /// Outcome for its data.
    pub outcome: Outcome,
    pub reason: String,
}

/// Returns the data of a claim as the subject of an entry in a report.
pub(super) fn data_subject(claim: &StoredObject) -> Subject {
    let volume = Some(claim.text("/spec/volumeName")).filter(|name| !name.is_empty());
    Subject::data(volume.unwrap_or("<none>"), &claim.reference().key.to_string())
}

/// Makes all checks for a claim, given the objects of the backup and the volumes of the cluster.
pub(super) fn plan<'a>(
    restore: &Restore,
    files: &mut NodeFiles,
    stored: &'a StoredObject,
    (objects, volumes): (&'a [StoredObject], &[PersistentVolume]),
) -> Result<ClaimPlan<'a>> {
    let typed = serde_json::from_value::<PersistentVolumeClaim>(stored.object.clone())?;
    let source = stored.text("/spec/volumeName");
    let present = get_claim(restore.cluster, stored)?;
    let skips_data = restore.skips(&typed.key().to_string());
    let overwrite = restore.choice.overwrite;
    let action = claim::decide(&ClaimState {
        stored: &typed,
        present: present.as_ref(),
        volumes,
        skips_data,
        overwrite,
    })?;
    let is_excluded = selection::is_excluded(&typed);
    let mut plan = ClaimPlan {
        stored,
        volume: Some(source.to_owned()),
        missing_volume: None,
        data: None,
        needs_lock: true,
        outcome: Outcome::Kept,
        reason: "its PersistentVolume exists; backups do not contain the data of other drivers".to_owned(),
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
        ClaimAction::Replace(volume) => plan.data = Some(restore.plan_replacement(volume, source)?),
        ClaimAction::Bind(Some(volume)) => {
            let is_bound = present.as_ref().is_some_and(|claim| storage::is_bound_to(volume, claim));
            plan.needs_lock = !is_bound;
            if let Some(node) = node_of(volume) {
                let is_lost = restore.cluster.is_lost(node)?;
                let target = restore.to_node.filter(|_| is_lost).unwrap_or(node);
                let data = restore.plan_data(files, volume, target, (is_bound, is_excluded))?;
                plan.needs_lock |= data.node != node || !matches!(data.action, FileAction::Use(_));
                plan.data = Some(data);
            }
        }
        ClaimAction::Bind(None) => {
            let found = objects.iter().find(|it| it.is_core(PersistentVolume::KIND) && it.name() == source);
            let found = found
                .context("its PersistentVolume is not in the backup; go on without it with --skip-data")?;
            let volume: PersistentVolume = serde_json::from_value(found.object.clone())?;
            let node = node_of(&volume).context(
                "its PersistentVolume is gone, and backups contain only local volumes; create it with the same name, or go on without it with --skip-data",
            )?;
            plan.data = Some(restore.plan_data(
                files,
                &volume,
                restore.to_node.unwrap_or(node),
                (false, is_excluded),
            )?);
            plan.missing_volume = Some(found);
        }
    }
    if let Some(data) = &plan.data {
        (plan.volume, plan.outcome, plan.reason) =
            (Some(data.volume.name().to_owned()), data.outcome, data.reason.clone());
    }
    Ok(plan)
}

/// Executes the steps of all claims. Returns whether each of them is bound to its data.
pub(super) fn execute_all<'a>(
    restore: &Restore,
    created: &mut Objects<'a>,
    plans: &[ClaimPlan<'a>],
    report: &mut Report,
) -> bool {
    let mut done = Vec::new();
    let mut failures = Vec::new();
    for plan in plans {
        match execute(restore, created, plan) {
            Ok(()) => done.push(plan),
            Err(error) => failures.push((plan, error)),
        }
    }
    failures.extend(done.into_iter().filter_map(|plan| Some((plan, verify(restore, plan).err()?))));
    for (plan, error) in &failures {
        report.set(plan.stored.subject(), Outcome::Failed, "it is not bound to its data");
        report.set(data_subject(plan.stored), Outcome::Failed, format!("{error:#}"));
    }
    failures.is_empty()
}

fn execute<'a>(restore: &Restore, created: &mut Objects<'a>, plan: &ClaimPlan<'a>) -> Result<()> {
    let cluster = restore.cluster;
    let stored = plan.stored;
    let mut object = plan.stored.for_creation();
    object["spec"]["volumeName"] = json!(plan.volume);
    let Some(name) = plan.volume.as_deref() else { return created.create(stored, object).map(drop) };
    let present = get_claim(cluster, stored)?;
    if let Some(claim) = &present {
        require_volume(claim, name)?;
        if storage::volume_name(claim).is_none() {
            // This comes first, so that no volume is provisioned for the claim during the upload.
            let body = json!({"metadata": {"resourceVersion": claim.resource_version()}, "spec": {"volumeName": name}});
            cluster.patch::<PersistentVolumeClaim>(Some(claim.namespace()), claim.name(), body)?;
        }
    }
    if let Some(data) = &plan.data {
        restore.write_data(data)?;
        if let Some(volume) = plan.missing_volume {
            let mut object = volume.for_creation();
            set_node(&mut object["spec"], &cluster.node(&data.node)?);
            if let Some(annotations) = object["metadata"]["annotations"].as_object_mut() {
                annotations.remove(MOVING_FROM);
            }
            created.create(volume, object)?;
        } else {
            restore.assign(data)?;
        }
    }
    let source = stored.text("/spec/volumeName");
    if name != source {
        cluster.annotate::<PersistentVolume>(None, name, RESTORED_FROM, Some(json!(source)))?;
    }
    if plan.missing_volume.is_none() {
        reserve(cluster, name, stored, present.as_ref())?;
    }
    created.create(stored, object).map(drop)
}

/// Lets a claim bind to a volume that has outlived an earlier claim with its name.
fn reserve(
    cluster: &Cluster,
    name: &str,
    claim: &StoredObject,
    present: Option<&PersistentVolumeClaim>,
) -> Result<()> {
    let volume = cluster.get::<PersistentVolume>(None, name)?.filter(|it| !is_being_deleted(it));
    let volume = volume.context("its volume was deleted meanwhile; run the command again")?;
    if present.is_some_and(|claim| storage::is_reserved_for(&volume, claim)) {
        return Ok(());
    }
    let is_free = storage::claim_key(&volume).is_none_or(|key| key == claim.reference().key);
    ensure!(is_free, "its volume {name} belongs to another claim");
    let reference = json!({"namespace": claim.namespace(), "name": claim.name(), "uid": Value::Null, "resourceVersion": Value::Null});
    let body =
        json!({"metadata": {"resourceVersion": volume.resource_version()}, "spec": {"claimRef": reference}});
    cluster.patch::<PersistentVolume>(None, name, body)
}

/// Waits until a claim is bound, and checks that its volume has the data.
fn verify(restore: &Restore, plan: &ClaimPlan) -> Result<()> {
    let Some(name) = plan.volume.as_deref() else { return Ok(()) };
    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        let claim = get_claim(restore.cluster, plan.stored)?.context("the claim was deleted meanwhile")?;
        require_volume(&claim, name)?;
        let volume = restore.cluster.get::<PersistentVolume>(None, name)?;
        if storage::claim_phase(&claim) == "Bound"
            && volume.is_some_and(|it| storage::is_bound_to(&it, &claim))
        {
            return plan.data.as_ref().map_or(Ok(()), |data| restore.verify_data(data));
        }
        ensure!(Instant::now() < deadline, "the claim was not bound within {BIND_TIMEOUT:?}; see its events");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if another client has deleted a claim, or given it another volume, since the plan was made.
fn require_volume(claim: &PersistentVolumeClaim, name: &str) -> Result<()> {
    let is_unchanged = !claim.is_terminating() && storage::volume_name(claim).is_none_or(|it| it == name);
    ensure!(is_unchanged, "the claim was deleted or has got another volume meanwhile; run the command again");
    Ok(())
}

fn get_claim(cluster: &Cluster, stored: &StoredObject) -> Result<Option<PersistentVolumeClaim>> {
    cluster.get(Some(stored.namespace()), stored.name())
}
