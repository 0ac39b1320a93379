//! Accessors for claims and volumes, and the rules by which the binder and the scheduler match them.
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#binding>

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::component::node_affinity::RequiredNodeAffinity;
use api::component::storage::{
    BETA_STORAGE_CLASS, BIND_COMPLETED, BOUND_BY_CONTROLLER, DEFAULT_CLASS_ALIASES,
    IS_DEFAULT_CLASS, LOCAL_DRIVER, SELECTED_NODE, ephemeral_claim_name, unique_volume_name,
};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod,
    Volume,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};

use crate::component::{label_selector, node_selector_term};
use crate::object::{Object as _, ObjectKey, Resource as _};
use crate::pod::{is_shut_down, node_name};

/// Value of `volumeMode` for block devices.
pub const BLOCK_MODE: &str = "Block";

/// Claim that a volume of a pod refers to. It is in the namespace of the pod.
#[derive(Clone, Debug)]
pub struct PodClaim<'a> {
    /// Name of the claim.
    pub name: Cow<'a, str>,
    /// Whether the volume is a generic ephemeral volume. The pod may use such a claim only if it is its controller.
    pub is_ephemeral: bool,
    /// Volume in the spec of the pod.
    pub volume: &'a Volume,
}

/// Reason why a volume does not satisfy a claim. `Display` returns the message of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Mismatch {
    /// The volume is being deleted.
    #[error("the volume is marked for deletion")]
    Terminating,
    /// The volume is smaller than the request.
    #[error("requested PV is too small")]
    TooSmall,
    /// The StorageClasses differ.
    #[error("storageClassName does not match")]
    StorageClass,
    /// The VolumeAttributesClasses differ.
    #[error("volumeAttributesClassName does not match")]
    AttributesClass,
    /// One is a block device and the other a file system.
    #[error("incompatible volumeMode")]
    VolumeMode,
    /// The volume lacks an access mode of the claim.
    #[error("incompatible accessMode")]
    AccessMode,
    /// The selector of the claim does not select the volume.
    #[error("labels do not match the selector")]
    Selector,
}

/// Returns the claims of a pod.
pub fn pod_claims(pod: &Pod) -> impl Iterator<Item = PodClaim<'_>> {
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(move |volume| {
        let name = match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(source), _) => Cow::Borrowed(source.claim_name.as_str()),
            (None, Some(_)) => Cow::Owned(ephemeral_claim_name(pod.name(), &volume.name)),
            (None, None) => return None,
        };
        Some(PodClaim {
            name,
            is_ephemeral: volume.ephemeral.is_some(),
            volume,
        })
    })
}

/// Returns the keys of the claims of a pod.
pub fn pod_claim_keys(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    pod_claims(pod).map(|claim| ObjectKey::new(pod.namespace(), &*claim.name))
}

/// Returns whether a pod uses a claim of its namespace. A pod that is shut down does not use its ephemeral claims: in a
/// foreground deletion, it waits until they are gone.
pub fn uses_claim(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    pod_claims(pod).any(|used| {
        used.name == claim.name()
            && (!used.is_ephemeral || (!is_shut_down(pod) && claim.is_controlled_by(pod.uid())))
    })
}

/// Returns whether a deleted claim stays because of a pod. A pod without a node does not count: no kubelet starts a pod
/// whose claim is being deleted.
pub fn blocks_deletion(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    node_name(pod).is_some() && uses_claim(pod, claim)
}

/// Returns the message for a claim that has the name of a pod's ephemeral volume, but another owner.
pub fn foreign_claim_message(pod: &ObjectKey, claim: &str) -> String {
    format!(
        "PVC {}/{claim} was not created for pod {pod} (pod is not owner)",
        pod.namespace
    )
}

/// Returns whether claims of a class are only bound when a pod that uses them is scheduled.
pub fn waits_for_first_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Returns the newest default class.
pub fn default_class<'a>(
    classes: impl Iterator<Item = &'a StorageClass>,
) -> Option<&'a StorageClass> {
    let defaults = classes.filter(|class| {
        IS_DEFAULT_CLASS
            .iter()
            .any(|key| class.annotation(key) == Some("true"))
    });
    defaults.min_by_key(|class| Reverse(class.creation_timestamp()))
}

