//! Dynamic Resource Allocation on a node: which ResourceClaims a pod needs, whether it may use
//! them, and which of their devices each container gets.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

pub mod claim_table;
#[cfg(test)]
mod tests;

use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{Container, Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::ResourceClaim;

use self::claim_table::{ClaimRecord, ClaimTable};
use crate::pod;

/// ResourceClaim that a pod needs, in the pod's namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeededClaim<'a> {
    /// Name of the ResourceClaim.
    pub name: &'a str,
    /// Whether it was generated from a template, so that the pod must be its owner.
    is_generated: bool,
}

/// Reason why a pod cannot use a ResourceClaim. Where clients look for a message, it is the same as
/// in the kubelet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// The status of the pod does not have the ResourceClaim for this entry of
    /// `spec.resourceClaims`.
    #[error("the ResourceClaim for {0:?} has not been created from its template yet")]
    NotCreated(String),
    /// A container names a claim that is not in `spec.resourceClaims`.
    #[error("the pod has no resource claim {0:?}")]
    Unknown(String),
    /// The pod is not the owner of a generated claim.
    #[error("ResourceClaim {0} was not created for this pod")]
    NotOwned(String),
    /// The pod is not in `status.reservedFor`.
    #[error(
        "ResourceClaim {0} is not reserved for this pod; let the scheduler select the pod's node"
    )]
    NotReserved(String),
    /// The claim has no devices.
    #[error("ResourceClaim {0} is not allocated")]
    NotAllocated(String),
    /// The drivers have not prepared the claim for this pod.
    #[error("ResourceClaim {0} is not prepared")]
    NotPrepared(String),
    /// The claim has other devices now, and its earlier ones have not been unprepared yet.
    #[error(
        "ResourceClaim {0} is still prepared with its previous devices; waiting for their pods \
         to stop"
    )]
    Reallocated(String),
    /// An earlier claim with the same name has not been unprepared yet.
    #[error(
        "old ResourceClaim with same name {name} and different UID {uid} still exists on this node"
    )]
    Replaced {
        /// Name of both claims.
        name: String,
        /// Uid of the earlier one.
        uid: String,
    },
}

/// Returns whether a pod has ResourceClaims, of its own or for its extended resources.
pub fn uses_claims(pod: &Pod) -> bool {
    !claim_entries(pod).is_empty() || pod::status(pod).extended_resource_claim_status.is_some()
}

fn claim_entries(pod: &Pod) -> &[PodResourceClaim] {
    pod::spec(pod)
        .resource_claims
        .as_deref()
        .unwrap_or_default()
}

/// Returns the claim of an entry of `spec.resourceClaims`. `None` if the status says that none is
/// needed.
fn resolve_claim<'a>(
    pod: &'a Pod,
    entry: &'a PodResourceClaim,
) -> Result<Option<NeededClaim<'a>>, ClaimError> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(NeededClaim {
            name,
            is_generated: false,
        }));
    }

    let mut statuses = pod::status(pod).resource_claim_statuses.iter().flatten();
    let status = statuses.find(|status| status.name == entry.name);
    let status = status.ok_or_else(|| ClaimError::NotCreated(entry.name.clone()))?;
    Ok(status
        .resource_claim_name
        .as_deref()
        .map(|name| NeededClaim {
            name,
            is_generated: true,
        }))
}

/// Returns the claims to prepare before a pod starts, also those that no container uses.
///
/// # Errors
/// If a claim has not been generated yet.
pub fn needed_claims(pod: &Pod) -> Result<Vec<NeededClaim<'_>>, ClaimError> {
    let mut claims = Vec::new();
    for entry in claim_entries(pod) {
        if let Some(claim) = resolve_claim(pod, entry)? {
            claims.push(claim);
        }
    }
    if let Some(extended) = &pod::status(pod).extended_resource_claim_status {
        claims.push(NeededClaim {
            name: &extended.resource_claim_name,
            is_generated: false,
        });
    }
    Ok(claims)
}

/// Checks that a pod may use a claim, and returns the record of the claim, without pods and
/// devices.
///
/// # Errors
/// If the claim belongs to another pod, is not reserved for this one, or is not allocated.
pub fn check_claim(
    pod: &Pod,
    needed: NeededClaim<'_>,
    claim: &ResourceClaim,
) -> Result<ClaimRecord, ClaimError> {
    let name = needed.name.to_owned();
    if needed.is_generated && !claim.is_controlled_by(pod.uid()) {
        return Err(ClaimError::NotOwned(name));
    }

    let status = claim.status.as_ref();
    let consumers = status
        .and_then(|status| status.reserved_for.as_deref())
        .unwrap_or_default();
    if !consumers.iter().any(|consumer| consumer.uid == pod.uid()) {
        return Err(ClaimError::NotReserved(name));
    }
    let Some(allocation) = status.and_then(|status| status.allocation.as_ref()) else {
        return Err(ClaimError::NotAllocated(name));
    };

    let results = allocation
        .devices
        .iter()
        .flat_map(|devices| devices.results.iter().flatten());
    Ok(ClaimRecord {
        namespace: pod.namespace().to_owned(),
        name,
        uid: claim.uid().to_owned(),
        allocated: results
            .clone()
            .map(|result| format!("{}/{}/{}", result.driver, result.pool, result.device))
            .collect(),
        drivers: results.map(|result| result.driver.clone()).collect(),
        ..ClaimRecord::default()
    })
}

/// Returns whether a ResourceClaim, and not a device plugin, provides an extended resource of a
/// container (KEP-5004).
pub fn provides_extended_resource(pod: &Pod, container: &str, resource: &str) -> bool {
    let Some(status) = &pod::status(pod).extended_resource_claim_status else {
        return false;
    };
    status
        .request_mappings
        .iter()
        .any(|mapping| mapping.container_name == container && mapping.resource_name == resource)
}

/// Returns the CDI devices for a container's `resources.claims` and for its extended resources.
///
/// # Errors
/// If one of its claims is not prepared for the pod.
pub fn cdi_devices(
    table: &ClaimTable,
    pod: &Pod,
    container: &Container,
) -> Result<Vec<String>, ClaimError> {
    // Collect the names of the claims, each with the request to use. `None` means all requests.
    let mut requests = Vec::new();
    for used in container
        .resources
        .iter()
        .flat_map(|resources| resources.claims.iter().flatten())
    {
        let entry = claim_entries(pod)
            .iter()
            .find(|entry| entry.name == used.name);
        let entry = entry.ok_or_else(|| ClaimError::Unknown(used.name.clone()))?;
        let request = used.request.as_deref().filter(|name| !name.is_empty());
        if let Some(claim) = resolve_claim(pod, entry)? {
            requests.push((claim.name, request));
        }
    }
    if let Some(status) = &pod::status(pod).extended_resource_claim_status {
        let claim = status.resource_claim_name.as_str();
        for mapping in &status.request_mappings {
            if mapping.container_name == container.name {
                requests.push((claim, Some(mapping.request_name.as_str())));
            }
        }
    }

    let mut names = Vec::new();
    for (claim, request) in requests {
        let record = table
            .get(pod.namespace(), claim)
            .filter(|record| record.pods.contains(pod.uid()));
        let devices = record.and_then(|record| record.devices.as_ref());
        let devices = devices.ok_or_else(|| ClaimError::NotPrepared(claim.to_owned()))?;
        let selected = devices
            .iter()
            .filter(|device| request.is_none_or(|request| device.serves(request)));
        names.extend(selected.flat_map(|device| device.cdi_devices.iter().cloned()));
    }
    Ok(names)
}
