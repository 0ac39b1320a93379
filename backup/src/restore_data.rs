//! Restores the data of claims or of an App: in place, into another claim, or as a copy in another
//! namespace.

use anyhow::{Context as _, Result, ensure};
use api_typed::app::{App, ObjectId, is_worker_entry};
use api_typed::backup::is_excluded;
use api_typed::object::Object as _;
use api_typed::storage::bound_volume_name;
use backup_core::data_request::{self, DataRequest, has_claim};
use backup_core::namespace::StoredObject;
use backup_core::report::{Outcome, Report, Subject};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::namespace_lock::restore_lock;
use crate::restore_namespace::{check_backup, run};
use crate::volume_data::Restore;

/// Restores what a request names. `objects` and `is_default_backup` are as for
/// [`crate::restore_namespace()`]. It can be repeated after any failure.
///
/// # Errors
/// When the backup lacks what is requested, another restore is unfinished, or the data cannot be
/// written. Claims that fail a check are in the report.
pub fn restore_data(
    restore: &Restore,
    objects: &[StoredObject],
    request: &DataRequest,
    is_default_backup: bool,
) -> Result<Report> {
    let cluster = restore.cluster;
    let backup = restore.backup;
    let namespace = request.to_namespace.as_str();
    check_backup(restore, objects, &request.namespace, is_default_backup)?;

    let app = match &request.app {
        Some(name) => cluster.get::<App>(Some(namespace), name)?,
        None => None,
    };
    let selection = data_request::select(request, (objects, &backup.manifest), app.as_ref());
    let selection = selection.with_context(|| format!("cannot use backup {}", backup.id))?;

    let mut report = Report::default();
    if let Some(app) = &app {
        if restore_lock(cluster, namespace)?.is_none() {
            require_no_migration(app)?;
        }

        // Report the App's claims that the backup lacks: their data would stay newer than the
        // restored data.
        for claim in cluster.list::<PersistentVolumeClaim>(Some(namespace))? {
            let is_selected = selection
                .objects
                .iter()
                .any(|object| object.is_claim() && object.name() == claim.name());
            if is_selected || !has_claim(&app.spec, claim.name()) {
                continue;
            }
            let Some(volume) = bound_volume_name(&claim) else {
                continue;
            };

            let key = claim.key().to_string();
            let (outcome, reason) = if is_excluded(&claim) || restore.skips(&key) {
                (
                    Outcome::LeftOut,
                    "it is not in the backup, and keeps its present data",
                )
            } else {
                (
                    Outcome::Failed,
                    "it is not in the backup; keep its present data with --skip-data",
                )
            };
            report.set(Subject::data(volume, &key), outcome, reason);
        }
    }

    let command = restore.with_flags(request.command());
    run(restore, &selection, command, report)
}

/// Fails while an App runs a Job that is expected to end, such as a migration. The Job would do one
/// part of its work on the present data, and the rest on the restored data.
fn require_no_migration(app: &App) -> Result<()> {
    let Some(status) = &app.status else {
        return Ok(());
    };
    for run in status.jobs.iter().filter(|run| run.is_unfinished()) {
        let entry = app.spec.entry(&ObjectId::new("batch", "Job", &run.name));
        ensure!(
            entry.is_some_and(is_worker_entry),
            "the Job {} of app/{} is running; wait until it has ended, or stop it",
            run.name,
            app.name()
        );
    }
    Ok(())
}
