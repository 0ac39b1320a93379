//! Binds the VolumeSnapshots of local volumes to VolumeSnapshotContents, as Kubernetes' snapshot
//! controller does for CSI drivers. [`crate::storage::local_volume`] takes and deletes the
//! snapshots of the contents.
//!
//! Both controllers use the same name for a content, so Kubernetes' controller may run as well.

use api::quantity::{Quantity, QuantityFormat};
use api::rbac::{READ, Rule};
use api_typed::local_volume::{DRIVER, node_of};
use api_typed::object::{Object as _, Resource as _};
use api_typed::snapshot::{
    CONTENT_FINALIZER, ClassError, GROUP, Handle, VolumeSnapshot, VolumeSnapshotClass,
    VolumeSnapshotContent, source_snapshot,
};
use api_typed::storage;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::diff;
use crate::framework::plan::{
    EventInfo, Plan, PlannedWrite, create, delete, merge_patch_at_revision, set_finalizer,
    status_patch,
};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;
use crate::framework::write::RestMapping;
use crate::storage::binding::volume_of;
use crate::storage::snapshot_state::{
    bound_content, fail_content, is_listing, is_released, patch_content_status, restoring_claim,
    status_error,
};

/// Finalizer that keeps a snapshot while claims are restored from it, and until its content is
/// deleted.
const FINALIZER: &str = "local.orlop.dev/snapshot-deletion";
const IS_DEFAULT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";
/// Name of the class that is created if the driver has none.
const CLASS: &str = "local";

/// Reason why a snapshot cannot be taken now. The message appears in its status and in an event.
#[derive(Debug, thiserror::Error)]
enum SnapshotError {
    #[error("VolumeSnapshotContent {0} was deleted")]
    ContentDeleted(String),
    #[error("volumeSnapshotRef of VolumeSnapshotContent {0} names another snapshot")]
    ContentInUse(String),
    #[error("claim {0:?} does not exist, or is not bound to a local volume")]
    NoLocalVolume(String),
    #[error("there is no VolumeSnapshotClass {0:?} with the driver {DRIVER}")]
    NoClass(String),
    #[error(
        "{DRIVER} needs exactly one default VolumeSnapshotClass; or set volumeSnapshotClassName"
    )]
    NoDefaultClass,
    #[error(transparent)]
    InvalidClass(#[from] ClassError),
}

/// Controller of snapshots. A key with a namespace names a snapshot, and a key without a namespace
/// names a content. The key `VolumeSnapshotClass` creates the default class.
pub struct VolumeSnapshotController;

