//! Claims, volumes and the other storage objects that affect scheduling, including assumed
//! reservations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::node_affinity::RequiredNodeAffinity;
use api::selector::LabelSelector;
use api_typed::component::label_selector;
use api_typed::object::{Object, ObjectKey};
use api_typed::storage::{
    bound_volume_name, bytes, claim_class, claim_key, find_class, is_reserved_for,
    volume_node_affinity,
};
use client_core::reflector::CacheChange;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};

use crate::pod::PodInfo;

type NodeName = String;
type AttachmentName = String;
type VolumeName = String;

/// Object of one of the storage kinds that the scheduler watches.
#[derive(Clone, Debug)]
pub enum StorageObject {
    /// PersistentVolumeClaim.
    Claim(Arc<PersistentVolumeClaim>),
    /// PersistentVolume.
    Volume(Arc<PersistentVolume>),
    /// StorageClass.
    Class(Arc<StorageClass>),
    /// CSIDriver.
    Driver(Arc<CSIDriver>),
    /// CSINode.
    CsiNode(Arc<CSINode>),
    /// CSIStorageCapacity.
    Capacity(Arc<CSIStorageCapacity>),
    /// VolumeAttachment.
    Attachment(Arc<VolumeAttachment>),
}

/// Change of a storage object.
#[derive(Clone, Debug)]
pub struct StorageChange {
    /// Latest state of the object.
    pub object: StorageObject,
    /// Whether the object was deleted.
    pub is_deleted: bool,
}

/// Storage objects of the cluster.
#[derive(Debug, Default)]
pub(crate) struct StorageCache {
    claims: BTreeMap<ObjectKey, Assumable<Arc<PersistentVolumeClaim>>>,
    volumes: BTreeMap<String, Assumable<VolumeInfo>>,
    /// Pairs of a claim and the name of a volume that is reserved for it. The claim is `None` for
    /// volumes without a `claimRef`.
    reservations: BTreeSet<(Option<ObjectKey>, String)>,
    classes: BTreeMap<String, Arc<StorageClass>>,
    pub(crate) drivers: BTreeMap<String, Arc<CSIDriver>>,
    pub(crate) csi_nodes: BTreeMap<String, Arc<CSINode>>,
    pub(crate) capacities: BTreeMap<ObjectKey, Capacity>,
    /// Name of the attached volume, by node and by the name of the attachment.
    attachments: BTreeMap<(NodeName, AttachmentName), VolumeName>,
    /// Number of placed pods that use each claim.
    pods_per_claim: BTreeMap<ObjectKey, usize>,
    /// Pairs of a claim and the UID of a placed pod that transfers its files, and needs it alone.
    transfers: BTreeSet<(ObjectKey, String)>,
}

/// State of an object, and the state that it will have after a write of the scheduler.
#[derive(Debug)]
struct Assumable<T> {
    observed: T,
    /// Dropped when the watch reports another revision. The write requires the observed revision,
    /// so it has either happened by then, or never will.
    assumed: Option<T>,
}

/// Volume with its compiled node affinity.
#[derive(Debug)]
pub(crate) struct VolumeInfo {
    pub(crate) object: Arc<PersistentVolume>,
    pub(crate) affinity: RequiredNodeAffinity,
}

/// Storage that a driver can provision for some nodes.
#[derive(Debug)]
pub(crate) struct Capacity {
    pub(crate) class: String,
    pub(crate) nodes: LabelSelector,
    /// Free bytes.
    pub(crate) free: i64,
    /// Size of the largest volume that can be provisioned, in bytes.
    pub(crate) max_volume: i64,
}

// === impl StorageChange ===

impl StorageChange {
    /// Converts a change that an informer reports. `None` if no object has changed.
    pub fn from_cache_change<K>(
        change: CacheChange<K>,
        variant: fn(Arc<K>) -> StorageObject,
    ) -> Option<Self> {
        match change {
            CacheChange::Applied { new, .. } => Some(Self {
                object: variant(new),
                is_deleted: false,
            }),
            CacheChange::Deleted { last } => Some(Self {
                object: variant(last),
                is_deleted: true,
            }),
            CacheChange::Synced | CacheChange::Relisted { .. } => None,
        }
    }

