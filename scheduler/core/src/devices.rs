//! Dynamic Resource Allocation: the cached ResourceClaims, ResourceSlices, DeviceClasses and
//! DeviceTaintRules, and the allocations that the scheduler has decided but not yet seen. See
//! `docs/adr/044-dynamic-resource-allocation.md`.
//!
//! An *allocation* assigns devices to a claim. A *reservation* is the series of writes that stores
//! the allocation, if necessary, and adds one pod to the claim's consumers. For each pod:
//!
//! 1. [`DeviceCache::decide`] searches each node for devices that satisfy the pod's claims.
//! 2. [`DeviceCache::assume`] allocates the devices of the selected node in the cache.
//! 3. The caller writes each [`Reservation`], and then calls [`DeviceCache::finish`].
//!
//! The devices of an assumed allocation count as used until no reservation can write it any more,
//! and the cached claim shows the result of all writes. So a lagging watch cannot cause a device to
//! be allocated twice.

mod allocation;
mod capacity;
mod decision;
mod extended;
mod inventory;
mod reasons;
mod request;
mod reservation;
mod search;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::json::{ToJson, to_value};
use api_typed::object::{Object, ObjectKey};
use client_core::reflector::CacheChange;
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use serde_json::Value;

pub(crate) use self::decision::{DeviceDecision, RanksByNode};
pub use self::extended::ExtendedClaim;
use self::inventory::Inventory;
pub(crate) use self::reasons::CLAIM_UNAVAILABLE;
pub use self::reservation::{ClaimPatch, Reservation, ReservationError};
use crate::pod::PodInfo;

/// Number of kinds in [`DeviceChange`].
const KIND_COUNT: usize = 4;

/// Change of an object of Dynamic Resource Allocation.
pub enum DeviceChange {
    /// Change of a ResourceClaim.
    Claim(CacheChange<ResourceClaim>),
    /// Change of a ResourceSlice.
    Slice(CacheChange<ResourceSlice>),
    /// Change of a DeviceClass.
    Class(CacheChange<DeviceClass>),
    /// Change of a DeviceTaintRule.
    TaintRule(CacheChange<DeviceTaintRule>),
}

/// Pods that a change may have made schedulable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceEvent {
    /// No pod.
    None,
    /// The pods that use this claim.
    Claim(ObjectKey),
    /// All pods with claims.
    All,
}

/// Objects and assumed allocations. Empty until a pod with claims is pending.
#[derive(Debug, Default)]
pub(crate) struct DeviceCache {
    /// Kinds that have been listed.
    synced_kinds: BTreeSet<&'static str>,
    /// All claims, including claims for extended resources that are still being created. These have
    /// no UID until the watch reports them.
    claims: BTreeMap<ObjectKey, CachedClaim>,
    /// Revision at which the informer last listed all claims again, or 0 if it never had to.
    relisted_at: u64,
    slices: BTreeMap<ObjectKey, Arc<Value>>,
    classes: BTreeMap<ObjectKey, Arc<Value>>,
    /// Names of the classes by extended resource.
    class_names: BTreeMap<String, String>,
    taint_rules: BTreeMap<ObjectKey, Arc<Value>>,
    /// Devices of the slices; `None` after a change, until a decision needs them.
    inventory: Option<Inventory>,
    /// Reservations of assumed pods that are not being written yet, by pod.
    unwritten_reservations: BTreeMap<ObjectKey, Vec<Reservation>>,
    /// Writes for the extended resources of the same pods.
    pub(crate) unwritten_extended: BTreeMap<ObjectKey, ExtendedClaim>,
    /// Result of the last call of [`DeviceCache::decide`], or `None` if that pod uses no claims.
    pub(crate) decision: Option<DeviceDecision>,
}

#[derive(Debug)]
struct CachedClaim {
    object: Arc<ResourceClaim>,
    /// `spec.devices`.
    spec: Value,
    /// `status.allocation`; null if there is none.
    allocation: Value,
    assumed: Option<AssumedAllocation>,
}

/// Allocation that has been, or may still be, written. Its devices count as used.
#[derive(Debug)]
struct AssumedAllocation {
    allocation: Value,
    /// Number of unfinished reservations that may write the allocation.
    writers: usize,
    /// First revision of the claim that shows the result of all finished writes.
    settled_at: u64,
}

// === impl DeviceEvent ===

impl DeviceEvent {
    /// Whether the change concerns a pod.
    pub fn may_help(&self, pod: &PodInfo) -> bool {
        match self {
            Self::None => false,
            Self::Claim(key) => {
                key.namespace == pod.key.namespace
                    && pod
                        .device_claims
                        .iter()
                        .any(|entry| entry.claim.as_deref() == Some(&*key.name))
            }
            Self::All => true,
        }
    }
}

// === impl DeviceCache ===

impl DeviceCache {
    /// Applies a change from an informer.
    pub(crate) fn apply(&mut self, change: &DeviceChange) -> DeviceEvent {
        match change {
            DeviceChange::Claim(CacheChange::Applied { new, .. }) => return self.set_claim(new),
            DeviceChange::Claim(CacheChange::Deleted { last }) => {
                let removed = self.claims.remove(&last.key());
                let had_devices =
                    removed.is_some_and(|claim| !claim.effective_allocation().is_null());
                return if had_devices {
                    DeviceEvent::All
                } else {
                    DeviceEvent::None
                };
            }
            DeviceChange::Claim(CacheChange::Relisted { resource_version }) => {
                let revision = resource_version.parse().unwrap_or(0);
                self.relisted_at = revision;
                self.claims
                    .retain(|_, claim| !claim.will_never_be_seen(revision));
            }
            DeviceChange::Claim(CacheChange::Synced) => {
                self.synced_kinds.insert("claims");
            }
            DeviceChange::Class(change) => {
                apply_change(&mut self.classes, change);
                self.record_sync("classes", change);
                self.class_names = extended::class_names(&self.classes);
            }
            DeviceChange::Slice(change) => {
                apply_change(&mut self.slices, change);
                self.record_sync("slices", change);
                self.inventory = None;
            }
            DeviceChange::TaintRule(change) => {
                apply_change(&mut self.taint_rules, change);
                self.record_sync("rules", change);
                self.inventory = None;
            }
        }
        DeviceEvent::All
    }