impl Controller for VolumeSnapshotController {
    const NAME: &'static str = "volume-snapshot-controller";
    const EVENT_SOURCE: &'static str = DRIVER;
    const RULES: &'static [Rule] = &[
        rule("", &["persistentvolumeclaims", "persistentvolumes"], READ),
        rule(
            GROUP,
            &["volumesnapshotclasses"],
            &["create", "get", "list", "watch"],
        ),
        rule(
            GROUP,
            &["volumesnapshots"],
            &["get", "list", "patch", "watch"],
        ),
        rule(
            GROUP,
            &["volumesnapshotcontents"],
            &["create", "delete", "get", "list", "patch", "watch"],
        ),
        rule(
            GROUP,
            &["volumesnapshotcontents/status", "volumesnapshots/status"],
            &["patch"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.api_resources(|_, _, _| vec![Key::cluster(VolumeSnapshotClass::kind(&()))])
            .maps::<VolumeSnapshot>(|_, change| vec![change.key(), change.object.content_key()])
            .maps::<VolumeSnapshotContent>(|_, change| {
                vec![change.key(), change.object.snapshot_key()]
            })
            .maps::<VolumeSnapshotClass>(|_, change| {
                let snapshots = change
                    .cache
                    .all::<VolumeSnapshot>()
                    .map(|snapshot| snapshot.key());
                snapshots
                    .chain([Key::cluster(VolumeSnapshotClass::kind(&()))])
                    .collect()
            })
            .maps::<PersistentVolumeClaim>(|_, change| {
                let claim = change.object;
                let snapshots = change
                    .cache
                    .in_namespace::<VolumeSnapshot>(claim.namespace());
                let claim_snapshots = snapshots.filter(|snapshot| {
                    snapshot.spec.source.persistent_volume_claim_name.as_deref()
                        == Some(claim.name())
                });
                claim_snapshots
                    .map(|snapshot| snapshot.key())
                    .chain(source_snapshot(claim))
                    .collect()
            })
            .maps::<PersistentVolume>(|_, change| {
                let contents = change.cache.all::<VolumeSnapshotContent>();
                let pending = contents
                    .filter(|content| content.pending_volume() == Some(change.object.name()));
                let mut keys: Vec<Key> = pending.map(|content| content.key()).collect();
                if let Some(claim) = storage::claim_key(change.object) {
                    let snapshots = change
                        .cache
                        .in_namespace::<VolumeSnapshot>(&claim.namespace);
                    keys.extend(snapshots.map(|snapshot| snapshot.key()));
                }
                keys
            });
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        if is_listing(cache) {
            return Plan::with_requeue(add_seconds(cx.now, 1));
        }

        // The key is a snapshot, a content, or stands for the default class.
        let write = if let Some(snapshot) = cache.get::<VolumeSnapshot>(key) {
            if snapshot.is_terminating() {
                finalize(cache, snapshot, &mut plan)
            } else {
                match bind(cache, snapshot, cx.now) {
                    Ok(write) => write,
                    Err(error) => report_error(snapshot, &error.to_string(), cx.now),
                }
            }
        } else if let Some(content) = cache
            .get::<VolumeSnapshotContent>(key)
            .filter(|content| content.is_local())
        {
            reconcile_content(cache, content, cx.now)
        } else if *key == Key::cluster(VolumeSnapshotClass::kind(&())) {
            create_default_class(cache)
        } else {
            None
        };

        if let Some(write) = write {
            plan.has_next_stage = true;
            plan.push_parallel(vec![write]);
        }
        plan
    }
}

/// Returns the next write for a snapshot, or why it cannot be taken now. Ignores the snapshots of
/// other drivers.
fn bind(
    cache: &Cache,
    snapshot: &VolumeSnapshot,
    now: Timestamp,
) -> Result<Option<PlannedWrite>, SnapshotError> {
    let key = snapshot.content_key();
    let Some(content) = cache.get::<VolumeSnapshotContent>(&key) else {
        return match &snapshot.spec.source.persistent_volume_claim_name {
            Some(claim) if snapshot.status()["boundVolumeSnapshotContentName"].is_null() => {
                create_content(cache, snapshot, claim)
            }
            _ if snapshot.has_finalizer(FINALIZER) => {
                Err(SnapshotError::ContentDeleted(key.name.to_string()))
            }
            _ => Ok(None),
        };
    };
    if !content.is_local() {
        return Ok(None);
    }

    let is_unbound = content
        .spec
        .volume_snapshot_ref
        .uid
        .as_deref()
        .is_none_or(str::is_empty);
    let is_reserved = is_unbound && content.snapshot_key() == snapshot.key();
    if !is_reserved && !content.is_bound_to(snapshot) {
        return Err(SnapshotError::ContentInUse(key.name.to_string()));
    }

    // One write per reconcile: the finalizer, then the binding, and from then on the status.
    if let Some(write) = set_finalizer(snapshot, FINALIZER, true) {
        return Ok(Some(write));
    }
    if is_unbound {
        let body = json!({"spec": {"volumeSnapshotRef": {"uid": snapshot.uid()}}});
        let write = merge_patch_at_revision::<VolumeSnapshotContent>(&content.metadata, None, body);
        return Ok(Some(write));
    }
    Ok(copy_status(snapshot, content, now))
}

fn create_content(
    cache: &Cache,
    snapshot: &VolumeSnapshot,
    claim: &str,
) -> Result<Option<PlannedWrite>, SnapshotError> {
    let class_name = snapshot.spec.volume_snapshot_class_name.as_deref();
    let class = class_name.and_then(|name| cache.named::<VolumeSnapshotClass>("", name));
    let bound = cache
        .named::<PersistentVolumeClaim>(snapshot.namespace(), claim)
        .and_then(|claim| volume_of(cache, claim));
    let Some(volume) = bound.filter(|volume| node_of(volume).is_some()) else {
        let may_be_local = match class {
            Some(class) => class.spec.driver == DRIVER,
            // Without a class, only the volume tells the driver.
            None => {
                bound.is_none()
                    && cache
                        .all::<VolumeSnapshotClass>()
                        .all(|class| class.spec.driver == DRIVER)
            }
        };

        if may_be_local {
            return Err(SnapshotError::NoLocalVolume(claim.to_owned()));
        }
        return Ok(None);
    };

    let class = find_class(cache, class_name)?;
    class.freeze_timeout()?;
    if let Some(write) = set_finalizer(snapshot, FINALIZER, true) {
        return Ok(Some(write));
    }

    let mode = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_mode.as_deref());
    let content = json!({
        "metadata": {"name": &*snapshot.content_key().name, "finalizers": [CONTENT_FINALIZER]},
        "spec": {
            "deletionPolicy": class.spec.deletion_policy,
            "driver": DRIVER,
            "source": {"volumeHandle": volume.name()},
            "sourceVolumeMode": mode.unwrap_or("Filesystem"),
            "volumeSnapshotClassName": class.name(),
            "volumeSnapshotRef": {
                "apiVersion": VolumeSnapshot::api_version(&()),
                "kind": VolumeSnapshot::kind(&()),
                "name": snapshot.name(),
                "namespace": snapshot.namespace(),
                "uid": snapshot.uid(),
            },
        },
    });

