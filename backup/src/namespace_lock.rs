//! Sets and removes the annotation by which the API server locks a namespace that is being restored.

use admin_types::restore::{RESTORING, RestoreLock};
use anyhow::{Context as _, Result, ensure};
use api_typed::backup::DATA_REPLACED;
use api_typed::object::{Object as _, TypedObject};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use serde_json::json;

use crate::cluster::Cluster;

/// Annotation that a workload has for a moment, so that its controller reconciles it.
const WAKE: &str = "backup.orlop.dev/unlocked";

/// Returns the lock of a namespace whose restore has not finished.
pub(crate) fn restore_lock(cluster: &Cluster, namespace: &str) -> Result<Option<RestoreLock>> {
    Ok(RestoreLock::of(&json!(
        cluster.get::<Namespace>(None, namespace)?
    )))
}

/// Returns the IDs of the backups whose restore has not finished.
pub(crate) fn locked_backups(cluster: &Cluster) -> Result<Vec<String>> {
    let namespaces = cluster.list::<Namespace>(None)?;
    Ok(namespaces
        .iter()
        .filter_map(|it| RestoreLock::of(&json!(it)))
        .map(|lock| lock.backup)
        .collect())
}

/// Returns the lock that an interrupted run of a command has left, or else a new one. Writes nothing.
pub(crate) fn for_command(
    cluster: &Cluster,
    namespace: &str,
    backup: &str,
    command: Vec<String>,
) -> Result<RestoreLock> {
    // Whatever the clock says, the files of an earlier restore must not be taken for those of this one.
    let mut number = Timestamp::now().as_second().unsigned_abs();
    for claim in cluster.list::<PersistentVolumeClaim>(Some(namespace))? {
        if let Some(Ok(earlier)) = claim.annotation(DATA_REPLACED).map(str::parse::<u64>) {
            number = number.max(earlier.saturating_add(1));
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
    // A node can be lost after the interruption.
    let is_compared = |word: &&String| !word.starts_with("--to-node=");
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

/// Lets pods use the claims of a lock, which have their data.
pub(crate) fn release_claims(
    cluster: &Cluster,
    namespace: &str,
    lock: &mut RestoreLock,
) -> Result<()> {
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

/// Sets or removes the lock of a namespace.
pub(crate) fn set(cluster: &Cluster, namespace: &str, lock: Option<&RestoreLock>) -> Result<()> {
    let annotated =
        cluster.annotate::<Namespace>(None, namespace, RESTORING, lock.map(RestoreLock::encode));
    annotated.with_context(|| {
        format!("cannot change the lock of namespace {namespace}; run the command again")
    })
}

/// Makes controllers create the pods that the lock has rejected. Their backoff can be many minutes by now.
fn wake_controllers(cluster: &Cluster, namespace: &str) -> Result<()> {
    wake::<StatefulSet>(cluster, namespace)?;
    wake::<ReplicaSet>(cluster, namespace)?;
    wake::<DaemonSet>(cluster, namespace)?;
    wake::<Job>(cluster, namespace)
}

fn wake<K: TypedObject>(cluster: &Cluster, namespace: &str) -> Result<()> {
    for workload in cluster.list::<K>(Some(namespace))? {
        for value in [Some(json!("true")), None] {
            // After a failure, the controller retries by itself.
            let _ = cluster.annotate::<K>(Some(namespace), workload.name(), WAKE, value);
        }
    }
    Ok(())
}
