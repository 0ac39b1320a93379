//! Requests for Dynamic Resource Allocation: the watches, which start with the first pending pod
//! that has ResourceClaims or extended resources, and the writes of claims.

use api_typed::object::{Object as _, ObjectKey, TypedObject};
use api_typed::pod::node_name;
use client::core::reflector::CacheChange;
use client::core::writes::PatchType;
use client::params::{DeleteOptions, Patch};
use client::{Client, ClientError, InformerFactory, ListScope};
use futures::stream::{BoxStream, SelectAll};
use futures::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use scheduler_core::{
    ClaimPatch, DeviceChange, ExtendedClaim, PodInfo, Reservation, ReservationError,
};
use serde_json::json;
use tokio::task::coop::unconstrained;

/// Maximum number of patches for one reservation. It needs two, unless they conflict with other
/// writes.
const MAX_PATCHES: usize = 10;

/// Changes of claims, slices, classes and taint rules, starting with the existing objects.
pub(crate) struct DeviceChanges {
    shared: InformerFactory,
    /// Factory of the informer for claims, once it is started. A shared informer could lag behind
    /// the writes of the previous leader, whereas a fresh list contains them all.
    dedicated: Option<InformerFactory>,
    changes: SelectAll<BoxStream<'static, DeviceChange>>,
}

/// Why a claim was not reserved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReserveError {
    #[error(transparent)]
    Request(#[from] ClientError),
    #[error(transparent)]
    Changed(#[from] ReservationError),
    #[error("the pod was bound or replaced")]
    NotPending,
    #[error("it keeps changing")]
    Conflicts,
}

/// Failed write for the claims of a pod. The text becomes the message of an event, so it includes
/// the cause.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimsError {
    #[error("cannot set extendedResourceClaimStatus of the pod: {0}")]
    PodStatus(ReserveError),
    #[error("cannot create the ResourceClaim for extended resources: {0}")]
    Create(ClientError),
    #[error("cannot reserve ResourceClaim {0}: {1}")]
    Reserve(ObjectKey, ReserveError),
}

// === impl DeviceChanges ===

impl DeviceChanges {
    pub(crate) fn new(shared: InformerFactory) -> Self {
        Self {
            shared,
            dedicated: None,
            changes: SelectAll::new(),
        }
    }

    /// Starts the watches, unless they are running.
    pub(crate) fn start(&mut self, client: &Client) {
        if self.dedicated.is_some() {
            return;
        }

        let dedicated = InformerFactory::new(client.clone());
        self.changes
            .push(subscribe(&dedicated, DeviceChange::Claim));
        self.changes
            .push(subscribe(&self.shared, DeviceChange::Slice));
        self.changes
            .push(subscribe(&self.shared, DeviceChange::Class));
        self.changes
            .push(subscribe(&self.shared, DeviceChange::TaintRule));
        self.dedicated = Some(dedicated);
    }

    /// Returns the next change, if there is one.
    pub(crate) fn try_next(&mut self) -> Option<DeviceChange> {
        unconstrained(self.changes.next()).now_or_never().flatten()
    }

    /// Waits for the next change; `None` before the start. Cancelling it loses no change.
    pub(crate) async fn next(&mut self) -> Option<DeviceChange> {
        self.changes.next().await
    }
}

fn subscribe<K: TypedObject>(
    informers: &InformerFactory,
    variant: fn(CacheChange<K>) -> DeviceChange,
) -> BoxStream<'static, DeviceChange> {
    informers
        .get::<K>(ListScope::all())
        .subscribe()
        .map(variant)
        .boxed()
}

/// Writes the claim for the extended resources of a pod, and then the pod's reservations. Stops at
/// the first error.
pub(crate) async fn reserve_all(
    client: &Client,
    pod: &PodInfo,
    extended: Option<ExtendedClaim>,
    reservations: &mut [Reservation],
) -> Result<(), ClaimsError> {
    if let Some(extended) = extended {
        write_pod_status(client, pod, &extended)
            .await
            .map_err(ClaimsError::PodStatus)?;
        if let Some(claim) = &extended.claim {
            client
                .create::<ResourceClaim>(claim)
                .await
                .map_err(ClaimsError::Create)?;
        }
    }

    for reservation in reservations {
        if let Err(error) = reserve(client, reservation).await {
            return Err(ClaimsError::Reserve(reservation.claim.clone(), error));
        }
    }
    Ok(())
}

