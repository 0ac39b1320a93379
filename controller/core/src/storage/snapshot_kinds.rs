//! Kinds of `snapshot.storage.k8s.io`, with the fields that the controllers use:
//! <https://kubernetes.io/docs/concepts/storage/volume-snapshots/>.

use std::collections::BTreeMap;

use api_typed::local_volume::{DRIVER, SNAPSHOT_PREFIX};
use api_typed::object::{Object as _, TypedObject};
use api_typed::storage;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::custom_resource::impl_custom_resource;
use crate::framework::plan::{PlannedWrite, merge_patch_at_revision};

/// API group.
pub const GROUP: &str = "snapshot.storage.k8s.io";
/// Finalizer that keeps a content until its data is deleted. Kubernetes' snapshot controller adds the same one.
pub const CONTENT_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// Parameter of a class: the maximum time for which pods cannot write.
const FREEZE_TIMEOUT: &str = "freezeTimeoutSeconds";
/// Default of [`FREEZE_TIMEOUT`].
pub const DEFAULT_FREEZE_TIMEOUT_SECONDS: u32 = 30;

/// Request of a user for a snapshot.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub struct VolumeSnapshot {
    pub metadata: ObjectMeta,
    pub spec: SnapshotSpec,
    pub status: Value,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotSpec {
    pub source: SnapshotSource,
    pub volume_snapshot_class_name: Option<String>,
}

/// Either the claim to take a snapshot of, or a content that an administrator has created.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotSource {
    pub persistent_volume_claim_name: Option<String>,
    pub volume_snapshot_content_name: Option<String>,
}

/// Snapshot in a storage system. It is cluster-scoped, and bound to one [`VolumeSnapshot`].
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub struct VolumeSnapshotContent {
    pub metadata: ObjectMeta,
    pub spec: ContentSpec,
    pub status: ContentStatus,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContentSpec {
    pub deletion_policy: String,
    pub driver: String,
    pub source: ContentSource,
    pub source_volume_mode: Option<String>,
    pub volume_snapshot_class_name: Option<String>,
    pub volume_snapshot_ref: ObjectReference,
}

/// Either the volume to take a snapshot of, or an existing snapshot.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContentSource {
    pub volume_handle: Option<String>,
    pub snapshot_handle: Option<String>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContentStatus {
    /// Nanoseconds since the Unix epoch.
    pub creation_time: Option<i64>,
    pub error: Option<Value>,
    /// Bytes.
    pub restore_size: Option<u64>,
    pub snapshot_handle: Option<String>,
}

/// Driver and settings of snapshots.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeSnapshotClass {
    pub metadata: ObjectMeta,
    pub deletion_policy: String,
    pub driver: String,
    pub parameters: BTreeMap<String, String>,
}

/// Location of a snapshot of a local volume. Its `snapshotHandle` is `NODE/FILE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handle<'a> {
    pub node: &'a str,
    pub file: &'a str,
}

impl_custom_resource!(
    VolumeSnapshot,
    "snapshot.storage.k8s.io",
    "v1",
    "VolumeSnapshot",
    "volumesnapshots",
    NamespaceResourceScope
);
impl_custom_resource!(
    VolumeSnapshotContent,
    "snapshot.storage.k8s.io",
    "v1",
    "VolumeSnapshotContent",
    "volumesnapshotcontents",
    ClusterResourceScope
);
impl_custom_resource!(
    VolumeSnapshotClass,
    "snapshot.storage.k8s.io",
    "v1",
    "VolumeSnapshotClass",
    "volumesnapshotclasses",
    ClusterResourceScope
);

/// Returns whether objects of these kinds may be missing in the cache.
pub fn is_listing(cache: &Cache) -> bool {
    cache.is_listing::<VolumeSnapshot>()
        || cache.is_listing::<VolumeSnapshotContent>()
        || cache.is_listing::<VolumeSnapshotClass>()
}

/// Returns the snapshot in its own namespace that a claim names as its data source.
pub fn source_snapshot(claim: &PersistentVolumeClaim) -> Option<Key> {
    // The API server copies `dataSourceRef` to this field, unless it names a namespace.
    let source = claim.spec.as_ref()?.data_source.as_ref()?;
    (source.kind == VolumeSnapshot::KIND && source.api_group.as_deref() == Some(GROUP))
        .then(|| Key::new(claim.namespace(), source.name.as_str()))
}

/// Returns the field `error` of a status.
pub fn status_error(message: &str, now: Timestamp) -> Value {
    json!({"message": message, "time": to_api_time(now)})
}

// === impl VolumeSnapshot ===

impl VolumeSnapshot {
    /// Returns the key of the content that it names, or that is created for it.
    pub fn content_key(&self) -> Key {
        let named = self.spec.source.volume_snapshot_content_name.clone();
        Key::cluster(named.unwrap_or_else(|| format!("snapcontent-{}", self.uid())))
    }

