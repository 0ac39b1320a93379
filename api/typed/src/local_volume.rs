//! Annotations by which controller, scheduler and nodes coordinate their work on volumes of the built-in provisioner:
//! `docs/adr/024-local-volumes.md`.
//!
//! The controller writes a [`Request`] to a Node, and the agent adds a [`Response`]. Both are removed when their result
//! is in the PersistentVolume. So a node needs no access to anything but its own Node.

use std::collections::{BTreeMap, BTreeSet};

use api::component::storage::{LOCAL_DRIVER, PROVISIONED_BY, STORAGE_PROVISIONER};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::object::Object;
use crate::replication::{FAILOVER_PARAMETER, REPLICATE_PARAMETER, Settings};
use crate::shared_volume::{CLIENT_LABEL, SERVER_LABEL, has_shared_mode};
use crate::storage;

/// Name of the provisioner and of its driver.
pub const DRIVER: &str = LOCAL_DRIVER;
/// Annotation of a Node: this prefix and the name of a volume. The value is a [`Request`].
pub const REQUEST_PREFIX: &str = "request.local.orlop.dev/";
/// Annotation of a Node: this prefix and the name of a volume. The value is a [`Response`].
pub const RESPONSE_PREFIX: &str = "response.local.orlop.dev/";
/// Annotation of a claim. The value is a [`Placement`].
pub const PLACEMENT: &str = "local.orlop.dev/placement";
/// Annotation of a Node. The value is a [`Space`].
pub const SPACE: &str = "local.orlop.dev/space";
/// Annotation of a PersistentVolume that is being moved: the node that still has its data.
pub const MOVING_FROM: &str = "local.orlop.dev/moving-from";
/// Annotation of a PersistentVolume: the volume of a backup whose data was written to it.
pub const RESTORED_FROM: &str = "backup.orlop.dev/restored-from";
/// Parameter of a StorageClass, and attribute of its volumes: [`ALLOCATION_THIN`] or [`ALLOCATION_FULL`].
pub const ALLOCATION: &str = "allocation";
/// Default value of [`ALLOCATION`]: a file system uses the disk of its node as it fills.
pub const ALLOCATION_THIN: &str = "thin";
/// Value of [`ALLOCATION`]: a volume takes its whole size from the disk when it is created.
pub const ALLOCATION_FULL: &str = "full";
/// Start of the name of a snapshot. Requests use these names like volume names.
pub const SNAPSHOT_PREFIX: &str = "snapshot-";
/// Attribute of a volume: the name of its node.
pub const NODE_ATTRIBUTE: &str = "node";

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// What a node must do with a volume. It may do so more than once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "operation")]
pub enum Request {
    /// Creates the volume.
    Create {
        /// Size.
        bytes: u64,
        /// Whether it is a block device, and not a file system.
        block: bool,
        /// Volume or snapshot of the same node to copy.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        source: Option<String>,
        /// Whether the class has [`ALLOCATION_FULL`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        full: bool,
    },
    /// Enlarges its file.
    Expand {
        /// New size.
        bytes: u64,
    },
    /// Deletes it.
    Delete,
    /// Takes a snapshot. Unlike other requests, it is not repeated after a failure, because it makes pods wait.
    Snapshot(SnapshotRequest),
}

/// Arguments of [`Request::Snapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotRequest {
    /// Volume to copy.
    pub source: String,
    /// Whether it is a block device.
    pub block: bool,
    /// Name of the VolumeSnapshotContent.
    pub content: String,
    /// Pending snapshots of the same group are taken at one point in time.
    pub group: String,
    /// Maximum time for which the file system may be frozen.
    pub freeze_timeout_seconds: u32,
}

/// Result of a request. The node repeats a failed request until the controller changes or removes it.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// Request that the node has executed.
    pub request: Request,
    /// Why it failed.
    pub error: Option<String>,
    /// Time at which a snapshot was taken.
    pub time: Option<Timestamp>,
}

/// Failure of a request, with the message that the node has reported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NodeFailure(pub String);

