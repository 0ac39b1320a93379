//! Dynamic Resource Allocation: the cached ResourceClaims, ResourceSlices, DeviceClasses and DeviceTaintRules, and the
//! allocations that the scheduler has decided but not yet seen. See `docs/adr/044-dynamic-resource-allocation.md`.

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

pub(crate) use self::decision::DeviceDecision;
pub use self::extended::ExtendedClaim;
use self::inventory::Inventory;
pub(crate) use self::reasons::CLAIM_UNAVAILABLE;
pub use self::reservation::{ClaimPatch, Reservation, ReservationError};
use crate::pod::PodInfo;

/// Number of kinds in [`DeviceChange`].
const KINDS: usize = 4;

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
    synced: BTreeSet<&'static str>,
    /// Also has the claims that are being created for extended resources. They have no uid until they are seen.
    claims: BTreeMap<ObjectKey, CachedClaim>,
    /// Revision of the last repeated list of claims.
    relisted_at: u64,
    slices: BTreeMap<ObjectKey, Arc<Value>>,
    classes: BTreeMap<ObjectKey, Arc<Value>>,
    /// Names of the classes by extended resource.
    class_names: BTreeMap<String, String>,
    taint_rules: BTreeMap<ObjectKey, Arc<Value>>,
    /// Devices of the slices; `None` after a change, until a decision needs them.
    inventory: Option<Inventory>,
    /// Reservations of assumed pods that are not being written yet, by pod.
    unwritten: BTreeMap<ObjectKey, Vec<Reservation>>,
    /// Writes for the extended resources of the same pods.
    pub(crate) unwritten_extended: BTreeMap<ObjectKey, ExtendedClaim>,
    /// Result for the pod that was prepared last, if it has claims.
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
    /// Number of reservations that may write it.
    writers: usize,
    /// Revision of the claim from which on the cached claim shows the result of all finished writes.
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
                        .any(|it| it.claim.as_deref() == Some(&*key.name))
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
            DeviceChange::Claim(CacheChange::Synced) => self.synced.extend(["claims"]),
            DeviceChange::Class(change) => {
                self.synced
                    .extend(store(&mut self.classes, change, "classes"));
                self.class_names = extended::class_names(&self.classes);
            }
            DeviceChange::Slice(change) => {
                self.inventory = None;
                self.synced
                    .extend(store(&mut self.slices, change, "slices"));
            }
            DeviceChange::TaintRule(change) => {
                self.inventory = None;
                self.synced
                    .extend(store(&mut self.taint_rules, change, "rules"));
            }
        }
        DeviceEvent::All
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
            claim.assumed = old
                .assumed
                .filter(|_| may_be_same(old.object.uid(), object.uid()));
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
        self.unwritten.remove(pod).unwrap_or_default()
    }

    /// Ends a reservation, whether or not it was written. Returns whether devices have become free.
    pub(crate) fn finish(&mut self, reservation: &Reservation) -> bool {
        let claim = self.claims.get_mut(&reservation.claim);
        let Some(claim) = claim.filter(|it| {
            reservation.allocates && may_be_same(it.object.uid(), &reservation.claim_uid)
        }) else {
            return false;
        };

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

    /// Ends the reservations of a pod that are not being written. Returns whether devices have become free.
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
    /// Returns the allocation that a pod gets: the stored one, or else the assumed one. Null if there is none.
    fn effective_allocation(&self) -> &Value {
        match &self.assumed {
            Some(assumed) if self.allocation.is_null() => &assumed.allocation,
            _ => &self.allocation,
        }
    }

    /// Whether this claim for extended resources has not been seen, and no event will bring it with an allocation: it
    /// got none, or it was deleted before a list.
    fn will_never_be_seen(&self, relisted_at: u64) -> bool {
        self.object.uid().is_empty()
            && self
                .assumed
                .as_ref()
                .is_none_or(|it| it.writers == 0 && it.settled_at <= relisted_at)
    }

    /// Drops the assumed allocation once the cached claim shows what became of it. Returns whether it was not stored.
    fn expire_assumed(&mut self) -> bool {
        let revision = self.object.revision().unwrap_or(0);
        let expired = self
            .assumed
            .take_if(|it| it.writers == 0 && it.settled_at <= revision);
        expired.is_some_and(|it| !reservation::has_same_devices(&it.allocation, &self.allocation))
    }
}

/// Whether two uids can be those of one claim. That of a claim which is being created is empty.
fn may_be_same(one: &str, other: &str) -> bool {
    one == other || one.is_empty() || other.is_empty()
}

fn json_of<K: ToJson>(object: &K) -> Value {
    // Kubernetes types can always be encoded.
    to_value(object).unwrap_or_default()
}

/// Applies a change to the objects of a kind. Returns `kind` if its first list is complete.
fn store<K: Object + ToJson>(
    objects: &mut BTreeMap<ObjectKey, Arc<Value>>,
    change: &CacheChange<K>,
    kind: &'static str,
) -> Option<&'static str> {
    match change {
        CacheChange::Applied { new, .. } => {
            drop(objects.insert(new.key(), Arc::new(json_of::<K>(new))))
        }
        CacheChange::Deleted { last } => drop(objects.remove(&last.key())),
        CacheChange::Synced => return Some(kind),
        CacheChange::Relisted { .. } => {}
    }
    None
}