    Ok(Some(create::<VolumeSnapshotContent>(None, content)))
}

/// Returns the class with this name, or else the default class of the driver.
fn find_class<'a>(
    cache: &Cache<'a>,
    name: Option<&str>,
) -> Result<&'a VolumeSnapshotClass, SnapshotError> {
    let mut classes = cache
        .all::<VolumeSnapshotClass>()
        .filter(|class| class.spec.driver == DRIVER)
        .filter(|class| match name {
            Some(name) => class.name() == name,
            None => class.annotation(IS_DEFAULT_CLASS) == Some("true"),
        });
    match (classes.next(), classes.next(), name) {
        (Some(class), None, _) => Ok(class),
        (_, _, Some(name)) => Err(SnapshotError::NoClass(name.to_owned())),
        _ => Err(SnapshotError::NoDefaultClass),
    }
}

fn copy_status(
    snapshot: &VolumeSnapshot,
    content: &VolumeSnapshotContent,
    now: Timestamp,
) -> Option<PlannedWrite> {
    let is_ready = content.handle().is_some();
    let mut status =
        json!({"boundVolumeSnapshotContentName": content.name(), "readyToUse": is_ready});
    if let Some(nanoseconds) = content.status().creation_time {
        status["creationTime"] = json!(to_api_time(
            Timestamp::from_nanosecond(nanoseconds.into()).unwrap_or(now)
        ));
    }
    if let Some(bytes) = content
        .status()
        .restore_size
        .and_then(|bytes| i64::try_from(bytes).ok())
    {
        status["restoreSize"] =
            json!(Quantity::from_value(bytes, QuantityFormat::BinarySi).to_string());
    }
    if let Some(error) = &content.status().error {
        status["error"] = error.clone();
    }

    let write = patch_status(snapshot, diff(snapshot.status(), &status)?);
    Some(match status["error"]["message"].as_str() {
        Some(why) => write.on_success(EventInfo::warning(snapshot, "SnapshotCreationFailed", why)),
        None if is_ready => write.on_success(EventInfo::normal(
            snapshot,
            "SnapshotReady",
            "The snapshot is ready to use",
        )),
        None => write,
    })
}