/// Requests and responses of a node, by the names of their volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeRequests {
    /// Requests.
    pub requests: BTreeMap<String, Request>,
    /// Responses, also those to earlier requests.
    pub responses: BTreeMap<String, Response>,
}

/// Restricts the nodes that the scheduler may select for the volume of a claim, for a limited time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Nodes that could not create the volume.
    #[serde(default)]
    pub failed: BTreeSet<String>,
    /// Node that has the data source of the claim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub required: Option<String>,
    /// Time at which the controller removes the annotation, so that all nodes are tried again.
    pub until: Timestamp,
}

/// Disk space of a node for local volumes. The agent updates it only after a large change, so it is an estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Space {
    /// Size of the disk.
    pub capacity_bytes: u64,
    /// Space that volumes can still take, without the reserve of the node.
    pub available_bytes: u64,
}

/// Setting of a class or claim that the built-in provisioner does not support.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// The class with this name binds claims before a node is selected.
    #[error("StorageClass {0:?} must have the volumeBindingMode WaitForFirstConsumer")]
    ImmediateBinding(String),
    /// The class has an unknown parameter.
    #[error(
        "StorageClass {class:?} has the parameter {parameter:?}, but {DRIVER} only knows \
         {ALLOCATION}={ALLOCATION_THIN}|{ALLOCATION_FULL}, {REPLICATE_PARAMETER}=true|false|if-possible and \
         {FAILOVER_PARAMETER}=automatic|manual"
    )]
    Parameter {
        /// Name of the class.
        class: String,
        /// Key and value of the parameter.
        parameter: String,
    },
    /// The claim has a selector.
    #[error("a claim with a selector gets only an existing volume; remove the selector")]
    Selector,
    /// The claim names a VolumeAttributesClass.
    #[error("local volumes have no attributes; remove volumeAttributesClassName")]
    AttributesClass,
}

/// Checks that a class of the built-in provisioner asks only for what local volumes can do.
///
/// # Errors
/// Returns the first setting that is not supported.
pub fn check_class(class: &StorageClass) -> Result<(), Unsupported> {
    if !storage::waits_for_first_consumer(class) {
        return Err(Unsupported::ImmediateBinding(class.name().to_owned()));
    }
    let is_known = |key: &str, value: &str| match key {
        ALLOCATION => [ALLOCATION_THIN, ALLOCATION_FULL].contains(&value),
        REPLICATE_PARAMETER => Settings::parse(Some(value), None).is_ok(),
        FAILOVER_PARAMETER => Settings::parse(None, Some(value)).is_ok(),
        _ => false,
    };
    match class
        .parameters
        .iter()
        .flatten()
        .find(|(key, value)| !is_known(key, value))
    {
        Some((key, value)) => Err(Unsupported::Parameter {
            class: class.name().to_owned(),
            parameter: format!("{key}={value}"),
        }),
        None => Ok(()),
    }
}

/// Checks that a claim asks only for what local volumes can do. Its data source is not checked.
///
/// # Errors
/// Returns the first setting that is not supported.
pub fn check_claim(claim: &PersistentVolumeClaim) -> Result<(), Unsupported> {
    let Some(spec) = &claim.spec else {
        return Ok(());
    };
    if spec.selector.is_some() {
        return Err(Unsupported::Selector);
    }
    if spec
        .volume_attributes_class_name
        .as_ref()
        .is_some_and(|name| !name.is_empty())
    {
        return Err(Unsupported::AttributesClass);
    }
    Ok(())
}

/// Returns whether the parameters of a class, or the attributes of a volume, have [`ALLOCATION_FULL`].
pub fn has_full_allocation(parameters: Option<&BTreeMap<String, String>>) -> bool {
    parameters
        .and_then(|parameters| parameters.get(ALLOCATION))
        .is_some_and(|value| value == ALLOCATION_FULL)
}

/// Returns whether the volume for a claim takes its whole size from the disk at once. Block volumes always do.
pub fn is_fully_allocated(claim: &PersistentVolumeClaim, class: &StorageClass) -> bool {
    storage::requests_block(claim) || has_full_allocation(class.parameters.as_ref())
}

