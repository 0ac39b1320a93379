//! Restores one namespace into a running cluster: `docs/adr/037-restores.md`.
//!
//! 1. All checks are made. If a claim cannot get its data, nothing is changed.
//! 2. The namespace is locked, so that no other client creates the missing claims, or pods that use
//!    them.
//! 3. Data that replaces a file is written beside it. The missing claims get their data.
//! 4. The pods of the replaced files stop, all their claims are switched, and the claims are
//!    unlocked.
//! 5. The images are pushed, and the other objects are created.
//! 6. The lock is removed. A command that replaces data first runs the tasks of the Apps, and waits
//!    for the pods.

mod claims;
mod objects;
mod tasks;

use admin_types::restore::RestoreLock;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use backup_core::data_request::Selection;
use backup_core::image;
use backup_core::namespace::{StoredObject, app, creation_order};
use backup_core::report::{Outcome, Report, Subject};
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use oci::ImageName;
use tracing::{debug, error_span};

use self::claims::ClaimPlan;
use self::objects::ObjectCreator;
use crate::image_data::restore_image;
use crate::namespace_lock;
use crate::node_files::NodeFiles;
use crate::switch::{self, Switch};
use crate::volume_data::Restore;

/// Restore that has passed its checks, and has locked its namespace.
struct LockedRestore<'a> {
    restore: &'a Restore<'a>,
    selection: &'a Selection,
    creator: ObjectCreator<'a>,
    plans: Vec<ClaimPlan<'a>>,
    lock: RestoreLock,
    report: Report,
}

/// Restores a namespace, its images and the data of its local volumes. The call can be repeated
/// after any failure.
///
/// `objects` come from the backup, and include at least the objects of the namespace, the Namespace
/// and the PersistentVolumes. `is_default_backup` is true if the user did not choose the backup.
///
/// # Errors
/// When the backup does not have the namespace, another restore of it is unfinished, or it cannot
/// be locked. Objects and volumes that fail are in the report.
pub fn restore_namespace(
    restore: &Restore,
    mut objects: Vec<StoredObject>,
    name: &str,
    is_default_backup: bool,
) -> Result<Report> {
    check_backup(restore, &objects, name, is_default_backup)?;
    let replaced = outdated_app_objects(&objects, &ObjectCreator::new(restore.cluster))?;
    objects.retain(|object| {
        object.namespace() != name
            || !replaced
                .iter()
                .any(|(subject, ..)| *subject == object.subject())
    });

    let namespace = name.to_owned();
    let selection = Selection {
        source_namespace: namespace.clone(),
        namespace,
        is_whole: true,
        objects,
        ..Selection::default()
    };

    // The lock records a command only if the restore replaces data.
    let mut command = Vec::new();
    if restore.choice.overwrite {
        command = restore.with_flags(
            ["backup", "restore-namespace", name, "--overwrite"]
                .map(str::to_owned)
                .into(),
        );
        if restore.choice.adopt {
            command.push("--adopt".to_owned());
        }
    }

    let mut report = run(restore, &selection, command, Report::default())?;
    report_missing_data(restore, &selection, &mut report)?;
    for (subject, outcome, reason) in replaced {
        report.set(subject, outcome, reason);
    }
    Ok(report)
}

/// Fails if a backup lacks a namespace, or caught it in the middle of a deletion or a restore.
pub(crate) fn check_backup(
    restore: &Restore,
    objects: &[StoredObject],
    name: &str,
    is_default_backup: bool,
) -> Result<()> {
    const ADVICE: &str = "choose an earlier one with --backup; see `orlop backup list`";
    let id = &restore.backup.id;
    let stored = find_namespace(objects, name)
        .with_context(|| format!("backup {id} has no namespace {name}; {ADVICE}"))?;
    ensure!(
        !(is_default_backup && stored.is_terminating()),
        "backup {id} was made while namespace {name} was being deleted, and may lack objects and \
         data; {ADVICE}"
    );

    // A backup from the middle of a restore is consistent if that restore only replaced data, and
    // had locked nothing at the time. But it may hold the very data that the user was replacing, so
    // it is never the default.
    let Some(lock) = RestoreLock::of(&stored.object) else {
        return Ok(());
    };
    let is_consistent = replaces_data(&lock) && !lock.all_objects && lock.claims.is_empty();
    if is_default_backup || !is_consistent {
        let advice = if lock.backup.is_empty() {
            ADVICE.to_owned()
        } else {
            format!("use --backup {}", lock.backup)
        };
        bail!("backup {id} was made while namespace {name} was being restored; {advice}");
    }
    Ok(())
}

/// Returns whether the restore with this lock replaces the data of existing claims. Only such a
/// restore records its command.
fn replaces_data(lock: &RestoreLock) -> bool {
    !lock.command.is_empty()
}

