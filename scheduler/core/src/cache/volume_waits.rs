//! Pods that have a node, but are bound to it only when their claims are bound.
//!
//! The scheduler reserves existing volumes for these claims, or tells their provisioners the node.
//! The PersistentVolume binder then binds them. Meanwhile the pod is *assumed*: the cache
//! counts it on its node, so its resources stay reserved.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::component::storage::SELECTED_NODE;
use api_typed::object::{Object, ObjectKey, TypedObject};
use api_typed::storage::{
    bound_volume_name, claim_uid, reference_to, reservation_patch, selected_node,
};
use client_core::clock::MonotonicTime;
use client_core::object::ObjectRef;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use super::SchedulerCache;
use crate::cluster::StorageChange;
use crate::plugins::volume_binding::{Assignment, PodVolumes, UnusableClaim, usable_claim};
use crate::pod::PodInfo;

/// Time after which a waiting pod is scheduled again, like kube-scheduler's `bindTimeoutSeconds`.
const BIND_TIMEOUT: Duration = Duration::from_secs(600);

/// Pods that wait for their claims.
#[derive(Debug, Default)]
pub(super) struct VolumeWaits {
    pods: BTreeMap<ObjectKey, VolumeWait>,
    /// Earliest time at which a wait may end; `None` if no pod waits.
    next_check: Option<MonotonicTime>,
}

#[derive(Debug)]
struct VolumeWait {
    pod: Arc<PodInfo>,
    node: Arc<str>,
    deadline: MonotonicTime,
}

/// Merge patch of a claim or volume. It contains the resourceVersion that the decision is based on.
#[derive(Clone, Debug)]
pub struct VolumePatch {
    /// The claim or volume.
    pub target: ObjectRef,
    /// The patch.
    pub body: Value,
}

/// End of a pod's wait for its claims.
#[derive(Clone, Debug)]
pub struct VolumeWaitResult {
    /// The pod, which is still assumed unless it was deleted.
    pub pod: Arc<PodInfo>,
    /// Node that was selected for the pod.
    pub node: Arc<str>,
    /// `Ok` if the pod can be bound. Otherwise record an event, forget the pod, and schedule it
    /// again.
    pub result: Result<(), VolumeWaitError>,
}

/// Failure of a pod's wait for its claims, in the words of kube-scheduler's event.
#[derive(Clone, Debug, thiserror::Error)]
#[error("running PreBind plugin \"VolumeBinding\": binding volumes: {0}")]
pub struct VolumeWaitError(WaitFailure);

/// Why the claims of a pod were not bound.
#[derive(Clone, Debug, thiserror::Error)]
enum WaitFailure {
    #[error("timed out waiting for the claims to be bound")]
    TimedOut,
    #[error("pod does not exist any more")]
    PodDeleted,
    #[error("node {0:?} does not exist any more")]
    NodeDeleted(String),
    #[error(transparent)]
    Claim(#[from] UnusableClaim),
    #[error("pv {volume:?} node affinity doesn't match node {node:?}")]
    NodeAffinity { volume: String, node: String },
    #[error("provisioning failed for PVC {0:?}")]
    Provisioning(String),
}

// === impl SchedulerCache ===

impl SchedulerCache {
    /// Applies a change of a storage object.
    pub fn apply_storage(&mut self, change: &StorageChange) {
        self.cluster.storage.apply(change);
        self.volume_waits.check_soon();
    }

    /// Assumes the volumes for the unbound claims of a pod that was just scheduled. Returns `None`
    /// if the pod can be bound now. Otherwise send the patches, and wait until
    /// [`Self::poll_volume_waits`] returns the pod.
    pub fn assume_volumes(
        &mut self,
        pod: &Arc<PodInfo>,
        node: &Arc<str>,
        now: MonotonicTime,
    ) -> Option<Vec<VolumePatch>> {
        if pod.claims.is_empty() {
            return None;
        }
        let info = &self.cluster.node(node)?.info;
        let assignments = PodVolumes::new(&self.cluster.storage, pod)
            .assign(info)
            .ok()?;
        if assignments.is_empty() {
            return None;
        }

        // Reserve each existing volume for its claim, and select the node for each claim that needs
        // provisioning.
        let mut patches = Vec::new();
        let mut volumes = Vec::new();
        let mut claims = Vec::new();
        for Assignment { claim, volume, .. } in assignments {
            match volume.map(|volume| &*volume.object) {
                Some(volume) if claim_uid(volume).is_none() => {
                    patches.push(VolumePatch::new(volume, reservation_patch(volume, claim)));
                    let mut volume = PersistentVolume::clone(volume);
                    volume.spec.get_or_insert_default().claim_ref = Some(reference_to(claim));
                    volumes.push(volume);
                }
                None if selected_node(claim).is_none() => {
                    let patch =
                        json!({"metadata": {"annotations": {SELECTED_NODE: node.to_string()}}});
                    patches.push(VolumePatch::new(claim, patch));
                    let mut claim = PersistentVolumeClaim::clone(claim);
                    let annotations = claim.metadata.annotations.get_or_insert_default();
                    annotations.insert(SELECTED_NODE.into(), node.to_string());
                    claims.push(claim);
                }
                // The volume is reserved already, or its provisioning has begun.
                _ => {}
            }
        }

        // Later decisions must see these changes before the watches report them.
        let storage = &mut self.cluster.storage;
        for volume in volumes {
            storage.assume_volume(&volume.key().name, Some(volume));
        }
        for claim in claims {
            storage.assume_claim(&claim.key(), Some(claim));
        }

        let wait = VolumeWait {
            pod: Arc::clone(pod),
            node: Arc::clone(node),
            deadline: now.saturating_add(BIND_TIMEOUT),
        };
        self.volume_waits.pods.insert(pod.key.clone(), wait);
        self.volume_waits.check_soon();
        Some(patches)
    }

