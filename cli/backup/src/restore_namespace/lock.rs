//! Sets and removes the annotation by which the API server locks a namespace that is being restored.

use anyhow::{Context as _, Result};
use api_admin::restore::{RESTORING, RestoreLock};
use api_typed::object::TypedObject;
use backup_core::namespace::StoredObject;
use k8s_openapi::api::apps::v1::{DaemonSet, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::{Value, json};

use super::objects::Objects;
use crate::cluster::Cluster;

/// Annotation that a workload has for a moment, so that its controller reconciles it.
const WAKE: &str = "backup.orlop.dev/unlocked";

/// Creates a namespace with a lock, or locks the `present` one.
pub(super) fn acquire<'a>(
    created: &mut Objects<'a>,
    stored: &'a StoredObject,
    present: Option<&Value>,
    lock: &RestoreLock,
) -> Result<()> {
    if present.is_none() {
        let mut namespace = stored.for_creation();
        namespace["metadata"]["annotations"][RESTORING] = lock.encode();
        created
            .create(stored, namespace)
            .with_context(|| format!("cannot create namespace {}", stored.name()))?;
    }
    // Another client may have created the namespace first.
    set(created.cluster, stored.name(), Some(lock))
}

/// Sets or removes the lock of a namespace.
pub(super) fn set(cluster: &Cluster, namespace: &str, lock: Option<&RestoreLock>) -> Result<()> {
    let annotated = cluster.annotate::<Namespace>(None, namespace, RESTORING, lock.map(RestoreLock::encode));
    annotated
        .with_context(|| format!("cannot change the lock of namespace {namespace}; run the command again"))
}

/// Makes controllers create the pods that the lock has rejected. Their backoff can be many minutes by now.
pub(super) fn wake_controllers(cluster: &Cluster, namespace: &str) -> Result<()> {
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