fn find_namespace<'a>(objects: &'a [StoredObject], name: &str) -> Option<&'a StoredObject> {
    objects
        .iter()
        .find(|object| object.is_core(Namespace::KIND) && object.name() == name)
}

/// Restores a selection, and records `command` in the [`RestoreLock`]. Changes nothing if `report`
/// already contains a failure.
pub(crate) fn run(
    restore: &Restore,
    selection: &Selection,
    command: Vec<String>,
    mut report: Report,
) -> Result<Report> {
    let cluster = restore.cluster;
    let name = selection.namespace.as_str();
    let _span = error_span!("restore", namespace = name).entered();

    let stored =
        find_namespace(&selection.objects, name).context("the backup lacks the Namespace")?;
    let mut creator = ObjectCreator::new(cluster);
    let present = creator.get(stored)?;
    let is_terminating = present
        .as_ref()
        .is_some_and(|namespace| !namespace["metadata"]["deletionTimestamp"].is_null());
    ensure!(
        !is_terminating,
        "namespace {name} is being deleted; wait until it is gone"
    );
    let mut lock = namespace_lock::for_command(cluster, name, &restore.backup.id, command)?;

    let plans = plan(restore, selection, stored, &lock, &creator, &mut report)?;
    let order = creation_order(&selection.objects, name);
    for warning in &selection.warnings {
        (cluster.report)(&format!("warning: {warning}"));
        report.warnings.push(warning.clone());
    }

    if restore.dry_run {
        restore_images(restore, selection, &mut creator, order, &mut report);
        return Ok(report);
    }
    if report.failures().next().is_some() {
        report.cancel("nothing was changed, because a claim cannot get its data");
        return Ok(report);
    }

    (cluster.report)(&format!("plan: {}", report.totals(true)));
    for plan in plans.iter().filter(|plan| plan.data.is_some()) {
        (cluster.report)(&format!(
            "plan for {name}/{}: {}",
            plan.stored.name(),
            plan.reason
        ));
    }

    // Add to what an interrupted run has recorded in the lock.
    lock.all_objects |= present.is_none() && selection.is_whole;
    for plan in &plans {
        let claim = plan.stored.name();
        if plan.needs_lock {
            lock.claims.insert(claim.to_owned());
        }
        if !plan.has_previous_file() {
            lock.without_file.insert(claim.to_owned());
        }
    }

    // While a node has a connection, `orlop status` knows that the command still runs.
    let node = plans
        .iter()
        .find_map(|plan| plan.data.as_ref())
        .map(|data| data.node.as_str());
    let _connection = node.map(|node| cluster.connect(node)).transpose()?;
    creator.lock_namespace(stored, present.is_some(), &lock)?;

    let mut locked = LockedRestore {
        restore,
        selection,
        creator,
        plans,
        lock,
        report,
    };
    if let Err(error) = claims::write_incoming(restore, &locked.plans, locked.lock.number) {
        // Cancel only if the namespace existed without a lock. Otherwise this run has created it,
        // or an interrupted run may have changed something.
        let is_unchanged = present.is_some_and(|namespace| RestoreLock::of(&namespace).is_none());
        if is_unchanged {
            match locked.cancel() {
                Ok(()) => bail!("{error:#}; nothing was changed"),
                Err(error) => debug!(?error, "cannot cancel the restore; the lock stays"),
            }
        }
        bail!("{error:#}; {}", locked.advice());
    }
    locked
        .execute(order)
        .map_err(|error| anyhow!("{error:#}; {}", locked.advice()))?;
    Ok(locked.report)
}

/// Returns report entries for the missing objects of Apps that changed since the backup. These
/// objects are not restored.
fn outdated_app_objects(
    objects: &[StoredObject],
    creator: &ObjectCreator,
) -> Result<Vec<(Subject, Outcome, String)>> {
    let mut entries = Vec::new();
    for stored in objects {
        if !stored.is_app() || stored.why_left_out().is_some() {
            continue;
        }
        if !creator
            .get(stored)?
            .is_some_and(|present| app::has_changed_since_backup(stored, &present))
        {
            continue;
        }

        for owned in app::owned_by(stored, objects)
            .into_iter()
            .filter(|object| object.why_left_out().is_none())
        {
            if !owned.is_claim() && creator.get(owned)?.is_none() {
                let reason = format!(
                    "{} has changed since the backup; delete it to restore both",
                    stored.display_name()
                );
                // Controllers routinely delete such objects, so their absence is not a failure.
                let history = [
                    ControllerRevision::URL_PATH_SEGMENT,
                    Job::URL_PATH_SEGMENT,
                    ReplicaSet::URL_PATH_SEGMENT,
                ];
                let is_history = history.contains(&owned.resource.as_str());
                let outcome = if is_history {
                    Outcome::LeftOut
                } else {
                    Outcome::Failed
                };
                entries.push((owned.subject(), outcome, reason));
            }
        }
    }
    Ok(entries)
}