/// Returns the value of an annotation.
pub fn encode(value: &impl Serialize) -> Value {
    json!(value).to_string().into()
}

/// Returns the node of a volume of the built-in provisioner; `None` for other volumes.
pub fn node_of(volume: &PersistentVolume) -> Option<&str> {
    let source = storage::csi_source(volume)
        .filter(|source| source.driver == DRIVER && source.volume_handle == volume.name())?;
    let node = source.volume_attributes.as_ref()?.get(NODE_ATTRIBUTE)?;
    (volume.annotation(PROVISIONED_BY) == Some(DRIVER)).then_some(node)
}

/// Returns whether the binder has passed a claim to the built-in provisioner.
pub fn is_local_claim(claim: &PersistentVolumeClaim) -> bool {
    claim.annotation(STORAGE_PROVISIONER) == Some(DRIVER)
}

/// Writes the fields that assign a PersistentVolume to a node into its `spec`, or into the `spec` of a merge patch.
///
/// If the `spec` describes a shared file system, and the node can serve it, the affinity also
/// admits all nodes that can mount it. After a patch, the controller adds these. So only
/// [`node_of`] says where the data is.
pub fn set_node(spec: &mut Value, node: &Node) {
    let hostname = node.label(HOSTNAME_LABEL).unwrap_or(node.name());
    let term = |key: &str, value: &str| json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
    let mut terms = vec![term(HOSTNAME_LABEL, hostname)];

    let modes = spec["accessModes"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    if has_shared_mode(modes) && spec["volumeMode"] != "Block" && node.label(SERVER_LABEL).is_some()
    {
        terms.push(term(CLIENT_LABEL, "true"));
    }
    spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": terms}});
    spec["csi"]["volumeAttributes"][NODE_ATTRIBUTE] = json!(node.name());
}

// === impl NodeRequests ===

impl NodeRequests {
    /// Reads the annotations of a node. Invalid ones are ignored.
    pub fn of(node: &Node) -> Self {
        fn decode<T: DeserializeOwned>(node: &Node, prefix: &str) -> BTreeMap<String, T> {
            let annotations = node.metadata.annotations.iter().flatten();
            let decoded = annotations.filter_map(|(key, value)| {
                let name = key.strip_prefix(prefix)?;
                // Error ignored: nothing is executed or confirmed for such an entry, and a request that is still wanted
                // is written again.
                let request = serde_json::from_str(value).ok()?;
                Some((name.to_owned(), request))
            });
            decoded.collect()
        }
        Self {
            requests: decode(node, REQUEST_PREFIX),
            responses: decode(node, RESPONSE_PREFIX),
        }
    }

    /// Returns the result of a request for a volume. `None` if the node has not executed exactly this request.
    pub fn result(&self, volume: &str, request: &Request) -> Option<Result<(), NodeFailure>> {
        let response = self
            .responses
            .get(volume)
            .filter(|response| response.request == *request)?;
        (self.requests.get(volume) == Some(request))
            .then(|| response.error.clone().map(NodeFailure).map_or(Ok(()), Err))
    }
}

// === impl Space ===

impl Space {
    /// Reads the annotation of a node. `None` if the node has not reported its space.
    pub fn of(node: &Node) -> Option<Self> {
        // Error ignored: the space is then unknown, as before the first report.
        serde_json::from_str(node.annotation(SPACE)?).ok()
    }
}

// === impl Placement ===

impl Placement {
    /// Reads the annotation of a claim.
    pub fn of(claim: &PersistentVolumeClaim) -> Option<Self> {
        // Error ignored: it only guides the scheduler, and the provisioner checks the selected node.
        serde_json::from_str(claim.annotation(PLACEMENT)?).ok()
    }

    /// Returns whether the scheduler may select a node.
    pub fn allows(&self, node: &str) -> bool {
        !self.failed.contains(node)
            && self
                .required
                .as_deref()
                .is_none_or(|required| required == node)
    }
}