/// Returns the write that reports why a snapshot cannot be taken now. An error from Kubernetes'
/// snapshot controller is left in place, because that controller would only write it again.
fn report_error(snapshot: &VolumeSnapshot, why: &str, now: Timestamp) -> Option<PlannedWrite> {
    let message = format!("{DRIVER}: {why}");
    let stored = snapshot.status()["error"]["message"].as_str();
    if let Some(stored) = stored
        && (!stored.starts_with(DRIVER) || stored == message)
    {
        return None;
    }

    let status = json!({"readyToUse": false, "error": status_error(&message, now)});
    let event = EventInfo::warning(snapshot, "SnapshotCreationFailed", why);
    Some(patch_status(snapshot, status).on_success(event))
}

fn patch_status(snapshot: &VolumeSnapshot, status: Value) -> PlannedWrite {
    status_patch::<VolumeSnapshot>(&snapshot.metadata, json!({"status": status}))
}

/// Returns the next write for a snapshot that is being deleted.
fn finalize(cache: &Cache, snapshot: &VolumeSnapshot, plan: &mut Plan) -> Option<PlannedWrite> {
    if let Some(content) = bound_content(snapshot, cache) {
        if content.handle().is_some()
            && let Some(claim) = restoring_claim(snapshot, cache)
        {
            let message = format!(
                "waiting until claim {:?} is restored from the snapshot, or deleted",
                claim.name()
            );
            plan.events.push(EventInfo::warning(
                snapshot,
                "SnapshotDeletePending",
                message,
            ));
            return None;
        }

        if content.deletes_data() {
            if content.is_terminating() {
                return None;
            }
            return Some(delete::<VolumeSnapshotContent>(&content.metadata));
        }
    }

    set_finalizer(snapshot, FINALIZER, false)
}

/// Returns the next write for a content, unless it depends on a node.
fn reconcile_content(
    cache: &Cache,
    content: &VolumeSnapshotContent,
    now: Timestamp,
) -> Option<PlannedWrite> {
    if content.is_terminating() {
        let must_delete_file = content.handle().is_some() && content.deletes_data();
        if must_delete_file || !is_released(content, cache) {
            return None;
        }
        return set_finalizer(content, CONTENT_FINALIZER, false);
    }

    if let Some(write) = set_finalizer(content, CONTENT_FINALIZER, true) {
        return Some(write);
    }

    if let Some(name) = content.pending_volume() {
        let exists = cache
            .named::<PersistentVolume>("", name)
            .is_some_and(|volume| node_of(volume).is_some());
        if exists {
            return None;
        }
        let message = format!("the local volume {name} does not exist");
        return Some(fail_content(content, &message, now));
    }

    // A content that a user has created for an existing snapshot is ready if its handle is valid.
    let is_new = content.status().snapshot_handle.is_none() && content.status().error.is_none();
    if !is_new {
        return None;
    }
    let handle = content.spec.source.snapshot_handle.as_deref()?;
    if Handle::parse(handle).is_none() {
        let message = "snapshotHandle must have the form NODE/snapshot-UID";
        return Some(fail_content(content, message, now));
    }

    let status = json!({"readyToUse": true, "snapshotHandle": handle});
    Some(patch_content_status(content, status))
}

/// Returns the write that creates the default class, if the driver has no class.
fn create_default_class(cache: &Cache) -> Option<PlannedWrite> {
    let is_missing = cache
        .resources()
        .serves(&RestMapping::of::<VolumeSnapshotClass>())
        && cache
            .all::<VolumeSnapshotClass>()
            .all(|class| class.spec.driver != DRIVER && class.name() != CLASS);
    if !is_missing {
        return None;
    }

    let metadata = json!({"name": CLASS, "annotations": {IS_DEFAULT_CLASS: "true"}});
    let class = json!({"metadata": metadata, "driver": DRIVER, "deletionPolicy": "Delete"});
    Some(create::<VolumeSnapshotClass>(None, class).ignore_missing_or_existing())
}