    /// Undoes what was assumed about a patch that has failed. If it was applied nevertheless, the
    /// watch reports that.
    pub fn forget_volume_patch(&mut self, patch: &VolumePatch) {
        let key = &patch.target.key;
        // Claims have a namespace, and volumes do not.
        match key.namespace_opt() {
            Some(_) => self.cluster.storage.assume_claim(key, None),
            None => self.cluster.storage.assume_volume(&key.name, None),
        }
        self.volume_waits.check_soon();
    }

    /// Returns when to call [`Self::poll_volume_waits`] if nothing changes.
    pub fn volume_wait_timeout(&self) -> Option<MonotonicTime> {
        self.volume_waits.next_check
    }

    /// Returns the pods whose wait has ended. Call it after changes of the cache.
    pub fn poll_volume_waits(&mut self, now: MonotonicTime) -> Vec<VolumeWaitResult> {
        let mut finished_waits = Vec::new();
        if self.volume_waits.next_check.is_none_or(|at| at > now) {
            return finished_waits;
        }

        let mut waits = std::mem::take(&mut self.volume_waits.pods);
        waits.retain(|_, wait| {
            let result = match self.are_claims_bound(&wait.pod, &wait.node) {
                Ok(true) => Ok(()),
                Ok(false) if now < wait.deadline => return true,
                Ok(false) => Err(VolumeWaitError(WaitFailure::TimedOut)),
                Err(failure) => Err(VolumeWaitError(failure)),
            };
            finished_waits.push(VolumeWaitResult {
                pod: Arc::clone(&wait.pod),
                node: Arc::clone(&wait.node),
                result,
            });
            false
        });

        let next_check = waits.values().map(|wait| wait.deadline).min();
        self.volume_waits = VolumeWaits {
            pods: waits,
            next_check,
        };
        finished_waits
    }

    /// Returns whether all claims of a pod are bound, or why the pod cannot run on the node any
    /// more.
    fn are_claims_bound(&self, pod: &PodInfo, node: &str) -> Result<bool, WaitFailure> {
        let placed = match self.cluster.pods.get(&pod.key) {
            Some(placed) if placed.assumed && placed.info.uid == pod.uid => placed,
            _ => return Err(WaitFailure::PodDeleted),
        };
        let Some(slot) = placed.slot.and_then(|index| self.cluster.slots.get(index)) else {
            return Err(WaitFailure::NodeDeleted(node.to_owned()));
        };
        let labels = &slot.info.labels;

        let mut are_bound = true;
        for claim_use in &pod.claims {
            let claim = usable_claim(&self.cluster.storage, pod, claim_use)?;
            let is_in_progress = bound_volume_name(claim).is_some()
                || selected_node(claim) == Some(node)
                || self.cluster.storage.reserved_for(claim).next().is_some();
            match self.cluster.storage.volume_of(claim) {
                Some(volume) if volume.affinity.matches(node, labels) => {}
                Some(volume) => {
                    let volume = volume.object.name().to_owned();
                    return Err(WaitFailure::NodeAffinity {
                        volume,
                        node: node.to_owned(),
                    });
                }
                None if is_in_progress => are_bound = false,
                None => return Err(WaitFailure::Provisioning(claim.name().to_owned())),
            }
        }
        Ok(are_bound)
    }
}

// === impl VolumeWaits ===

impl VolumeWaits {
    /// Makes the next poll check the waiting pods.
    pub(super) fn check_soon(&mut self) {
        self.next_check = if self.pods.is_empty() {
            None
        } else {
            // A time in the past is always due.
            Some(MonotonicTime::ZERO)
        };
    }

    /// Makes the next poll end the wait of a removed pod.
    pub(super) fn pod_removed(&mut self, pod: &ObjectKey) {
        if self.pods.contains_key(pod) {
            self.check_soon();
        }
    }
}

// === impl VolumePatch ===

impl VolumePatch {
    fn new<K: TypedObject>(object: &K, mut body: Value) -> Self {
        body["metadata"]["resourceVersion"] = object.resource_version().into();
        Self {
            target: ObjectRef::to(object),
            body,
        }
    }
}