/// Returns the class that provisions for claims with this class name.
///
/// One of [`DEFAULT_CLASS_ALIASES`] that does not exist stands for a default class of the built-in provisioner. Other
/// provisioners look up the name themselves, so a controller creates a copy of their class.
pub fn find_class<'a>(
    name: &str,
    classes: impl Iterator<Item = &'a StorageClass>,
) -> Option<&'a StorageClass> {
    let mut others = Vec::new();
    for class in classes {
        if class.name() == name {
            return Some(class);
        }
        others.push(class);
    }
    let default = default_class(others.into_iter());
    default
        .filter(|class| DEFAULT_CLASS_ALIASES.contains(&name) && class.provisioner == LOCAL_DRIVER)
}

/// Returns a quantity in bytes, rounded up; 0 if it is invalid.
pub fn bytes(quantity: &Quantity) -> i64 {
    quantity
        .0
        .parse::<api::quantity::Quantity>()
        .map_or(0, |quantity| quantity.value())
}

/// Returns the entry `storage` of a resource list in bytes; 0 if it is missing.
pub fn storage_bytes(resources: Option<&BTreeMap<String, Quantity>>) -> i64 {
    resources
        .and_then(|resources| resources.get("storage"))
        .map_or(0, bytes)
}

fn non_empty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

// === claims ===

/// Returns the StorageClass of a claim. `Some("")` requests a volume without a class, `None` the default class.
pub fn claim_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim
        .annotation(BETA_STORAGE_CLASS)
        .or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
}

/// Returns the requested size of a claim.
pub fn requested_bytes(claim: &PersistentVolumeClaim) -> i64 {
    storage_bytes(
        claim
            .spec
            .as_ref()
            .and_then(|spec| spec.resources.as_ref()?.requests.as_ref()),
    )
}

/// Returns the node for which the volume of a claim must be provisioned.
pub fn selected_node(claim: &PersistentVolumeClaim) -> Option<&str> {
    non_empty(claim.annotation(SELECTED_NODE))
}

/// Returns the volume that a claim names. Users can name any volume: check [`is_bound_to`] before using it.
pub fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    non_empty(claim.spec.as_ref()?.volume_name.as_deref())
}

/// Returns the volume that a claim names, if the claim has the annotation of a completed binding.
pub fn bound_volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotation(BIND_COMPLETED).and(volume_name(claim))
}

/// Returns the phase of a claim: `Pending`, `Bound` or `Lost`.
pub fn claim_phase(claim: &PersistentVolumeClaim) -> &str {
    claim
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or("Pending")
}

/// Returns the access modes that a claim requests.
pub fn claim_access_modes(claim: &PersistentVolumeClaim) -> &[String] {
    claim
        .spec
        .as_ref()
        .and_then(|spec| spec.access_modes.as_deref())
        .unwrap_or_default()
}

/// Returns whether a claim requests a block device, and not a file system.
pub fn requests_block(claim: &PersistentVolumeClaim) -> bool {
    claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_mode.as_deref())
        == Some(BLOCK_MODE)
}

// === volumes ===

/// Returns whether a volume is a block device, and not a file system.
pub fn is_block(volume: &PersistentVolume) -> bool {
    volume
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_mode.as_deref())
        == Some(BLOCK_MODE)
}

/// Returns what happens to a volume after its release: `Retain`, `Delete` or `Recycle`.
pub fn reclaim_policy(volume: &PersistentVolume) -> &str {
    volume
        .spec
        .as_ref()
        .and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref())
        .unwrap_or("Retain")
}

/// Returns whether the phase of a volume says that its claim is gone.
pub fn is_released(volume: &PersistentVolume) -> bool {
    matches!(volume_phase(volume), "Released" | "Failed")
}

/// Returns the StorageClass of a volume; empty if it has none.
pub fn volume_class(volume: &PersistentVolume) -> &str {
    let in_spec = || volume.spec.as_ref()?.storage_class_name.as_deref();
    volume
        .annotation(BETA_STORAGE_CLASS)
        .or_else(in_spec)
        .unwrap_or_default()
}

