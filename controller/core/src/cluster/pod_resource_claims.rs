//! Generates the ResourceClaims of pods from their templates, and reserves allocated claims for
//! pods that were bound without the scheduler.

use api::component::devices::POD_CLAIM_ANNOTATION;
use api::rbac::{READ, Rule};
use api_typed::devices::{
    PodDeviceClaim, accepts_consumer, consumers, is_allocated, is_reserved_for, pod_consumer,
    pod_device_claims,
};
use api_typed::object::{Object as _, controller_reference};
use api_typed::pod::{is_terminal, node_name};
use k8s_openapi::api::core::v1::{Pod, PodResourceClaimStatus};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use serde_json::json;

use crate::framework::cache::{Cache, Key, resource_claim_reference};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{
    EventInfo, LiveRead, LiveReadResult, Plan, PlannedWrite, create, patch_with_uid, status_patch,
};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;
use crate::framework::write::{ObjectRef, PatchType};

/// Delay before the next look at a claim that is not in the cache.
const RETRY_SECONDS: i64 = 5;

/// Controller that gives pods their ResourceClaims.
pub struct PodResourceClaimsController;

impl Controller for PodResourceClaimsController {
    const NAME: &'static str = "pod-resource-claims-controller";
    const EVENT_SOURCE: &'static str = "resource_claim";
    const RULES: &'static [Rule] = &[
        rule("", &["pods"], READ),
        rule("", &["pods/finalizers"], &["update"]),
        rule("", &["pods/status"], &["patch"]),
        rule(
            "resource.k8s.io",
            &["resourceclaims"],
            &["create", "get", "list", "watch"],
        ),
        rule(
            "resource.k8s.io",
            &["resourceclaims/binding", "resourceclaims/status"],
            &["patch"],
        ),
        rule("resource.k8s.io", &["resourceclaimtemplates"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Pod>()
            .when(|change| pod_device_claims(change.object).next().is_some())
            .owns::<ResourceClaim>()
            .maps::<ResourceClaim>(|_, change| pods_of(&change.cache, &change.key()))
            .when(|change| change.differs(is_allocated) || change.differs(accepts_consumer))
            .maps::<ResourceClaimTemplate>(|_, change| pods_of(&change.cache, &change.key()));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let pod = cache.get::<Pod>(key).map(AsRef::as_ref);
        let Some(pod) = pod.filter(|pod| !pod.is_terminating() && !is_terminal(pod)) else {
            return plan;
        };

        let stored_statuses = pod
            .status
            .as_ref()
            .and_then(|status| status.resource_claim_statuses.clone())
            .unwrap_or_default();
        let mut statuses = stored_statuses.clone();
        let mut writes = Vec::new();
        for used in pod_device_claims(pod) {
            let claim = used
                .claim
                .and_then(|name| cache.named::<ResourceClaim>(&key.namespace, name));
            if let Some(claim) = claim
                && (used.template.is_none() || claim.is_controlled_by(pod.uid()))
            {
                writes.extend(reserve(pod, claim));
                continue;
            }
            if used.template.is_none() {
                continue;
            }

            // A claim that the status names may be newer than the cache.
            if claim.is_none()
                && let Some(name) = used.claim
            {
                let read = LiveRead::Get(ObjectRef::of::<ResourceClaim>(Key::new(
                    pod.namespace(),
                    name,
                )));
                match cx.live_reads.get(&read) {
                    None => return Plan::with_live_reads(vec![read]),
                    Some(LiveReadResult::Absent) => {}
                    Some(_) => {
                        plan.requeue_at(add_seconds(cx.now, RETRY_SECONDS));
                        continue;
                    }
                }
            }

            // Record the claim that an earlier reconcile generated, or generate it now.
            let mut owned = cache.owned_by::<ResourceClaim>(pod.uid());
            let generated = owned.find(|claim| {
                claim.namespace() == pod.namespace()
                    && claim.annotation(POD_CLAIM_ANNOTATION) == Some(used.entry)
            });
            if let Some(generated) = generated {
                statuses.retain(|status| status.name != used.entry);
                let resource_claim_name = Some(generated.name().to_owned());
                statuses.push(PodResourceClaimStatus {
                    name: used.entry.to_owned(),
                    resource_claim_name,
                });
            } else {
                writes.extend(generate(cache, pod, used, cx, &mut plan));
            }
        }

        if statuses != stored_statuses {
            let body = json!({"status": {"resourceClaimStatuses": statuses}});
            writes.push(patch_with_uid::<Pod>(
                &pod.metadata,
                Some("status"),
                PatchType::Merge,
                body,
            ));
        }
        plan.has_next_stage = !writes.is_empty();
        plan.push_parallel(writes);
        plan
    }
}

/// Returns the pods that name a claim or a template.
fn pods_of(cache: &Cache, key: &Key) -> Vec<Key> {
    let reference = resource_claim_reference(&key.namespace, &key.name);
    cache
        .referring_to::<Pod>(&reference)
        .map(|pod| pod.key())
        .collect()
}

/// Returns the write that creates a claim, or adds an event if the template is missing.
fn generate(
    cache: &Cache,
    pod: &Pod,
    used: PodDeviceClaim<'_>,
    cx: &mut Context,
    plan: &mut Plan,
) -> Option<PlannedWrite> {
    let failure = |why: &str| {
        let message = format!("PodResourceClaim {}: {why}", used.entry);
        EventInfo::warning(pod, "FailedResourceClaimCreation", message)
    };
    let name = used.template?;
    let Some(template) = cache.named::<ResourceClaimTemplate>(pod.namespace(), name) else {
        plan.events.push(failure(&format!(
            "resource claim template {name:?} not found"
        )));
        return None;
    };

    let template = template.spec.clone().unwrap_or_default();
    let metadata = template.metadata.unwrap_or_default();
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM_ANNOTATION.to_owned(), used.entry.to_owned());
    let object = json!({
        "metadata": {
            "namespace": pod.namespace(),
            "name": api::generate_name(&format!("{}-{}-", pod.name(), used.entry), &mut *cx.rng),
            "labels": metadata.labels,
            "annotations": annotations,
            "ownerReferences": [controller_reference(pod)],
        },
        "spec": template.spec.unwrap_or_default(),
    });
    Some(
        create::<ResourceClaim>(Some(pod.namespace()), object)
            .on_failure(failure("create ResourceClaim: ")),
    )
}

