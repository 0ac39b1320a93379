//! Extended resources that a DeviceClass provides (KEP-5004).
//!
//! If a pod requests a resource such as `example.com/gpu`, and its node has no device plugin for
//! that resource, the scheduler creates a ResourceClaim for the pod. Each attempt to bind the pod
//! creates a new claim. Claims of earlier attempts are *stale*, and must be deleted first.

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
use super::{CachedClaim, DeviceCache};
use crate::diagnosis::Reason;
use crate::node::NodeInfo;
use crate::pod::{ExtendedRequest, PodInfo};

/// Writes for the extended resources of a pod, in this order and before its reservations. The
/// status comes first, so that quotas and a later leader can tell that the claim belongs to the
/// pod.
#[derive(Clone, Debug, Default)]
pub struct ExtendedClaim {
    /// `status.extendedResourceClaimStatus` of the pod. `None` removes the status of an earlier
    /// attempt.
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
                .is_none_or(|amount| *amount == 0)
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

    /// Checks that no claim of an earlier attempt is left, because its devices would stay
    /// allocated.
    pub(super) fn check_no_stale_claim(&self, pod: &PodInfo) -> Result<(), Reason> {
        if pod.extended_claim.is_some() && !self.is_synced() {
            return Err(NOT_LISTED.violated());
        }
        match self.stale_claims(pod).first() {
            Some(key) => Err(STALE_CLAIM.violated_for(key.to_string())),
            None => Ok(()),
        }
    }

    /// Whether the status of a pod may name a claim. The pod's informer can lag behind an earlier
    /// attempt.
    pub(super) fn may_have_extended_claim(&self, pod: &PodInfo) -> bool {
        pod.extended_claim.is_some()
            || pod
                .extended_requests
                .iter()
                .any(|request| self.class_of(&request.resource).is_some())
    }

    /// Returns the resources of a pod that need a claim on a node.
    pub(super) fn claimed_resources<'p>(
        &self,
        pod: &'p PodInfo,
        node: &NodeInfo,
    ) -> BTreeSet<&'p str> {
        pod.extended_requests
            .iter()
            .map(|request| request.resource.as_str())
            .filter(|resource| self.provides(resource, node))
            .collect()
    }

    /// Builds the claim `name` for some extended resources of a pod, and the pod status that refers
    /// to it. Returns `None` if `resources` is empty, or if a resource has no class.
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
            let container_requests: Vec<&ExtendedRequest> = pod
                .extended_requests
                .iter()
                .filter(|request| request.resource == *resource)
                .collect();
            for (name, count) in share_devices(&container_requests, &mut request_mappings) {
                let exactly = json!({
                    "deviceClassName": class,
                    "allocationMode": "ExactCount",
                    "count": count,
                });
                requests.push(json!({"name": name, "exactly": exactly}));
            }
        }

        let owner = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "name": &*pod.key.name,
            "uid": pod.uid,
            "controller": true,
        });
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
        let claim = CachedClaim {
            object,
            spec,
            allocation: Value::Null,
            assumed: None,
        };
        Some((claim, status))
    }

    fn class_of(&self, resource: &str) -> Option<&str> {
        if !self.is_synced() {
            return None;
        }
        self.class_names.get(resource).map(String::as_str)
    }
}

/// Returns the name of the class that provides each extended resource. Among several classes, the
/// newest wins, and then the first by name.
pub(super) fn class_names(classes: &BTreeMap<ObjectKey, Arc<Value>>) -> BTreeMap<String, String> {
    // Sort the winners last, so that they overwrite the other classes.
    let mut classes: Vec<_> = classes.iter().collect();
    classes.sort_by_key(|&(key, class)| {
        let created = text(&class["metadata"]["creationTimestamp"]);
        (created, Reverse(&key.name))
    });

    let mut names = BTreeMap::new();
    for (key, class) in classes {
        for resource in extended_resources(&key.name, class) {
            names.insert(resource, key.name.to_string());
        }
    }
    names
}

/// Returns the name and device count of each request that a claim needs for one resource. Adds to
/// `mappings` which container uses which request.
///
/// An init container borrows the devices of the containers that start after it. If it needs more,
/// it also uses one extra request that all init containers share. So the claim has as many devices
/// as the pod requests.
fn share_devices<'a>(
    requests: &[&'a ExtendedRequest],
    mappings: &mut Vec<ContainerExtendedResourceRequest>,
) -> Vec<(&'a str, i64)> {
    let mut add_mapping = |user: &ExtendedRequest, request: &str| {
        mappings.push(ContainerExtendedResourceRequest {
            container_name: user.container.clone(),
            request_name: request.to_owned(),
            resource_name: user.resource.clone(),
        });
    };

    let mut counts = Vec::new();
    let mut shortfalls = Vec::new();
    for (index, request) in requests.iter().copied().enumerate() {
        if !request.is_init {
            add_mapping(request, &request.name);
            counts.push((request.name.as_str(), request.count));
            continue;
        }

        let mut missing = request.count;
        for later in &requests[index..] {
            if !later.is_init && missing > 0 {
                add_mapping(request, &later.name);
                missing -= later.count;
            }
        }
        if missing > 0 {
            shortfalls.push((request, missing));
        }
    }

    // Init containers run one at a time, so the largest shortfall covers all of them.
    // Unlike `max_by_key`, this picks the first of several equal shortfalls.
    if let Some((largest, missing)) = shortfalls
        .iter()
        .copied()
        .min_by_key(|(_, missing)| Reverse(*missing))
    {
        counts.push((largest.name.as_str(), missing));
        for (request, _) in shortfalls {
            add_mapping(request, &largest.name);
        }
    }
    counts
}
