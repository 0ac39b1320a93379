//! Kinds of `snapshot.storage.k8s.io`, with the fields that the controllers use:
//! <https://kubernetes.io/docs/concepts/storage/volume-snapshots/>.

#![expect(missing_docs, reason = "the fields are described in the specification")]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolumeClaim};
use kube_core::Resource as _;
use kube_derive::CustomResource;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::custom_resource::impl_custom_resources;
use crate::local_volume::{DRIVER, SNAPSHOT_PREFIX};
use crate::object::{Object as _, ObjectKey};

/// API group.
pub const GROUP: &str = "snapshot.storage.k8s.io";
/// Finalizer that keeps a content until its data is deleted. Kubernetes' snapshot controller adds the same one.
pub const CONTENT_FINALIZER: &str =
    "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// Parameter of a class: the maximum time for which pods cannot write.
const FREEZE_TIMEOUT: &str = "freezeTimeoutSeconds";
/// Default of [`FREEZE_TIMEOUT`].
pub const DEFAULT_FREEZE_TIMEOUT_SECONDS: u32 = 30;

/// Specification of a [`VolumeSnapshot`].
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "snapshot.storage.k8s.io",
    version = "v1",
    kind = "VolumeSnapshot",
    namespaced
)]
#[kube(status = "Value", doc = "Request of a user for a snapshot.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotSpec {
    pub source: SnapshotSource,
    pub volume_snapshot_class_name: Option<String>,
}

/// Either the claim to take a snapshot of, or a content that an administrator has created.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotSource {
    pub persistent_volume_claim_name: Option<String>,
    pub volume_snapshot_content_name: Option<String>,
}

/// Specification of a [`VolumeSnapshotContent`].
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "snapshot.storage.k8s.io",
    version = "v1",
    kind = "VolumeSnapshotContent"
)]
#[kube(
    status = "ContentStatus",
    derive = "Default",
    doc = "Snapshot in a storage system, bound to one [`VolumeSnapshot`]."
)]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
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
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContentSource {
    pub volume_handle: Option<String>,
    pub snapshot_handle: Option<String>,
}

/// Status of a [`VolumeSnapshotContent`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContentStatus {
    /// Nanoseconds since the Unix epoch.
    pub creation_time: Option<i64>,
    pub error: Option<Value>,
    /// Bytes.
    pub restore_size: Option<u64>,
    pub snapshot_handle: Option<String>,
}

/// Fields of a [`VolumeSnapshotClass`]. In JSON they are at the top level: the kind has no `spec`.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "snapshot.storage.k8s.io",
    version = "v1",
    kind = "VolumeSnapshotClass"
)]
#[kube(no_spec, doc = "Driver and settings of snapshots.")]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(default, rename_all = "camelCase")]
pub struct ClassFields {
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

/// Reason why the parameters of a [`VolumeSnapshotClass`] are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClassError {
    /// The built-in driver does not have a parameter.
    #[error(
        "VolumeSnapshotClass {class:?} has the parameter {parameter:?}, but {DRIVER} only has {FREEZE_TIMEOUT}"
    )]
    UnknownParameter { class: String, parameter: String },
    /// The freeze timeout of this class is not a positive number.
    #[error("{FREEZE_TIMEOUT} of VolumeSnapshotClass {0:?} must be a positive number")]
    FreezeTimeout(String),
}

impl_custom_resources!(VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent);

/// Returns the snapshot in its own namespace that a claim names as its data source.
pub fn source_snapshot(claim: &PersistentVolumeClaim) -> Option<ObjectKey> {
    // The API server copies `dataSourceRef` to this field, unless it names a namespace.
    let source = claim.spec.as_ref()?.data_source.as_ref()?;
    (source.kind == VolumeSnapshot::kind(&()) && source.api_group.as_deref() == Some(GROUP))
        .then(|| ObjectKey::new(claim.namespace(), source.name.as_str()))
}