    /// Returns whether the change may make a pod schedulable that was rejected because of its
    /// volumes.
    pub fn may_help(&self, pod: &PodInfo) -> bool {
        let uses = |key: ObjectKey| pod.claims.iter().any(|claim| claim.key == key);
        match &self.object {
            StorageObject::Claim(claim) => uses(claim.key()),
            // A volume can help if it is free, or reserved for a claim of this pod.
            StorageObject::Volume(volume) => claim_key(volume).is_none_or(uses),
            // A deleted attachment no longer counts against the volume limit of its node.
            StorageObject::Attachment(_) => self.is_deleted,
            StorageObject::Class(_)
            | StorageObject::Driver(_)
            | StorageObject::CsiNode(_)
            | StorageObject::Capacity(_) => true,
        }
    }

    /// Inserts the value, or removes the key if the object was deleted.
    fn apply_to<K: Ord, V>(&self, map: &mut BTreeMap<K, V>, key: K, value: V) {
        if self.is_deleted {
            map.remove(&key);
        } else {
            map.insert(key, value);
        }
    }
}

// === impl StorageCache ===

impl StorageCache {
    pub(crate) fn apply(&mut self, change: &StorageChange) {
        match &change.object {
            StorageObject::Claim(claim) => {
                change.apply_to(&mut self.claims, claim.key(), Assumable::new(claim.clone()));
            }
            StorageObject::Volume(volume) => self.update_volume(volume.name(), |volumes| {
                let info = VolumeInfo::new(volume.clone());
                change.apply_to(volumes, volume.name().to_owned(), Assumable::new(info));
            }),
            StorageObject::Class(class) => {
                change.apply_to(&mut self.classes, class.name().to_owned(), class.clone());
            }
            StorageObject::Driver(driver) => {
                change.apply_to(&mut self.drivers, driver.name().to_owned(), driver.clone());
            }
            StorageObject::CsiNode(node) => {
                change.apply_to(&mut self.csi_nodes, node.name().to_owned(), node.clone());
            }
            StorageObject::Capacity(capacity) => {
                change.apply_to(
                    &mut self.capacities,
                    capacity.key(),
                    Capacity::new(capacity),
                );
            }
            StorageObject::Attachment(attachment) => {
                let spec = &attachment.spec;
                let key = (spec.node_name.clone(), attachment.name().to_owned());
                let volume = spec
                    .source
                    .persistent_volume_name
                    .clone()
                    .unwrap_or_default();
                change.apply_to(&mut self.attachments, key, volume);
            }
        }
    }

    pub(crate) fn claim(&self, key: &ObjectKey) -> Option<&PersistentVolumeClaim> {
        self.claims.get(key).map(|claim| claim.latest().as_ref())
    }

    pub(crate) fn volume(&self, name: &str) -> Option<&VolumeInfo> {
        self.volumes.get(name).map(Assumable::latest)
    }

    pub(crate) fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<&StorageClass> {
        find_class(
            claim_class(claim)?,
            self.classes.values().map(AsRef::as_ref),
        )
    }

    /// Returns the volume of a bound claim.
    pub(crate) fn volume_of(&self, claim: &PersistentVolumeClaim) -> Option<&VolumeInfo> {
        self.volume(bound_volume_name(claim)?)
    }