    /// Returns a claim that has not got its volume from this snapshot yet.
    pub fn restoring_claim<'a>(&self, cache: &Cache<'a>) -> Option<&'a PersistentVolumeClaim> {
        let mut claims = cache.in_namespace::<PersistentVolumeClaim>(self.namespace()).map(|claim| &**claim);
        claims
            .find(|claim| source_snapshot(claim) == Some(self.key()) && storage::volume_name(claim).is_none())
    }

    /// Returns its content, if that belongs to a local volume and is bound to this snapshot.
    pub fn bound_content<'a>(&self, cache: &Cache<'a>) -> Option<&'a VolumeSnapshotContent> {
        let content = cache.get::<VolumeSnapshotContent>(&self.content_key())?;
        (content.is_local() && content.is_bound_to(self)).then_some(content)
    }
}

// === impl VolumeSnapshotContent ===

impl VolumeSnapshotContent {
    /// Returns whether it belongs to the built-in driver.
    pub fn is_local(&self) -> bool {
        self.spec.driver == DRIVER
    }

    /// Returns the key of the snapshot for which it is reserved.
    pub fn snapshot_key(&self) -> Key {
        let ObjectReference { namespace, name, .. } = &self.spec.volume_snapshot_ref;
        Key::new(namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
    }

    /// Returns whether its reference has the name and the uid of a snapshot.
    pub fn is_bound_to(&self, snapshot: &VolumeSnapshot) -> bool {
        self.snapshot_key() == snapshot.key()
            && self.spec.volume_snapshot_ref.uid.as_deref() == Some(snapshot.uid())
    }

    /// Returns where the snapshot is. `None` until it is ready to use.
    pub fn handle(&self) -> Option<Handle<'_>> {
        Handle::parse(self.status.snapshot_handle.as_deref()?)
    }

    /// Returns the volume of which the snapshot must still be taken.
    pub fn pending_volume(&self) -> Option<&str> {
        let is_done = self.status.snapshot_handle.is_some() || self.status.error.is_some();
        self.spec
            .source
            .volume_handle
            .as_deref()
            .filter(|_| self.is_local() && !is_done && !self.is_terminating())
    }

    /// Returns whether it is being deleted, and no snapshot needs it.
    pub fn is_released(&self, cache: &Cache) -> bool {
        let snapshot = cache.get::<VolumeSnapshot>(&self.snapshot_key());
        let needs_it = |snapshot: &VolumeSnapshot| {
            !snapshot.is_terminating() || self.handle().is_some() && snapshot.restoring_claim(cache).is_some()
        };
        self.is_terminating() && !snapshot.is_some_and(|it| self.is_bound_to(it) && needs_it(it))
    }

    /// Returns whether its data is deleted with it.
    pub fn deletes_data(&self) -> bool {
        self.spec.deletion_policy == "Delete"
    }

    /// Returns the write that changes its status.
    pub fn patch_status(&self, status: Value) -> PlannedWrite {
        merge_patch_at_revision::<Self>(&self.metadata, Some("status"), json!({"status": status}))
    }

    /// Returns the write that records a failure. The snapshot is not tried again.
    pub fn fail(&self, why: &str, now: Timestamp) -> PlannedWrite {
        let message = format!("{why}; create a new VolumeSnapshot to try again");
        self.patch_status(json!({"readyToUse": false, "error": status_error(&message, now)}))
    }
}

// === impl VolumeSnapshotClass ===

impl VolumeSnapshotClass {
    /// Checks the parameters, and returns the freeze timeout in seconds.
    pub fn freeze_timeout(&self) -> Result<u32, String> {
        let class = self.name();
        if let Some(other) = self.parameters.keys().find(|name| *name != FREEZE_TIMEOUT) {
            return Err(format!(
                "VolumeSnapshotClass {class:?} has the parameter {other:?}, but {DRIVER} only has {FREEZE_TIMEOUT}"
            ));
        }
        let Some(text) = self.parameters.get(FREEZE_TIMEOUT) else {
            return Ok(DEFAULT_FREEZE_TIMEOUT_SECONDS);
        };
        let seconds = text.parse().ok().filter(|seconds| *seconds > 0);
        seconds.ok_or_else(|| {
            format!("{FREEZE_TIMEOUT} of VolumeSnapshotClass {class:?} must be a positive number")
        })
    }
}

// === impl Handle ===

impl<'a> Handle<'a> {
    /// Parses a `snapshotHandle`.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (node, file) = text.split_once('/')?;
        // The name must be valid in an annotation, and must not be that of a volume.
        let is_valid = file.starts_with(SNAPSHOT_PREFIX) && api::names::dns1123_label(file).is_empty();
        (is_valid && !node.is_empty()).then_some(Self { node, file })
    }
}