/// Sets `extendedResourceClaimStatus`. The patch requires the revision of the pending pod, so the
/// status of a bound pod never changes.
async fn write_pod_status(
    client: &Client,
    pod: &PodInfo,
    extended: &ExtendedClaim,
) -> Result<(), ReserveError> {
    for _ in 0..MAX_PATCHES {
        let current_pod = read_pending(client, pod)
            .await?
            .ok_or(ReserveError::NotPending)?;
        let stored = current_pod
            .status
            .as_ref()
            .and_then(|status| status.extended_resource_claim_status.as_ref());
        if stored == extended.status.as_ref() {
            return Ok(());
        }

        let body = json!({
            "metadata": {"uid": pod.uid, "resourceVersion": current_pod.resource_version()},
            "status": {"extendedResourceClaimStatus": extended.status},
        });
        let patch = Patch::new(PatchType::Merge, body).with_subresource("status");
        match client
            .patch::<Pod>(pod.key.namespace_opt(), &pod.key.name, &patch)
            .await
        {
            Ok(_) => return Ok(()),
            Err(error) if error.is_conflict() => {
                tracing::debug!(%error, "the pod has changed; reading it again");
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(ReserveError::Conflicts)
}

/// Patches a claim until it is allocated and reserved for the pod.
async fn reserve(client: &Client, reservation: &mut Reservation) -> Result<(), ReserveError> {
    let mut claim = read_claim(client, &reservation.claim).await?;
    for _ in 0..MAX_PATCHES {
        let Some(patch) = reservation.next_patch(&claim)? else {
            return Ok(());
        };
        claim = match patch_claim(client, patch).await {
            Ok(written) => written,
            Err(error) if error.is_conflict() => {
                tracing::debug!(%error, claim = %reservation.claim, "conflict; reading again");
                read_claim(client, &reservation.claim).await?
            }
            Err(error) => {
                // The patch may have been applied, also if only its response was unreadable.
                if error.is_outcome_unknown() || matches!(error, ClientError::Decode(_)) {
                    reservation.outcome_unknown(&claim);
                }
                return Err(error.into());
            }
        };
    }

    // The last patch may have completed the reservation.
    match reservation.next_patch(&claim)? {
        Some(_) => Err(ReserveError::Conflicts),
        None => Ok(()),
    }
}

/// Deallocates claims of an unschedulable pod, unless the pod has been bound, for example by the
/// previous leader.
pub(crate) async fn deallocate(
    client: &Client,
    pod: &PodInfo,
    patches: Vec<ClaimPatch>,
) -> Result<(), ClientError> {
    if read_pending(client, pod).await?.is_some() {
        for patch in patches {
            patch_claim(client, patch).await?;
        }
    }
    Ok(())
}

/// Deallocates and deletes the claims that earlier attempts have left, unless the pod has been
/// bound. The controller then removes their finalizer.
pub(crate) async fn delete_stale(
    client: &Client,
    pod: &PodInfo,
    claims: Vec<ObjectKey>,
) -> Result<(), ClientError> {
    if read_pending(client, pod).await?.is_none() {
        return Ok(());
    }

    for key in claims {
        let claim = read_claim(client, &key).await?;
        if let Some(patch) = ClaimPatch::deallocation(&claim, &pod.uid) {
            patch_claim(client, patch).await?;
        }
        client
            .delete::<ResourceClaim>(key.namespace_opt(), &key.name, &DeleteOptions::default())
            .await?;
    }
    Ok(())
}

/// Returns a pod as the API server has it; `None` if it was bound or replaced.
async fn read_pending(client: &Client, pod: &PodInfo) -> Result<Option<Pod>, ClientError> {
    let current_pod = client
        .get::<Pod>(pod.key.namespace_opt(), &pod.key.name)
        .await?;
    if current_pod.uid() != pod.uid || node_name(&current_pod).is_some() {
        return Ok(None);
    }
    Ok(Some(current_pod))
}

async fn read_claim(client: &Client, key: &ObjectKey) -> Result<ResourceClaim, ClientError> {
    client
        .get::<ResourceClaim>(key.namespace_opt(), &key.name)
        .await
}

async fn patch_claim(client: &Client, patch: ClaimPatch) -> Result<ResourceClaim, ClientError> {
    let ClaimPatch {
        claim,
        is_status,
        body,
    } = patch;
    let mut request = Patch::new(PatchType::Strategic, body);
    if is_status {
        request = request.with_subresource("status");
    }

    client
        .patch::<ResourceClaim>(claim.namespace_opt(), &claim.name, &request)
        .await
}
