//! ResourceClaims of pods, and the pods that a claim is reserved for.

use api::component::devices::{EXTENDED_CLAIM_ANNOTATION, MAX_CONSUMERS};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};

use crate::object::Object as _;

/// Entry of a pod's `resourceClaims`.
#[derive(Clone, Copy, Debug)]
pub struct PodDeviceClaim<'a> {
    /// Name of the entry.
    pub entry: &'a str,
    /// Name of the ResourceClaim; `None` until it has been generated.
    pub claim: Option<&'a str>,
    /// Name of the ResourceClaimTemplate. The pod must own a claim that is generated from it.
    pub template: Option<&'a str>,
}

/// Returns the ResourceClaims of a pod, without entries for which its status says that no claim is needed.
pub fn pod_device_claims(pod: &Pod) -> impl Iterator<Item = PodDeviceClaim<'_>> {
    let entries = pod
        .spec
        .iter()
        .flat_map(|spec| spec.resource_claims.iter().flatten());
    entries.filter_map(move |entry| {
        let mut statuses = pod
            .status
            .iter()
            .flat_map(|status| status.resource_claim_statuses.iter().flatten());
        let claim = match (
            &entry.resource_claim_name,
            statuses.find(|status| status.name == entry.name),
        ) {
            (Some(name), _) => Some(name.as_str()),
            (None, Some(status)) => Some(status.resource_claim_name.as_deref()?),
            (None, None) => None,
        };
        Some(PodDeviceClaim {
            entry: &entry.name,
            claim,
            template: entry.resource_claim_template_name.as_deref(),
        })
    })
}

/// Returns the name of the ResourceClaim for the extended resources of a pod.
pub fn extended_claim_name(pod: &Pod) -> Option<&str> {
    Some(
        pod.status
            .as_ref()?
            .extended_resource_claim_status
            .as_ref()?
            .resource_claim_name
            .as_str(),
    )
}

/// Returns the names of all ResourceClaims of a pod, also of the one for its extended resources.
pub fn pod_claim_names(pod: &Pod) -> impl Iterator<Item = &str> {
    pod_device_claims(pod)
        .filter_map(|pod_claim| pod_claim.claim)
        .chain(extended_claim_name(pod))
}

/// Whether the claim was created for the extended resources of its owner.
pub fn is_extended_claim(claim: &ResourceClaim) -> bool {
    claim.annotation(EXTENDED_CLAIM_ANNOTATION) == Some("true")
}

/// Whether devices are allocated to the claim.
pub fn is_allocated(claim: &ResourceClaim) -> bool {
    claim
        .status
        .as_ref()
        .is_some_and(|status| status.allocation.is_some())
}

/// Returns `status.reservedFor`.
pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim
        .status
        .as_ref()
        .and_then(|status| status.reserved_for.as_deref())
        .unwrap_or_default()
}

/// Whether a consumer is a pod.
pub fn is_pod(consumer: &ResourceClaimConsumerReference) -> bool {
    consumer.resource == Pod::URL_PATH_SEGMENT
        && consumer.api_group.as_deref().is_none_or(str::is_empty)
}

/// Whether the claim is reserved for the consumer with this uid.
pub fn is_reserved_for(claim: &ResourceClaim, uid: &str) -> bool {
    consumers(claim).iter().any(|consumer| consumer.uid == uid)
}

/// Whether the claim can be reserved for another consumer.
pub fn accepts_consumer(claim: &ResourceClaim) -> bool {
    !claim.is_terminating() && consumers(claim).len() < MAX_CONSUMERS
}

/// Returns the entry of `reservedFor` for a pod.
pub fn pod_consumer(name: &str, uid: &str) -> ResourceClaimConsumerReference {
    ResourceClaimConsumerReference {
        api_group: None,
        name: name.to_owned(),
        resource: Pod::URL_PATH_SEGMENT.to_owned(),
        uid: uid.to_owned(),
    }
}
