//! Sets and removes the annotation by which the API server locks a namespace that is being
//! restored.
//!
//! The annotation is a [`RestoreLock`]. It records the command, its backup and its progress, so
//! that a repeated command continues an interrupted restore and a different command is refused. Its
//! *number* identifies the restore in the names of the files that the restore keeps.

use admin_types::restore::{RESTORING, RestoreLock};
use anyhow::{Context as _, Result, ensure};
use api_typed::backup::DATA_REPLACED;
use api_typed::object::{Object as _, TypedObject};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use serde_json::json;
use tracing::debug;

use crate::cluster::Cluster;

/// Flag that a repeated command may add, but not drop: the interrupted run may have used it.
pub(crate) const SKIP_DAMAGED: &str = "--skip-damaged";
/// Annotation that a workload has for a moment, so that its controller reconciles it.
const WAKE: &str = "backup.orlop.dev/unlocked";

/// Returns the lock of a namespace whose restore has not finished.
pub(crate) fn restore_lock(cluster: &Cluster, namespace: &str) -> Result<Option<RestoreLock>> {
    let object = cluster.get::<Namespace>(None, namespace)?;
    Ok(RestoreLock::of(&json!(object)))
}

/// Returns the IDs of the backups whose restore has not finished.
pub(crate) fn locked_backups(cluster: &Cluster) -> Result<Vec<String>> {
    let namespaces = cluster.list::<Namespace>(None)?;
    Ok(namespaces
        .iter()
        .filter_map(|namespace| RestoreLock::of(&json!(namespace)))
        .map(|lock| lock.backup)
        .collect())
}

/// Returns the lock that an interrupted run of a command left, or else a new lock. Writes nothing.
pub(crate) fn for_command(
    cluster: &Cluster,
    namespace: &str,
    backup: &str,
    command: Vec<String>,
) -> Result<RestoreLock> {
    // The number must exceed the numbers of earlier restores even if the clock was set back.
    // Otherwise their files would be mistaken for files of this restore.
    let mut number = Timestamp::now().as_second().unsigned_abs();
    for claim in cluster.list::<PersistentVolumeClaim>(Some(namespace))? {
        let Some(annotation) = claim.annotation(DATA_REPLACED) else {
            continue;
        };
        match annotation.parse::<u64>() {
            Ok(earlier) => number = number.max(earlier.saturating_add(1)),
            Err(error) => {
                debug!(%error, claim = claim.name(), "ignoring an invalid restore number")
            }
        }
    }

    let lock = RestoreLock {
        backup: backup.to_owned(),
        command,
        number,
        ..RestoreLock::default()
    };
    let Some(earlier) = restore_lock(cluster, namespace)? else {
        return Ok(lock);
    };

    // `--to-node` may differ, because a node can be lost after the interruption.
    let has_skipped = earlier.command.iter().any(|word| word == SKIP_DAMAGED);
    let is_compared =
        |word: &&String| !word.starts_with("--to-node=") && (has_skipped || *word != SKIP_DAMAGED);
    let is_same = earlier
        .command
        .iter()
        .filter(is_compared)
        .eq(lock.command.iter().filter(is_compared));
    if earlier.backup == backup && is_same {
        (cluster.report)(&format!(
            "continuing the interrupted restore in namespace {namespace}"
        ));
        return Ok(RestoreLock {
            command: lock.command,
            ..earlier
        });
    }

    // The only other change allowed is to repeat `restore-namespace` with `--overwrite`. Without
    // that flag, it records an empty command.
    let adds_overwrite =
        earlier.command.is_empty() && lock.command.iter().any(|word| word == "--overwrite");
    ensure!(
        earlier.backup == backup && adds_overwrite,
        "another restore in namespace {namespace} has not finished; {}",
        earlier.advice(namespace)
    );
    Ok(RestoreLock {
        claims: earlier.claims,
        all_objects: earlier.all_objects,
        ..lock
    })
}

/// Records that the locked claims have their data, so that pods may use them.
pub(crate) fn release_claims(
    cluster: &Cluster,
    namespace: &str,
    lock: &mut RestoreLock,
) -> Result<()> {
    // If `has_data` is already set, an earlier run may have ended before it woke the controllers.
    let may_have_rejected_pods = lock.has_data || !lock.claims.is_empty();
    lock.claims.clear();
    lock.has_data = true;
    set(cluster, namespace, Some(&*lock))?;
    if may_have_rejected_pods {
        wake_controllers(cluster, namespace)
    } else {
        Ok(())
    }
}

/// Sets the lock of a namespace, or removes it if `lock` is `None`.
pub(crate) fn set(cluster: &Cluster, namespace: &str, lock: Option<&RestoreLock>) -> Result<()> {
    let annotated =
        cluster.annotate::<Namespace>(None, namespace, RESTORING, lock.map(RestoreLock::encode));
    annotated.with_context(|| {
        format!("cannot change the lock of namespace {namespace}; run the command again")
    })
}

/// Makes controllers create the pods that the lock has rejected. Their backoff can be many minutes
/// by now.
fn wake_controllers(cluster: &Cluster, namespace: &str) -> Result<()> {
    wake::<StatefulSet>(cluster, namespace)?;
    wake::<ReplicaSet>(cluster, namespace)?;
    wake::<DaemonSet>(cluster, namespace)?;
    wake::<Job>(cluster, namespace)
}

/// Sets and removes the annotation [`WAKE`] on each workload of one kind.
fn wake<K: TypedObject>(cluster: &Cluster, namespace: &str) -> Result<()> {
    for workload in cluster.list::<K>(Some(namespace))? {
        for value in [Some(json!("true")), None] {
            let name = workload.name();
            if let Err(error) = cluster.annotate::<K>(Some(namespace), name, WAKE, value) {
                debug!(%error, name, "cannot wake the controller; it retries after its backoff");
            }
        }
    }
    Ok(())
}