/// Restores the Images that have content, and returns the other objects. A failed image does not
/// hold back the other objects, because a pod waits for its image.
fn restore_images<'a>(
    restore: &Restore,
    selection: &Selection,
    creator: &mut ObjectCreator<'a>,
    objects: Vec<&'a StoredObject>,
    report: &mut Report,
) -> Vec<&'a StoredObject> {
    let mut other_objects = Vec::new();
    for object in objects {
        match restore_if_image(restore, selection, creator, object) {
            Ok(None) => other_objects.push(object),
            Ok(Some((outcome, reason))) => report.set(object.subject(), outcome, reason),
            Err(error) => report.set(object.subject(), Outcome::Failed, format!("{error:#}")),
        }
    }
    other_objects
}

/// Restores an Image and returns its report entry. Returns `None` unless `object` is an Image with
/// content.
fn restore_if_image<'a>(
    restore: &Restore,
    selection: &Selection,
    creator: &mut ObjectCreator<'a>,
    object: &'a StoredObject,
) -> Result<Option<(Outcome, String)>> {
    let Some(image) = image::select(object)? else {
        return Ok(None);
    };
    let source = ImageName {
        namespace: selection.source_namespace.clone(),
        ..image.name.clone()
    };
    if !restore.dry_run && restore.backup.manifest.images.contains_key(&source.path()) {
        // A push would create the object without its labels, annotations and owners.
        creator.create(object, object.for_creation())?;
    }
    let entry = restore_image(restore, &source, &image.name, Some(&image.content));
    Ok(Some(entry))
}

/// Adds the plan for all objects and volumes to the report, and returns the steps for the claims.
fn plan<'a>(
    restore: &Restore,
    selection: &'a Selection,
    namespace: &'a StoredObject,
    lock: &RestoreLock,
    creator: &ObjectCreator,
    report: &mut Report,
) -> Result<Vec<ClaimPlan<'a>>> {
    let cluster = restore.cluster;
    let name = namespace.name();
    for skipped in restore.skip_data {
        let claim = skipped.strip_prefix(&format!("{name}/")).unwrap_or(skipped);
        let is_known = selection
            .objects
            .iter()
            .any(|object| object.name() == claim)
            || cluster
                .get::<PersistentVolumeClaim>(Some(name), claim)?
                .is_some();
        ensure!(
            is_known,
            "--skip-data: the backup has no claim {claim} in namespace {name}"
        );
    }

    let volumes = cluster.list::<PersistentVolume>(None)?;
    let mut plans = Vec::new();
    let mut files = NodeFiles::new(cluster);
    let contents = selection
        .objects
        .iter()
        .filter(|object| object.namespace() == name);
    for object in contents.chain([namespace]) {
        if let Some(reason) = object.why_left_out() {
            report.set(object.subject(), Outcome::LeftOut, reason);
            continue;
        }

        let (outcome, reason) = object.compare(creator.get(object)?.as_ref());
        // The usual reason advises deleting the object to restore it. That advice is wrong for a
        // restore of only data, which writes into the existing claims.
        let reason = if outcome == Outcome::Kept && !selection.is_whole {
            "it exists"
        } else {
            reason
        };
        report.set(object.subject(), outcome, reason);
        if !object.is_claim() {
            continue;
        }

        match claims::plan(restore, &mut files, object, selection, &volumes, lock) {
            Ok(plan) => {
                let has_data = restore
                    .backup
                    .manifest
                    .volumes
                    .contains_key(object.text("/spec/volumeName"));
                let is_unused =
                    has_data && plan.outcome == Outcome::Kept && !restore.choice.overwrite;
                let advice = if is_unused {
                    "; --overwrite gives it the data of the backup"
                } else {
                    ""
                };
                let reason = format!("{}{advice}", plan.reason);
                report.set(claims::data_subject(object), plan.outcome, reason);
                plans.push(plan);
            }
            Err(error) => report.set(
                claims::data_subject(object),
                Outcome::Failed,
                format!("{error:#}"),
            ),
        }
    }

    if replaces_data(lock) {
        switch::require_permissions(cluster, name)?;
        claims::require_space(cluster, &plans)?;
    }
    claims::check_data(restore, &plans, report);
    Ok(plans)
}