// === impl VolumeSnapshot ===

impl VolumeSnapshot {
    /// Returns the status; null if there is none.
    pub fn status(&self) -> &Value {
        self.status.as_ref().unwrap_or(&Value::Null)
    }

    /// Returns the key of the content that it names, or that is created for it.
    pub fn content_key(&self) -> ObjectKey {
        let named = self.spec.source.volume_snapshot_content_name.clone();
        ObjectKey::cluster(named.unwrap_or_else(|| format!("snapcontent-{}", self.uid())))
    }
}

// === impl VolumeSnapshotContent ===

impl VolumeSnapshotContent {
    /// Returns the status, or an empty one.
    pub fn status(&self) -> &ContentStatus {
        static EMPTY: ContentStatus = ContentStatus {
            creation_time: None,
            error: None,
            restore_size: None,
            snapshot_handle: None,
        };
        self.status.as_ref().unwrap_or(&EMPTY)
    }

    /// Returns whether it belongs to the built-in driver.
    pub fn is_local(&self) -> bool {
        self.spec.driver == DRIVER
    }

    /// Returns the key of the snapshot for which it is reserved.
    pub fn snapshot_key(&self) -> ObjectKey {
        let ObjectReference {
            namespace, name, ..
        } = &self.spec.volume_snapshot_ref;
        ObjectKey::new(
            namespace.as_deref().unwrap_or_default(),
            name.as_deref().unwrap_or_default(),
        )
    }

    /// Returns whether its reference has the name and the uid of a snapshot.
    pub fn is_bound_to(&self, snapshot: &VolumeSnapshot) -> bool {
        self.snapshot_key() == snapshot.key()
            && self.spec.volume_snapshot_ref.uid.as_deref() == Some(snapshot.uid())
    }

    /// Returns where the snapshot is. `None` until it is ready to use.
    pub fn handle(&self) -> Option<Handle<'_>> {
        Handle::parse(self.status().snapshot_handle.as_deref()?)
    }

    /// Returns the volume of which the snapshot must still be taken.
    pub fn pending_volume(&self) -> Option<&str> {
        let is_done = self.status().snapshot_handle.is_some() || self.status().error.is_some();
        let is_pending = self.is_local() && !is_done && !self.is_terminating();
        if !is_pending {
            return None;
        }
        self.spec.source.volume_handle.as_deref()
    }

    /// Returns whether its data is deleted with it.
    pub fn deletes_data(&self) -> bool {
        self.spec.deletion_policy == "Delete"
    }
}

// === impl VolumeSnapshotClass ===

impl VolumeSnapshotClass {
    /// Checks the parameters, and returns the freeze timeout in seconds.
    ///
    /// # Errors
    /// If a parameter is unknown or invalid.
    pub fn freeze_timeout(&self) -> Result<u32, ClassError> {
        let class = self.name().to_owned();
        if let Some(other) = self
            .spec
            .parameters
            .keys()
            .find(|name| *name != FREEZE_TIMEOUT)
        {
            return Err(ClassError::UnknownParameter {
                class,
                parameter: other.clone(),
            });
        }

        let Some(text) = self.spec.parameters.get(FREEZE_TIMEOUT) else {
            return Ok(DEFAULT_FREEZE_TIMEOUT_SECONDS);
        };
        let seconds = text.parse().ok().filter(|seconds| *seconds > 0);
        seconds.ok_or(ClassError::FreezeTimeout(class))
    }
}

// === impl Handle ===

impl<'a> Handle<'a> {
    /// Parses a `snapshotHandle`.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (node, file) = text.split_once('/')?;
        // The name must be valid in an annotation, and must not be the name of a volume.
        let is_valid =
            file.starts_with(SNAPSHOT_PREFIX) && api::names::dns1123_label(file).is_empty();
        (is_valid && !node.is_empty()).then_some(Self { node, file })
    }
}
