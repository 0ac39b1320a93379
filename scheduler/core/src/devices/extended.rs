//! Extended resources that a DeviceClass provides (KEP-5004). On a node without a device plugin for one, the pod gets a
//! ResourceClaim that the scheduler creates. Each attempt to bind the pod has a claim of its own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::devices::{EXTENDED_CLAIM_ANNOTATION, FINALIZER, extended_resources};
use api::json::fields::text;
use api_typed::devices::is_extended_claim;
use api_typed::json::FromJson as _;
use api_typed::object::{Object as _, ObjectKey};
use k8s_openapi::api::core::v1::{
    ContainerExtendedResourceRequest, PodExtendedResourceClaimStatus,
};
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde_json::{Value, json};

use super::reasons::{NOT_LISTED, STALE_CLAIM};
use super::{CachedClaim, DeviceCache, KINDS};
use crate::diagnosis::Reason;
use crate::node::NodeInfo;
use crate::pod::{ExtendedRequest, PodInfo};

/// Writes for the extended resources of a pod, in this order and before its reservations. The status comes
/// first, so that quotas and a later leader can tell that the claim belongs to the pod.
#[derive(Clone, Debug, Default)]
pub struct ExtendedClaim {
    /// `status.extendedResourceClaimStatus` of the pod. `None` removes that of an earlier attempt.
    pub status: Option<PodExtendedResourceClaimStatus>,
    /// Claim to create. `None` if device plugins provide all resources.
    pub claim: Option<Arc<ResourceClaim>>,
}

// === impl DeviceCache ===

impl DeviceCache {
    /// Whether the devices of a class, and not a device plugin, provide a resource on a node.
    pub(crate) fn provides(&self, resource: &str, node: &NodeInfo) -> bool {
        self.class_of(resource).is_some()
            && node
                .allocatable
                .extended
                .get(resource)
                .is_none_or(|it| *it == 0)
    }

    /// Returns the claims that earlier attempts have created for a pod.
    pub(crate) fn stale_claims(&self, pod: &PodInfo) -> Vec<ObjectKey> {
        if pod.extended_requests.is_empty() {
            return Vec::new();
        }
        let stale = self.claims.iter().filter(|(key, claim)| {
            key.namespace == pod.key.namespace
                && claim.object.is_controlled_by(&pod.uid)
                && is_extended_claim(&claim.object)
        });
        stale.map(|(key, _)| key.clone()).collect()
    }

    /// Checks that no claim of an earlier attempt is left, because its devices would stay allocated.
    pub(super) fn check_no_stale_claim(&self, pod: &PodInfo) -> Result<(), Reason> {
        if pod.extended_claim.is_some() && self.synced.len() < KINDS {
            return Err(NOT_LISTED.violated());
        }
        self.stale_claims(pod)
            .first()
            .map_or(Ok(()), |key| Err(STALE_CLAIM.violated_for(key.to_string())))
    }

    /// Whether the status of a pod may name a claim. The pod's informer can lag behind an earlier attempt.
    pub(super) fn may_have_extended_claim(&self, pod: &PodInfo) -> bool {
        pod.extended_claim.is_some()
            || pod
                .extended_requests
                .iter()
                .any(|it| self.class_of(&it.resource).is_some())
    }