/// Returns the write that reserves an allocated claim for a bound pod, if that is missing.
fn reserve(pod: &Pod, claim: &ResourceClaim) -> Option<PlannedWrite> {
    let is_missing =
        node_name(pod).is_some() && is_allocated(claim) && !is_reserved_for(claim, pod.uid());
    if !is_missing || !accepts_consumer(claim) {
        return None;
    }

    let mut reserved_for = consumers(claim).to_vec();
    reserved_for.push(pod_consumer(pod.name(), pod.uid()));
    let body = json!({"status": {"reservedFor": reserved_for}});
    Some(status_patch::<ResourceClaim>(&claim.metadata, body))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn generates_one_claim_once_the_template_exists_and_reserves_it_for_a_bound_pod() {
        const CLAIMS: &str = "resourceclaims";
        let mut cluster = FakeCluster::new(1, &[PodResourceClaimsController::NAME]);
        let spec = json!({
            "nodeName": "n",
            "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}],
        });
        cluster.put(
            "pods",
            json!({"metadata": {"name": "p", "uid": "u"}, "spec": spec}),
        );
        cluster.settle();
        assert!(cluster.events[0].ends_with("resource claim template \"t\" not found"));
        cluster.put(
            "resourceclaimtemplates",
            json!({"metadata": {"name": "t"}, "spec": {"spec": {}}}),
        );
        cluster.settle();
        let name = cluster.names(CLAIMS);
        let statuses = &cluster.get("pods", "p")["status"]["resourceClaimStatuses"];
        assert_eq!(
            *statuses,
            json!([{"name": "gpu", "resourceClaimName": name}])
        );
        cluster.patch(
            CLAIMS,
            &name,
            json!({"status": {"allocation": {"devices": {}}}}),
        );
        cluster.settle();
        assert_eq!(
            cluster.get(CLAIMS, &name)["status"]["reservedFor"][0]["uid"],
            "u"
        );
    }
}