/// Reports the data that the namespace had at the time of the backup, and that no restore can bring
/// back.
fn report_missing_data(
    restore: &Restore,
    selection: &Selection,
    report: &mut Report,
) -> Result<()> {
    let name = selection.namespace.as_str();
    let manifest = &restore.backup.manifest;
    let prefix = format!("{name}/");
    for (volume, data) in &manifest.volumes {
        if !data.claim.starts_with(&prefix) {
            continue;
        }
        let entry = Subject::data(volume, &data.claim);
        let reason = "no restored claim was bound to it; restic can restore its files";
        if report.contains(&entry) {
            continue;
        }

        let is_needless = manifest.ephemeral.contains(volume) || restore.skips(volume);
        if is_needless
            || restore
                .cluster
                .get::<PersistentVolume>(None, volume)?
                .is_some()
        {
            report.set(entry, Outcome::LeftOut, reason);
        } else {
            report.set(
                entry,
                Outcome::Failed,
                format!("{reason}. Go without it with --skip-data {volume}"),
            );
        }
    }

    for object in &selection.objects {
        let is_snapshot = object.resource == "volumesnapshots"
            && object.namespace() == name
            && !object.is_terminating();
        let is_wanted = is_snapshot && !restore.skips(&format!("{prefix}{}", object.name()));
        if is_wanted && ObjectCreator::new(restore.cluster).get(object)?.is_none() {
            let reason = format!(
                "backups do not contain snapshots; go without it with --skip-data {}",
                object.name()
            );
            report.set(object.subject(), Outcome::Failed, reason);
        }
    }

    if let Some(stored) =
        find_namespace(&selection.objects, name).filter(|namespace| namespace.is_terminating())
    {
        let reason = "it was being deleted, so the backup may lack objects and data; an earlier \
             one has them";
        report.set(stored.subject(), Outcome::Failed, reason);
    }
    Ok(())
}

// === impl Locked ===

impl<'a> LockedRestore<'a> {
    /// Executes the steps after the incoming files were written. `order` lists the objects other
    /// than claims, in the order of their creation.
    fn execute(&mut self, order: Vec<&'a StoredObject>) -> Result<()> {
        let restore = self.restore;
        let selection = self.selection;
        let cluster = restore.cluster;
        let name = selection.namespace.as_str();
        let switches: Vec<&Switch> = self.plans.iter().filter_map(ClaimPlan::switch).collect();
        if !switches.is_empty() {
            // A pod that waits for a missing claim would start before the other claims have their
            // data.
            switch::delete_pods(cluster, name, &self.lock.claims)?;
        }

        if !claims::execute_all(restore, &mut self.creator, &self.plans, &mut self.report) {
            let unswitched = self.plans.iter().filter(|plan| plan.switch().is_some());
            let data = unswitched.map(|plan| claims::data_subject(plan.stored));
            for subject in data.chain(order.iter().map(|object| object.subject())) {
                self.report
                    .set(subject, Outcome::LeftOut, "a claim does not have its data");
            }
            (cluster.report)(&self.advice());
            return Ok(());
        }

        switch::execute(cluster, name, &mut self.lock, &switches)?;
        claims::finish(restore, &self.plans)?;
        namespace_lock::release_claims(cluster, name, &mut self.lock)?;

        let others = restore_images(
            restore,
            selection,
            &mut self.creator,
            order,
            &mut self.report,
        );
        self.creator.create_all(&others, &mut self.report);

        // The lock stays until the end, so that a repeated command does not replace the data once
        // more.
        if replaces_data(&self.lock) && self.report.failures().next().is_none() {
            // All objects are restored, so other clients may create objects during the wait.
            self.lock.all_objects = false;
            namespace_lock::set(cluster, name, Some(&self.lock))?;
            let claims: Vec<&str> = self.plans.iter().map(|plan| plan.stored.name()).collect();

            // A service may become ready only after a migration. A copy runs its tasks anyway.
            let copied_app = selection.copied_app.as_deref();
            let migrated = match copied_app {
                Some(_) => Ok(()),
                None => tasks::run_tasks(cluster, name, &claims),
            };
            let ready = migrated
                .and_then(|()| switch::wait_until_ready(cluster, name, &claims, copied_app));
            if let Err(error) = ready {
                self.report
                    .set(Subject::pods(name), Outcome::Failed, format!("{error:#}"));
            }
        }
        namespace_lock::set(cluster, name, None)
    }

    /// Deletes the incoming files, and removes the lock. Nothing else must have been changed.
    fn cancel(&self) -> Result<()> {
        let cluster = self.restore.cluster;
        // If the node cannot be reached, `orlop status` reports its file later.
        for switch in self.plans.iter().filter_map(ClaimPlan::switch) {
            let deleted = cluster
                .connect(switch.node())
                .and_then(|mut client| Ok(client.delete(&switch.incoming)?));
            if let Err(error) = deleted {
                debug!(?error, claim = %switch.claim, "cannot delete the incoming file; it stays");
            }
        }
        namespace_lock::set(cluster, &self.selection.namespace, None)
    }

    fn advice(&self) -> String {
        let name = &self.selection.namespace;
        format!("namespace {name} stays locked; {}", self.lock.advice(name))
    }
}