/// Returns the size of a volume.
pub fn capacity_bytes(volume: &PersistentVolume) -> i64 {
    storage_bytes(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

/// Returns the phase of a volume: `Pending`, `Available`, `Bound`, `Released` or `Failed`.
pub fn volume_phase(volume: &PersistentVolume) -> &str {
    volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or("Pending")
}

/// Returns the access modes that a volume supports.
pub fn volume_access_modes(volume: &PersistentVolume) -> &[String] {
    volume
        .spec
        .as_ref()
        .and_then(|spec| spec.access_modes.as_deref())
        .unwrap_or_default()
}

/// Returns the driver and handle of a CSI volume.
pub fn csi_source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// Returns the [`unique_volume_name`] of a CSI volume. Several PersistentVolumes can have the same one.
pub fn unique_name(volume: &PersistentVolume) -> Option<String> {
    csi_source(volume).map(|source| unique_volume_name(&source.driver, &source.volume_handle))
}

/// Compiles the node affinity of a volume.
pub fn volume_node_affinity(volume: &PersistentVolume) -> RequiredNodeAffinity {
    let required = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let terms = required.map(|selector| {
        selector
            .node_selector_terms
            .iter()
            .filter_map(node_selector_term)
            .collect()
    });
    RequiredNodeAffinity {
        node_selector: BTreeMap::new(),
        terms,
    }
}

/// Returns the reference to the claim for which a volume is reserved.
pub fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// Returns the key of the claim for which a volume is reserved.
pub fn claim_key(volume: &PersistentVolume) -> Option<ObjectKey> {
    let claim = claim_ref(volume)?;
    Some(ObjectKey::new(
        claim.namespace.as_deref().unwrap_or_default(),
        claim.name.as_deref().unwrap_or_default(),
    ))
}

/// Returns the uid of the claim for which a volume is reserved. Administrators reserve volumes by name only.
pub fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    non_empty(claim_ref(volume)?.uid.as_deref())
}

// === matching ===

/// Returns whether any claim may get the volume.
pub fn is_available(volume: &PersistentVolume) -> bool {
    claim_ref(volume).is_none() && volume_phase(volume) == "Available"
}

/// Returns whether `claimRef` of a volume names this claim, with its uid or without one.
pub fn is_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    claim_ref(volume).is_some_and(|reference| {
        reference.name == claim.metadata.name && reference.namespace == claim.metadata.namespace
    }) && claim_uid(volume).is_none_or(|uid| uid == claim.uid())
}

/// Returns whether a volume and a claim refer to each other.
pub fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim) == Some(volume.name()) && claim_uid(volume) == Some(claim.uid())
}

/// Checks whether a volume satisfies a claim. The class does not matter if the volume is reserved for the claim, and
/// the selector does not matter if either of them names the other.
///
/// # Errors
/// Returns the first requirement that the volume does not meet.
pub fn check_match(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<(), Mismatch> {
    let require = |holds: bool, mismatch: Mismatch| if holds { Ok(()) } else { Err(mismatch) };
    let (Some(offer), Some(request)) = (&volume.spec, &claim.spec) else {
        return Err(Mismatch::TooSmall);
    };
    let is_reserved = is_reserved_for(volume, claim);
    require(!volume.is_terminating(), Mismatch::Terminating)?;
    require(
        is_reserved || volume_class(volume) == claim_class(claim).unwrap_or_default(),
        Mismatch::StorageClass,
    )?;
    require(
        capacity_bytes(volume) >= requested_bytes(claim),
        Mismatch::TooSmall,
    )?;
    let attributes = non_empty(request.volume_attributes_class_name.as_deref());
    require(
        non_empty(offer.volume_attributes_class_name.as_deref()) == attributes,
        Mismatch::AttributesClass,
    )?;
    require(
        offer.volume_mode == request.volume_mode,
        Mismatch::VolumeMode,
    )?;
    let modes = volume_access_modes(volume);
    require(
        claim_access_modes(claim)
            .iter()
            .all(|mode| modes.contains(mode)),
        Mismatch::AccessMode,
    )?;
    if is_reserved || volume_name(claim).is_some() || request.selector.is_none() {
        return Ok(());
    }
    let no_labels = BTreeMap::new();
    let labels = volume.metadata.labels.as_ref().unwrap_or(&no_labels);
    require(
        label_selector(request.selector.as_ref()).matches(labels),
        Mismatch::Selector,
    )
}

/// Returns the sort key for volumes that satisfy a claim: the best one has the fewest access modes, then the smallest
/// size.
pub fn match_rank(volume: &PersistentVolume) -> (usize, i64) {
    (volume_access_modes(volume).len(), capacity_bytes(volume))
}

/// Returns the `claimRef` that reserves a volume for a claim.
pub fn reference_to(claim: &PersistentVolumeClaim) -> ObjectReference {
    ObjectReference {
        resource_version: claim.metadata.resource_version.clone(),
        ..claim.object_ref(&())
    }
}

/// Returns the merge patch that reserves a volume for a claim. Send it with the resourceVersion of the volume, so that
/// only one claim gets the volume.
pub fn reservation_patch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Value {
    let mut patch = json!({"spec": {"claimRef": reference_to(claim)}});
    if !is_reserved_for(volume, claim) {
        patch["metadata"] = json!({"annotations": {BOUND_BY_CONTROLLER: "yes"}});
    }
    patch
}