    /// Returns the resources of a pod that need a claim on a node.
    pub(super) fn claimed_resources<'p>(
        &self,
        pod: &'p PodInfo,
        node: &NodeInfo,
    ) -> BTreeSet<&'p str> {
        let resources = pod.extended_requests.iter().map(|it| it.resource.as_str());
        resources
            .filter(|resource| self.provides(resource, node))
            .collect()
    }

    /// Returns the claim with this name for some resources of a pod, and the status that names it. `None` for none.
    pub(super) fn extended_claim(
        &self,
        pod: &PodInfo,
        resources: &BTreeSet<&str>,
        name: &str,
    ) -> Option<(CachedClaim, PodExtendedResourceClaimStatus)> {
        if resources.is_empty() {
            return None;
        }
        let mut requests = Vec::new();
        let mut request_mappings = Vec::new();
        for resource in resources {
            let class = self.class_of(resource)?;
            let of_resource: Vec<&ExtendedRequest> = pod
                .extended_requests
                .iter()
                .filter(|it| it.resource == *resource)
                .collect();
            for (name, count) in share_devices(&of_resource, &mut request_mappings) {
                let exactly = json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": count});
                requests.push(json!({"name": name, "exactly": exactly}));
            }
        }
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": &*pod.key.name, "uid": pod.uid, "controller": true});
        let metadata = json!({
            "namespace": &*pod.key.namespace,
            "name": name,
            "annotations": {EXTENDED_CLAIM_ANNOTATION: "true"},
            "finalizers": [FINALIZER],
            "ownerReferences": [owner],
        });
        let spec = json!({"requests": requests});
        let object = json!({"metadata": metadata, "spec": {"devices": spec}});
        // Error ignored: all fields have the types of a claim.
        let object = Arc::new(ResourceClaim::from_json(&object.to_string()).unwrap_or_default());
        let status = PodExtendedResourceClaimStatus {
            request_mappings,
            resource_claim_name: name.to_owned(),
        };
        Some((
            CachedClaim {
                object,
                spec,
                allocation: Value::Null,
                assumed: None,
            },
            status,
        ))
    }

    fn class_of(&self, resource: &str) -> Option<&str> {
        self.class_names
            .get(resource)
            .filter(|_| self.synced.len() == KINDS)
            .map(String::as_str)
    }
}

/// Returns the names of classes by extended resource. If several have the same, the newest wins, then the first name.
pub(super) fn class_names(classes: &BTreeMap<ObjectKey, Arc<Value>>) -> BTreeMap<String, String> {
    let mut classes: Vec<(&str, Reverse<&str>, &Value)> = classes
        .iter()
        .map(|(key, class)| {
            (
                text(&class["metadata"]["creationTimestamp"]),
                Reverse(&*key.name),
                Arc::as_ref(class),
            )
        })
        .collect();
    classes.sort_by_key(|(created, name, _)| (*created, *name));
    let mut names = BTreeMap::new();
    for (_, Reverse(name), class) in classes {
        names.extend(
            extended_resources(name, class)
                .into_iter()
                .map(|resource| (resource, name.to_owned())),
        );
    }
    names
}

/// Returns the names and counts of a claim's requests for one resource, and adds which containers use them. An init
/// container uses the devices of the containers that start after it. All init containers share one request for what
/// those lack, so the claim has as many devices as the pod requests.
fn share_devices<'a>(
    requests: &[&'a ExtendedRequest],
    mappings: &mut Vec<ContainerExtendedResourceRequest>,
) -> Vec<(&'a str, i64)> {
    let mut map = |user: &ExtendedRequest, request: &str| {
        mappings.push(ContainerExtendedResourceRequest {
            container_name: user.container.clone(),
            request_name: request.to_owned(),
            resource_name: user.resource.clone(),
        });
    };
    let mut counts = Vec::new();
    let mut lacking = Vec::new();
    for (index, request) in requests.iter().copied().enumerate() {
        if !request.is_init {
            map(request, &request.name);
            counts.push((request.name.as_str(), request.count));
            continue;
        }
        let mut missing = request.count;
        for later in requests[index..].iter().filter(|it| !it.is_init) {
            if missing > 0 {
                map(request, &later.name);
                missing -= later.count;
            }
        }
        if missing > 0 {
            lacking.push((request, missing));
        }
    }
    if let Some((largest, missing)) = lacking
        .iter()
        .copied()
        .min_by_key(|(_, missing)| Reverse(*missing))
    {
        counts.push((largest.name.as_str(), missing));
        for (request, _) in lacking {
            map(request, &largest.name);
        }
    }
    counts
}
