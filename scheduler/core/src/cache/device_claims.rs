//! Methods of the scheduler's cache for pods with ResourceClaims.

use api_typed::object::ObjectKey;
use rand::RngCore;

use super::SchedulerCache;
use crate::devices::{
    CLAIM_UNAVAILABLE, ClaimPatch, DeviceChange, DeviceEvent, ExtendedClaim, Reservation,
};
use crate::diagnosis::{Diagnosis, Reason};
use crate::pod::PodInfo;

// === impl SchedulerCache ===

impl SchedulerCache {
    /// Applies a change of a claim, slice, class or taint rule.
    pub fn apply_devices(&mut self, change: &DeviceChange) -> DeviceEvent {
        self.cluster.devices.apply(change)
    }

    /// Allocates the claims of a pod for its node. Call it right after [`SchedulerCache::assume`].
    ///
    /// # Errors
    /// If the node has no devices for the pod, which [`SchedulerCache::schedule`] has ruled out.
    pub fn assume_devices(
        &mut self,
        pod: &PodInfo,
        node: &str,
        rng: &mut dyn RngCore,
    ) -> Result<(), Reason> {
        if !pod.may_use_claims() {
            return Ok(());
        }

        let index = *self
            .cluster
            .names
            .get(node)
            .ok_or_else(|| CLAIM_UNAVAILABLE.violated())?;
        self.cluster
            .devices
            .assume(pod, &self.cluster.slots[index].info, rng)
    }

    /// Takes the reservations that must be written before a pod is bound. Pass them to
    /// [`SchedulerCache::finish_reservations`] afterwards.
    pub fn take_reservations(&mut self, pod: &PodInfo) -> Vec<Reservation> {
        if self.is_placed(pod) {
            self.cluster.devices.take_reservations(&pod.key)
        } else {
            Vec::new()
        }
    }

    /// Takes the writes for a pod's extended resources, which must precede its reservations.
    pub fn take_extended_claim(&mut self, pod: &PodInfo) -> Option<ExtendedClaim> {
        if self.is_placed(pod) {
            self.cluster.devices.unwritten_extended.remove(&pod.key)
        } else {
            None
        }
    }

    /// Returns the claims for extended resources that earlier attempts have left. The pod waits for
    /// their deletion.
    pub fn stale_claims(&self, pod: &PodInfo) -> Vec<ObjectKey> {
        self.cluster.devices.stale_claims(pod)
    }

    /// Returns whether this pod is placed. Another pod with the same name does not count.
    fn is_placed(&self, pod: &PodInfo) -> bool {
        self.cluster
            .pods
            .get(&pod.key)
            .is_some_and(|placed| placed.info.uid == pod.uid)
    }

    /// Ends reservations, whether or not they were written.
    pub fn finish_reservations(&mut self, reservations: &[Reservation]) -> DeviceEvent {
        let mut event = DeviceEvent::None;
        for reservation in reservations {
            if self.cluster.devices.finish(reservation) {
                event = DeviceEvent::All;
            }
        }
        event
    }

    /// Returns patches that deallocate the claims of an unschedulable pod, if their allocations
    /// were the reason for rejecting a node. The next attempt can then allocate devices on that
    /// node.
    pub fn deallocations(&self, pod: &PodInfo, diagnosis: &Diagnosis) -> Vec<ClaimPatch> {
        if diagnosis
            .reasons
            .contains_key(&CLAIM_UNAVAILABLE.violated())
        {
            self.cluster.devices.deallocations(pod)
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests;