    fn record_sync<K>(&mut self, kind: &'static str, change: &CacheChange<K>) {
        if matches!(change, CacheChange::Synced) {
            self.synced_kinds.insert(kind);
        }
    }

    /// Returns whether the first list of every kind is complete.
    fn is_synced(&self) -> bool {
        self.synced_kinds.len() == KIND_COUNT
    }

    fn set_claim(&mut self, object: &Arc<ResourceClaim>) -> DeviceEvent {
        let key = object.key();
        let json = json_of::<ResourceClaim>(object);
        let mut claim = CachedClaim {
            object: Arc::clone(object),
            spec: json["spec"]["devices"].clone(),
            allocation: json["status"]["allocation"].clone(),
            assumed: None,
        };

        let mut has_released = false;
        if let Some(old) = self.claims.remove(&key) {
            has_released = !old.allocation.is_null() && old.allocation != claim.allocation;
            if may_be_same_claim(old.object.uid(), object.uid()) {
                claim.assumed = old.assumed;
            }
        }
        has_released |= claim.expire_assumed();

        self.claims.insert(key.clone(), claim);
        if has_released {
            DeviceEvent::All
        } else {
            DeviceEvent::Claim(key)
        }
    }

    /// Returns the reservations of an assumed pod. Pass each to [`DeviceCache::finish`] afterwards.
    pub(crate) fn take_reservations(&mut self, pod: &ObjectKey) -> Vec<Reservation> {
        self.unwritten_reservations.remove(pod).unwrap_or_default()
    }

    /// Ends a reservation, whether or not it was written. Returns whether devices have become free.
    pub(crate) fn finish(&mut self, reservation: &Reservation) -> bool {
        let Some(claim) = self.claims.get_mut(&reservation.claim) else {
            return false;
        };
        if !reservation.allocates || !may_be_same_claim(claim.object.uid(), &reservation.claim_uid)
        {
            return false;
        }

        if let Some(assumed) = &mut claim.assumed {
            assumed.writers = assumed.writers.saturating_sub(1);
            assumed.settled_at = assumed.settled_at.max(reservation.settled_at);
        }

        if claim.will_never_be_seen(self.relisted_at) {
            self.claims.remove(&reservation.claim);
            return true;
        }
        claim.expire_assumed()
    }

    /// Ends the reservations of a pod that are not being written. Returns whether devices have
    /// become free.
    pub(crate) fn remove_pod(&mut self, pod: &ObjectKey) -> bool {
        self.unwritten_extended.remove(pod);
        let mut has_released = false;
        for reservation in self.take_reservations(pod) {
            has_released |= self.finish(&reservation);
        }
        has_released
    }
}

// === impl CachedClaim ===

impl CachedClaim {
    /// Returns the stored allocation, or else the assumed allocation, or else null.
    fn effective_allocation(&self) -> &Value {
        match &self.assumed {
            Some(assumed) if self.allocation.is_null() => &assumed.allocation,
            _ => &self.allocation,
        }
    }

    /// Returns whether this is a claim for extended resources that the watch has not reported, and
    /// never will with an allocation. Either no allocation was written, or the claim was deleted
    /// before the last list.
    fn will_never_be_seen(&self, relisted_at: u64) -> bool {
        self.object.uid().is_empty()
            && self
                .assumed
                .as_ref()
                .is_none_or(|assumed| assumed.is_settled(relisted_at))
    }

    /// Drops the assumed allocation once the cached claim shows the result of all writes. Returns
    /// `true` if the allocation was not stored, so that its devices are free again.
    fn expire_assumed(&mut self) -> bool {
        let revision = self.object.revision().unwrap_or(0);
        match self.assumed.take_if(|assumed| assumed.is_settled(revision)) {
            Some(expired) => !reservation::has_same_devices(&expired.allocation, &self.allocation),
            None => false,
        }
    }
}

// === impl AssumedAllocation ===

impl AssumedAllocation {
    /// Returns whether all writes have finished, and are visible at `revision`.
    fn is_settled(&self, revision: u64) -> bool {
        self.writers == 0 && self.settled_at <= revision
    }
}

/// Returns whether two UIDs can belong to the same claim. The UID is empty while a claim is being
/// created.
fn may_be_same_claim(left: &str, right: &str) -> bool {
    left == right || left.is_empty() || right.is_empty()
}

fn json_of<K: ToJson>(object: &K) -> Value {
    // Kubernetes types can always be encoded.
    to_value(object).unwrap_or_default()
}

/// Applies a change to the cached objects of a kind.
fn apply_change<K: Object + ToJson>(
    objects: &mut BTreeMap<ObjectKey, Arc<Value>>,
    change: &CacheChange<K>,
) {
    match change {
        CacheChange::Applied { new, .. } => {
            objects.insert(new.key(), Arc::new(json_of::<K>(new)));
        }
        CacheChange::Deleted { last } => {
            objects.remove(&last.key());
        }
        CacheChange::Synced | CacheChange::Relisted { .. } => {}
    }
}
