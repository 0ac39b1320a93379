//! Restores one namespace into a running cluster: `docs/adr/037-restores.md`.
//!
//! 1. All checks are made. If a claim cannot get its data, nothing is changed.
//! 2. The namespace is locked, so that no other client creates these claims, or pods that use them.
//! 3. The claims get their data, and are unlocked when they are bound to it.
//! 4. The images are pushed.
//! 5. The other objects are created, and the lock is removed.

mod claims;
mod lock;
mod objects;

use anyhow::{Context as _, Result, bail, ensure};
use api_admin::restore::RestoreLock;
use backup_core::image;
use backup_core::namespace::{StoredObject, app, creation_order};
use backup_core::report::{Outcome, Report, Subject};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Namespace;

use self::claims::ClaimPlan;
use self::objects::Objects;
use crate::image_data::restore_image;
use crate::node_files::NodeFiles;
use crate::volume_data::Restore;

/// Restores a namespace, its images and the data of its local volumes. `objects` are those of the backup: at least the
/// objects of the namespace, the Namespace and the PersistentVolumes. It can be repeated after any failure.
///
/// # Errors
/// When the backup does not have the namespace, another restore of it is unfinished, or it cannot be locked. Objects and
/// volumes that fail are in the report.
pub fn restore_namespace(restore: &Restore, objects: &[StoredObject], name: &str) -> Result<Report> {
    let cluster = restore.cluster;
    let id = &restore.backup.id;
    let stored = objects.iter().find(|it| it.is_core(Namespace::KIND) && it.name() == name);
    let stored = stored.with_context(|| {
        format!("backup {id} has no namespace {name}; choose an earlier one with --backup")
    })?;
    if let Some(lock) = RestoreLock::of(&stored.object) {
        bail!("backup {id} was made while namespace {name} was being restored; use --backup {}", lock.backup);
    }
    let mut created = Objects::new(cluster);
    let present = created.get(stored)?;
    let earlier = present.as_ref().and_then(RestoreLock::of);
    if let Some(lock) = earlier.as_ref().filter(|lock| lock.backup != *id) {
        bail!("namespace {name} is being restored from another backup; {}", lock.advice(name));
    }
    let is_terminating = present.as_ref().is_some_and(|it| !it["metadata"]["deletionTimestamp"].is_null());
    ensure!(!is_terminating, "namespace {name} is being deleted; wait until it is gone");
    if stored.is_terminating() {
        (cluster.report)(&format!(
            "warning: backup {id} was made while namespace {name} was being deleted, and may lack objects"
        ));
    }
    let (mut report, plans) = plan(restore, objects, stored, &created)?;
    let order = without_replaced_revisions(objects, name, &created, &mut report)?;
    if restore.dry_run {
        restore_images(restore, &mut created, order, &mut report);
        return Ok(report);
    }
    if report.failures().next().is_some() {
        report.cancel("nothing was changed, because a claim cannot get its data");
        return Ok(report);
    }
    (cluster.report)(&format!("plan: {}", report.totals(true)));
    for data in plans.iter().filter_map(|plan| plan.data.as_ref()) {
        (cluster.report)(&format!("plan for {}: {}", crate::cluster::claim_of(&data.volume), data.reason));
    }

    let all_objects = present.is_none() || earlier.as_ref().is_some_and(|lock| lock.all_objects);
    let claims = plans.iter().filter(|plan| plan.needs_lock).map(|plan| plan.stored.name().to_owned());
    let mut lock = RestoreLock { backup: id.clone(), claims: claims.collect(), all_objects };
    lock::acquire(&mut created, stored, present.as_ref(), &lock)?;
    if !claims::execute_all(restore, &mut created, &plans, &mut report) {
        for object in order {
            report.set(object.subject(), Outcome::LeftOut, "a claim does not have its data");
        }
        (cluster.report)(&format!("namespace {name} stays locked; {}", lock.advice(name)));
        return Ok(report);
    }
    let had_claims = !std::mem::take(&mut lock.claims).is_empty();
    lock::set(cluster, name, Some(&lock))?;
    if present.is_some() && (had_claims || earlier.is_some()) {
        lock::wake_controllers(cluster, name)?;
    }
    let others = restore_images(restore, &mut created, order, &mut report);
    created.create_all(&others, &mut report);
    lock::set(cluster, name, None)?;
    Ok(report)
}

