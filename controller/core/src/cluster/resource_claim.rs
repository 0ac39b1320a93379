//! ResourceClaim controller: ends the reservations of pods that are done, deallocates claims that
//! no pod uses, and deletes the generated claims of finished pods. The scheduler allocates and
//! reserves.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use api::component::devices::{FINALIZER, POD_CLAIM_ANNOTATION};
use api::rbac::{READ, Rule};
use api_typed::devices::{
    consumers, extended_claim_name, is_allocated, is_extended_claim, is_pod, pod_claim_names,
    pod_device_claims,
};
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{LiveRead, LiveReadResult, Plan, delete, set_finalizer, status_patch};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;
use crate::framework::write::ObjectRef;

/// Delay before the next look at a pod that is not in the cache.
const RETRY_SECONDS: i64 = 5;

/// Controller that releases ResourceClaims.
pub struct ResourceClaimController;

impl Controller for ResourceClaimController {
    const NAME: &'static str = "resource-claim-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["pods"], READ),
        rule(
            "resource.k8s.io",
            &["resourceclaims"],
            &["delete", "get", "list", "patch", "watch"],
        ),
        rule(
            "resource.k8s.io",
            &["resourceclaims/binding", "resourceclaims/status"],
            &["patch"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<ResourceClaim>()
            .maps::<Pod>(|_, change| {
                let pod = change.object;
                let named = pod_claim_names(pod);
                let owned = change.cache.owned_by::<ResourceClaim>(pod.uid());
                named
                    .map(|name| Key::new(pod.namespace(), name))
                    .chain(owned.map(|claim| claim.key()))
                    .collect()
            })
            .when(|change| uses_claims(change.object) && change.differs(is_done));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(claim) = cache.get::<ResourceClaim>(key) else {
            return plan;
        };
        let claim: &ResourceClaim = claim;

        // Find the consumers that still need the claim.
        let mut remaining = Vec::new();
        let mut missing = Vec::new();
        for consumer in consumers(claim) {
            let pod_key = Key::new(claim.namespace(), consumer.name.as_str());
            let is_released = match cache
                .get::<Pod>(&pod_key)
                .filter(|pod| pod.uid() == consumer.uid)
            {
                _ if !is_pod(consumer) => false,
                Some(pod) => is_done(pod),
                // The pod may be newer than the cache.
                None => {
                    let read = LiveRead::Get(ObjectRef::of::<Pod>(pod_key));
                    match cx.live_reads.get(&read) {
                        Some(LiveReadResult::Absent) => true,
                        Some(LiveReadResult::Found(live)) if live.uid() != consumer.uid => true,
                        Some(_) => {
                            plan.requeue_at(add_seconds(cx.now, RETRY_SECONDS));
                            false
                        }
                        None => {
                            missing.push(read);
                            false
                        }
                    }
                }
            };
            if !is_released {
                remaining.push(consumer);
            }
        }
        if !missing.is_empty() {
            return Plan::with_live_reads(missing);
        }

        // Remove the others from the status, and deallocate the claim if none is left.
        let has_released = remaining.len() < consumers(claim).len();
        // Without the finalizer, something other than the scheduler has allocated the claim.
        let is_unused =
            remaining.is_empty() && is_allocated(claim) && claim.has_finalizer(FINALIZER);
        let status = if is_unused && (has_released || claim.is_terminating()) {
            Some(json!({"allocation": null, "devices": null, "reservedFor": null}))
        } else if has_released {
            Some(json!({"reservedFor": remaining}))
        } else {
            None
        };

        let write = match status {
            Some(status) => Some(status_patch::<ResourceClaim>(
                &claim.metadata,
                json!({"status": status}),
            )),
            None if !remaining.is_empty() => None,
            // The finalizer stays until the deletion: the scheduler adds it before it writes the
            // allocation.
            None if claim.is_terminating() => set_finalizer(claim, FINALIZER, false),
            None if is_owner_done(cache, claim) => Some(delete::<ResourceClaim>(&claim.metadata)),
            None => None,
        };

        if let Some(write) = write {
            plan.push_sequential(write);
            plan.has_next_stage = true;
        }
        plan
    }
}

fn uses_claims(pod: &Pod) -> bool {
    pod_device_claims(pod).next().is_some() || extended_claim_name(pod).is_some()
}

/// Whether none of the pod's containers runs or will run.
fn is_done(pod: &Pod) -> bool {
    is_terminal(pod) || (pod.is_terminating() && node_name(pod).is_none())
}

/// Whether the claim was generated for a pod that is done. If the pod is gone, the garbage
/// collector deletes it.
fn is_owner_done(cache: &Cache, claim: &ResourceClaim) -> bool {
    let is_generated = claim.annotation(POD_CLAIM_ANNOTATION).is_some() || is_extended_claim(claim);
    if !is_generated {
        return false;
    }
    let Some(owner) = claim.controller() else {
        return false;
    };

    cache
        .named::<Pod>(claim.namespace(), &owner.name)
        .is_some_and(|pod| pod.uid() == owner.uid && is_done(pod))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn claim_is_deallocated_after_its_last_pod_and_deleted_only_then() {
        const CLAIMS: &str = "resourceclaims";
        let mut cluster = FakeCluster::new(1, &[ResourceClaimController::NAME]);
        let spec =
            json!({"nodeName": "n", "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]});
        cluster.put(
            "pods",
            json!({"metadata": {"name": "a", "uid": "a"}, "spec": spec}),
        );
        let consumer = |name: &str| json!({"resource": "pods", "name": name, "uid": name});
        let status = json!({
            "allocation": {"devices": {}},
            "reservedFor": [consumer("a"), consumer("gone")],
        });
        cluster.put(
            CLAIMS,
            json!({"metadata": {"name": "c", "finalizers": [FINALIZER]}, "status": status}),
        );
        cluster.delete(CLAIMS, "c");
        cluster.settle();
        assert_eq!(
            cluster.get(CLAIMS, "c")["status"]["reservedFor"],
            json!([consumer("a")])
        );
        assert!(cluster.get(CLAIMS, "c")["status"]["allocation"].is_object());
        cluster.patch("pods", "a", json!({"status": {"phase": "Succeeded"}}));
        cluster.settle();
        assert_eq!(cluster.names(CLAIMS), "");
    }

    #[test]
    fn claim_for_extended_resources_is_deleted_when_its_pod_ends() {
        let mut cluster = FakeCluster::new(1, &[ResourceClaimController::NAME]);
        let status = json!({
            "extendedResourceClaimStatus": {"resourceClaimName": "c", "requestMappings": []},
        });
        cluster.put(
            "pods",
            json!({
                "metadata": {"name": "a", "uid": "a"},
                "spec": {"nodeName": "n"},
                "status": status,
            }),
        );
        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": "a", "controller": true});
        let annotations = json!({api::component::devices::EXTENDED_CLAIM_ANNOTATION: "true"});
        let metadata = json!({
            "name": "c",
            "annotations": annotations,
            "finalizers": [FINALIZER],
            "ownerReferences": [owner],
        });
        let consumer = json!({"resource": "pods", "name": "a", "uid": "a"});
        let status = json!({"allocation": {"devices": {}}, "reservedFor": [consumer]});
        cluster.put(
            "resourceclaims",
            json!({"metadata": metadata, "status": status}),
        );
        cluster.settle();
        assert_eq!(cluster.names("resourceclaims"), "c");
        cluster.patch("pods", "a", json!({"status": {"phase": "Failed"}}));
        cluster.settle();
        assert_eq!(cluster.names("resourceclaims"), "");
    }
}
