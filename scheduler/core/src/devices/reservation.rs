//! Writes that allocate a claim and reserve it for a pod, before the pod is bound.

use api::component::devices::{FINALIZER, is_allocated, results};
use api_typed::devices::{accepts_consumer, consumers, is_reserved_for};
use api_typed::finalizer;
use api_typed::object::{Object as _, ObjectKey};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use serde_json::{Value, json};

use super::json_of;

/// State that one claim must reach before a pod is bound: allocated, and reserved for the pod.
#[derive(Clone, Debug)]
pub struct Reservation {
    /// Namespace and name of the claim.
    pub claim: ObjectKey,
    /// Empty until a claim for extended resources has been created.
    pub(super) claim_uid: String,
    pub(super) consumer: ResourceClaimConsumerReference,
    /// Allocation for which the pod's node was selected.
    pub(super) allocation: Value,
    /// Whether this reservation may write `allocation`. If `false`, the claim was allocated before.
    pub(super) allocates: bool,
    /// First revision of the claim that shows the result of all patches so far.
    pub(super) settled_at: u64,
}

/// Strategic merge patch of a ResourceClaim.
#[derive(Clone, Debug, PartialEq)]
pub struct ClaimPatch {
    /// Namespace and name of the claim.
    pub claim: ObjectKey,
    /// Whether the patch is for the subresource `status`.
    pub is_status: bool,
    /// Body, with its preconditions.
    pub body: Value,
}

/// Why a claim cannot be reserved as it was decided. The pod must be scheduled again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReservationError {
    /// Another claim has taken its name.
    #[error("it was replaced")]
    Replaced,
    /// The claim is being deleted, or `reservedFor` is full.
    #[error("it accepts no more pods")]
    Closed,
    /// The claim was deallocated, or has other devices.
    #[error("its allocation has changed")]
    AllocationChanged,
}

// === impl ClaimPatch ===

impl ClaimPatch {
    /// Returns the patch that deallocates a claim, or `None` if the claim has a consumer other than
    /// `pod_uid`.
    pub fn deallocation(claim: &ResourceClaim, pod_uid: &str) -> Option<Self> {
        let is_shared = consumers(claim)
            .iter()
            .any(|consumer| consumer.uid != pod_uid);
        if is_shared {
            return None;
        }

        let body = json!({
            "metadata": {"uid": claim.uid(), "resourceVersion": claim.resource_version()},
            "status": {"allocation": null, "reservedFor": null, "devices": null},
        });
        Some(Self {
            claim: claim.key(),
            is_status: true,
            body,
        })
    }
}

// === impl Reservation ===

impl Reservation {
    /// Returns the next patch for the claim as the API server has it, or `None` if the pod can be
    /// bound.
    ///
    /// # Errors
    /// If the claim has changed, so that the decision no longer holds.
    pub fn next_patch(
        &mut self,
        claim: &ResourceClaim,
    ) -> Result<Option<ClaimPatch>, ReservationError> {
        // A claim for extended resources had no UID yet when the decision was made.
        if self.claim_uid.is_empty() && claim.is_controlled_by(&self.consumer.uid) {
            self.claim_uid = claim.uid().to_owned();
        }
        if claim.uid() != self.claim_uid {
            return Err(ReservationError::Replaced);
        }

        // Check that the decision still holds.
        let json = json_of(claim);
        let revision = claim.revision().unwrap_or(0);
        self.settled_at = self.settled_at.max(revision);
        let stored_allocation = &json["status"]["allocation"];
        let is_expected = if stored_allocation.is_null() {
            self.allocates
        } else {
            has_same_devices(stored_allocation, &self.allocation)
        };
        if !is_expected {
            return Err(ReservationError::AllocationChanged);
        }
        if is_reserved_for(claim, &self.consumer.uid) {
            return Ok(None);
        }
        if !accepts_consumer(claim) {
            return Err(ReservationError::Closed);
        }

        // An unallocated claim needs its finalizer first. The next call then patches the status.
        let is_status = !stored_allocation.is_null() || claim.has_finalizer(FINALIZER);
        let mut body = if is_status {
            json!({"status": {"reservedFor": [self.consumer]}})
        } else {
            finalizer::strategic_patch(FINALIZER, true)
        };
        body["metadata"]["uid"] = self.claim_uid.as_str().into();

        // Writing the allocation requires an unchanged claim. A patch that only adds a consumer has
        // no such precondition, so that pods which share a claim do not conflict.
        if is_status && stored_allocation.is_null() {
            body["metadata"]["resourceVersion"] = claim.resource_version().into();
            body["status"]["allocation"] = self.allocation.clone();
        }
        Ok(Some(ClaimPatch {
            claim: self.claim.clone(),
            is_status,
            body,
        }))
    }

    /// Records that a patch may still be applied. A patch with an allocation requires the revision
    /// of `claim`, so its devices stay in use until the claim has a later revision.
    pub fn outcome_unknown(&mut self, claim: &ResourceClaim) {
        let next_revision = claim.revision().unwrap_or(0).saturating_add(1);
        self.settled_at = self.settled_at.max(next_revision);
    }
}

/// Whether two allocations exist, and have the same devices or shares of them.
pub(super) fn has_same_devices(left: &Value, right: &Value) -> bool {
    if !left.is_object() || !right.is_object() {
        return false;
    }
    let devices = results(left);
    devices.len() == results(right).len()
        && devices.iter().all(|device| is_allocated(right, device))
}