/// Returns the objects to create, in that order. Leaves out the missing objects of Apps that have changed since.
fn without_replaced_revisions<'a>(
    objects: &'a [StoredObject],
    namespace: &str,
    created: &Objects,
    report: &mut Report,
) -> Result<Vec<&'a StoredObject>> {
    let mut order = creation_order(objects, namespace);
    for stored in order.clone().into_iter().filter(|it| it.is_app()) {
        if !created.get(stored)?.is_some_and(|present| app::has_moved_on(stored, &present)) {
            continue;
        }
        for owned in app::owned_by(stored, objects).into_iter().filter(|it| it.why_left_out().is_none()) {
            if !owned.is_claim() && created.get(owned)?.is_none() {
                let reason = format!(
                    "{} has changed since the backup; delete it to restore both",
                    stored.display_name()
                );
                report.set(owned.subject(), Outcome::LeftOut, reason);
                order.retain(|it| it.uid() != owned.uid());
            }
        }
    }
    Ok(order)
}

/// Restores the Images that have content, and returns the other objects. A failure does not stop those: a pod waits for
/// its image.
fn restore_images<'a>(
    restore: &Restore,
    created: &mut Objects<'a>,
    mut objects: Vec<&'a StoredObject>,
    report: &mut Report,
) -> Vec<&'a StoredObject> {
    let mut restore_one = |object: &'a StoredObject| -> Result<Option<(Outcome, String)>> {
        let Some(image) = image::select(object)? else { return Ok(None) };
        if !restore.dry_run && restore.backup.manifest.images.contains_key(&image.name.path()) {
            // A push would create the object without its labels, annotations and owners.
            created.create(object, object.for_creation())?;
        }
        Ok(Some(restore_image(restore, &image.name, Some(&image.content))))
    };
    objects.retain(|object| {
        let result =
            restore_one(object).unwrap_or_else(|error| Some((Outcome::Failed, format!("{error:#}"))));
        let Some((outcome, reason)) = result else { return true };
        report.set(object.subject(), outcome, reason);
        false
    });
    objects
}

/// Returns the plan for all objects and volumes, and the steps for the claims.
fn plan<'a>(
    restore: &Restore,
    objects: &'a [StoredObject],
    namespace: &'a StoredObject,
    created: &Objects,
) -> Result<(Report, Vec<ClaimPlan<'a>>)> {
    let name = namespace.name();
    let volumes = restore.cluster.list(None)?;
    let mut report = Report::default();
    let mut plans = Vec::new();
    let mut files = NodeFiles::new(restore.cluster);
    let own: Vec<_> = objects.iter().filter(|it| it.namespace() == name).collect();
    for skipped in restore.skip_data {
        let claim = skipped.strip_prefix(&format!("{name}/")).unwrap_or(skipped);
        let is_known = own.iter().any(|it| it.is_claim() && it.name() == claim);
        ensure!(is_known, "--skip-data: the backup has no claim {claim} in namespace {name}");
    }
    for object in own.into_iter().chain([namespace]) {
        if let Some(reason) = object.why_left_out() {
            report.set(object.subject(), Outcome::LeftOut, reason);
            continue;
        }
        let (outcome, reason) = object.compare(created.get(object)?.as_ref());
        report.set(object.subject(), outcome, reason);
        if object.is_claim() {
            match claims::plan(restore, &mut files, object, (objects, &volumes)) {
                Ok(plan) => {
                    report.set(claims::data_subject(object), plan.outcome, &plan.reason);
                    plans.push(plan);
                }
                Err(error) => report.set(claims::data_subject(object), Outcome::Failed, format!("{error:#}")),
            }
        }
    }
    let prefix = format!("{name}/");
    for (volume, data) in
        restore.backup.manifest.volumes.iter().filter(|(_, it)| it.claim.starts_with(&prefix))
    {
        let entry = Subject::data(volume, &data.claim);
        if !report.contains(&entry) {
            report.set(
                entry,
                Outcome::LeftOut,
                "no restored claim was bound to it; restic can restore its files",
            );
        }
    }
    Ok((report, plans))
}