    /// Returns the volumes that are reserved for a claim.
    pub(crate) fn reserved_for<'a>(
        &'a self,
        claim: &'a PersistentVolumeClaim,
    ) -> impl Iterator<Item = &'a VolumeInfo> {
        // The index only has the namespace and name of a claim. The filter also checks the UID,
        // which excludes volumes that are reserved for an earlier claim with the same name.
        self.with_claim_ref(Some(claim.key()))
            .filter(|volume| is_reserved_for(&volume.object, claim))
    }

    /// Returns the volumes whose `claimRef` names `claim`. For `None`, returns the volumes without
    /// a `claimRef`.
    pub(crate) fn with_claim_ref(
        &self,
        claim: Option<ObjectKey>,
    ) -> impl Iterator<Item = &VolumeInfo> {
        let entries = self.reservations.range((claim.clone(), String::new())..);
        entries
            .take_while(move |(claim_ref, _)| *claim_ref == claim)
            .filter_map(|(_, name)| self.volume(name))
    }

    /// Returns the volumes that have an attachment on a node.
    pub(crate) fn attached_to<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a VolumeInfo> {
        let entries = self.attachments.range((node.to_owned(), String::new())..);
        entries
            .take_while(move |((node_name, _), _)| node_name == node)
            .filter_map(|(_, volume)| self.volume(volume))
    }

    /// Returns whether a placed pod uses a claim.
    pub(crate) fn is_used(&self, claim: &ObjectKey) -> bool {
        self.pods_per_claim.contains_key(claim)
    }

    /// Returns whether a placed pod needs a claim alone, to transfer its files.
    pub(crate) fn is_transferred(&self, claim: &ObjectKey) -> bool {
        self.transfers.iter().any(|(key, _)| key == claim)
    }

    pub(super) fn add_user(&mut self, pod: &PodInfo) {
        for claim in &pod.claims {
            *self.pods_per_claim.entry(claim.key.clone()).or_default() += 1;
            if pod.is_exclusive_transfer() {
                self.transfers.insert((claim.key.clone(), pod.uid.clone()));
            }
        }
    }

    pub(super) fn remove_user(&mut self, pod: &PodInfo) {
        self.transfers.retain(|(_, uid)| *uid != pod.uid);
        for claim in &pod.claims {
            let Some(count) = self.pods_per_claim.get_mut(&claim.key) else {
                continue;
            };
            *count -= 1;
            if *count == 0 {
                self.pods_per_claim.remove(&claim.key);
            }
        }
    }

    /// Sets or removes the assumed state of a claim.
    pub(crate) fn assume_claim(&mut self, key: &ObjectKey, assumed: Option<PersistentVolumeClaim>) {
        if let Some(claim) = self.claims.get_mut(key) {
            claim.assumed = assumed.map(Arc::new);
        }
    }

    /// Sets or removes the assumed state of a volume.
    pub(crate) fn assume_volume(&mut self, name: &str, assumed: Option<PersistentVolume>) {
        self.update_volume(name, |volumes| {
            if let Some(volume) = volumes.get_mut(name) {
                volume.assumed = assumed.map(|assumed| VolumeInfo::new(Arc::new(assumed)));
            }
        });
    }

    /// Changes one volume, and updates its entry in `reservations`.
    fn update_volume(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut BTreeMap<String, Assumable<VolumeInfo>>),
    ) {
        if let Some(entry) = self.reservation_entry(name) {
            self.reservations.remove(&entry);
        }
        change(&mut self.volumes);
        if let Some(entry) = self.reservation_entry(name) {
            self.reservations.insert(entry);
        }
    }

    fn reservation_entry(&self, name: &str) -> Option<(Option<ObjectKey>, String)> {
        let volume = self.volume(name)?;
        Some((claim_key(&volume.object), name.to_owned()))
    }
}

// === impl Assumable ===

impl<T> Assumable<T> {
    fn new(observed: T) -> Self {
        Self {
            observed,
            assumed: None,
        }
    }

    fn latest(&self) -> &T {
        self.assumed.as_ref().unwrap_or(&self.observed)
    }
}

// === impl VolumeInfo ===

impl VolumeInfo {
    fn new(object: Arc<PersistentVolume>) -> Self {
        Self {
            affinity: volume_node_affinity(&object),
            object,
        }
    }
}

// === impl Capacity ===

impl Capacity {
    fn new(object: &CSIStorageCapacity) -> Self {
        let free = object.capacity.as_ref().map_or(0, bytes);
        Self {
            class: object.storage_class_name.clone(),
            nodes: label_selector(object.node_topology.as_ref()),
            free,
            max_volume: object.maximum_volume_size.as_ref().map_or(free, bytes),
        }
    }
}
