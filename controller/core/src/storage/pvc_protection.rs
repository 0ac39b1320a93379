//! Protection of PersistentVolumeClaims: a finalizer keeps a deleted claim until no pod uses it.

use api::component::storage::PVC_PROTECTION;
use api::rbac::Rule;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::json::FromJson;
use api_typed::object::Object as _;
use api_typed::pod::{is_shut_down, is_terminal};
use api_typed::storage::{blocks_deletion, pod_claim_keys, uses_claim};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{LiveRead, LiveReadResult, Plan, patch_with_uid, target_of};
use crate::framework::watches::Watches;
use crate::framework::write::{PatchType, RestMapping};
use crate::storage::in_use_protection::protect;

/// Controller of the finalizer `kubernetes.io/pvc-protection`.
pub struct PvcProtection;

impl Controller for PvcProtection {
    const NAME: &'static str = "pvc-protection-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &["persistentvolumeclaims"],
            &["get", "list", "patch", "watch"],
        ),
        rule("", &["persistentvolumeclaims/status"], &["patch"]),
        rule("", &["pods"], &["get", "list", "watch"]),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<PersistentVolumeClaim>()
            .maps::<Pod>(|_, change| {
                change
                    .states()
                    .flat_map(|pod| pod_claim_keys(pod))
                    .collect()
            })
            .when(|change| change.differs(|pod| (pod.uid(), is_terminal(pod), is_shut_down(pod))));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(claim) = cache.get::<PersistentVolumeClaim>(key).map(AsRef::as_ref) else {
            return Plan::default();
        };

        if !claim.is_terminating() && claim.has_finalizer(PVC_PROTECTION) {
            return set_unused_condition(cache, claim, cx);
        }
        protect(claim, PVC_PROTECTION, || is_needed(cache, claim, cx))
    }
}

/// Returns whether a pod blocks the deletion of a claim, or the live reads that the answer
/// requires.
fn is_needed(
    cache: &Cache,
    claim: &PersistentVolumeClaim,
    cx: &Context,
) -> Result<bool, Vec<LiveRead>> {
    if cache
        .referring_to::<Pod>(&Key::of_meta(&claim.metadata))
        .any(|pod| blocks_deletion(pod, claim))
    {
        return Ok(true);
    }

    // The cache may lack a pod that was just created or scheduled, so list the pods live. The list
    // holds only metadata, so read each pod in full, unless the cache shows that the pod does not
    // use the claim.
    let list = LiveRead::List(RestMapping::of::<Pod>(), claim.namespace().to_owned());
    let Some(LiveReadResult::Listed(pods)) = cx.live_reads.get(&list) else {
        return Err(vec![list]);
    };

    let mut pending_reads = Vec::new();
    for meta in pods {
        if cache
            .get::<Pod>(&Key::of_meta(meta))
            .is_some_and(|pod| pod.metadata.uid == meta.uid && !uses_claim(pod, claim))
        {
            continue;
        }

        let read = LiveRead::GetObject(target_of::<Pod>(meta));
        match cx.live_reads.get(&read) {
            Some(LiveReadResult::Document(pod)) if may_block(&pod.to_string(), claim) => {
                return Ok(true);
            }
            Some(LiveReadResult::Document(_) | LiveReadResult::Absent) => {}
            _ => pending_reads.push(read),
        }
    }

    if pending_reads.is_empty() {
        Ok(false)
    } else {
        Err(pending_reads)
    }
}

/// Returns whether a pod, given as JSON, blocks the deletion of a claim. To be safe, a pod that
/// cannot be decoded blocks the deletion if it mentions the name of the claim.
fn may_block(json: &str, claim: &PersistentVolumeClaim) -> bool {
    match Pod::from_json(json) {
        Ok(pod) => blocks_deletion(&pod, claim),
        Err(_) => json.contains(&format!("\"{}\"", claim.name())),
    }
}

/// Maintains the condition `Unused` of a bound claim, which tells since when no pod has needed it.
fn set_unused_condition(cache: &Cache, claim: &PersistentVolumeClaim, cx: &Context) -> Plan {
    let mut plan = Plan::default();
    if api_typed::storage::claim_phase(claim) != "Bound" {
        return plan;
    }

    let key = claim.key();
    let mut pods = cache.referring_to::<Pod>(&key);
    let (status, reason, message) = if pods.any(|pod| !is_terminal(pod) && uses_claim(pod, claim)) {
        (
            "False",
            "PodUsingPVC",
            "A pod is currently referencing this PVC",
        )
    } else {
        (
            "True",
            "NoPodsUsingPVC",
            "No pods are currently referencing this PVC",
        )
    };

    if claim
        .condition("Unused")
        .is_none_or(|stored| stored.status != status)
    {
        let unused = PersistentVolumeClaimCondition {
            type_: "Unused".into(),
            status: status.into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            ..PersistentVolumeClaimCondition::default()
        };
        let body = json!({"status": {"conditions": [unused.changed_at(cx.now)]}});
        plan.push_finally(patch_with_uid::<PersistentVolumeClaim>(
            &claim.metadata,
            Some("status"),
            PatchType::Strategic,
            body,
        ));
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    const CLAIMS: &str = "persistentvolumeclaims";

    #[test]
    fn adds_the_finalizer() {
        let mut cluster = FakeCluster::new(1, &[PvcProtection::NAME]);
        cluster.put(CLAIMS, json!({"metadata": {"name": "data"}}));
        cluster.settle();
        assert_eq!(
            cluster.list(CLAIMS)[0]["metadata"]["finalizers"],
            json!([PVC_PROTECTION])
        );
    }

    #[test]
    fn keeps_a_deleted_claim_for_a_pod_that_is_not_cached_yet() {
        let mut cluster = FakeCluster::new(1, &[PvcProtection::NAME]);
        cluster.put(
            CLAIMS,
            json!({"metadata": {"name": "data"}, "status": {"phase": "Bound"}}),
        );
        cluster.settle();
        assert_eq!(
            cluster.get(CLAIMS, "data")["status"]["conditions"][0]["reason"],
            "NoPodsUsingPVC"
        );
        let spec =
            json!({"nodeName": "n", "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]});
        let pod = json!({"metadata": {"namespace": "default", "name": "db"}, "spec": spec});
        cluster
            .objects
            .insert(("pods".into(), Key::new("default", "db")), pod);
        cluster.delete(CLAIMS, "data");
        cluster.settle();
        assert_eq!(cluster.names(CLAIMS), "data");
    }

    #[test]
    fn pod_that_cannot_be_decoded_blocks_only_its_own_claim() {
        let mut cluster = FakeCluster::new(1, &[PvcProtection::NAME]);
        for name in ["data", "other"] {
            cluster.put(CLAIMS, json!({"metadata": {"name": name}}));
        }
        cluster.settle();

        let spec = json!({
            "priority": "high",
            "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}],
        });
        let pod = json!({"metadata": {"namespace": "default", "name": "db"}, "spec": spec});
        cluster
            .objects
            .insert(("pods".into(), Key::new("default", "db")), pod);
        cluster.delete(CLAIMS, "data");
        cluster.delete(CLAIMS, "other");
        cluster.settle();
        assert_eq!(cluster.names(CLAIMS), "data");
    }

    #[test]
    fn keeps_a_deleted_claim_while_a_pod_uses_it() {
        let mut cluster = FakeCluster::new(1, &[PvcProtection::NAME]);
        cluster.put(CLAIMS, json!({"metadata": {"name": "data"}}));
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let spec = json!({"nodeName": "n", "containers": [], "volumes": volumes});
        cluster.put("pods", json!({"metadata": {"name": "db"}, "spec": spec}));
        cluster.settle();
        cluster.delete(CLAIMS, "data");
        cluster.settle();
        assert_eq!(cluster.list(CLAIMS).len(), 1);
        cluster.remove("pods", &Key::new("default", "db"));
        cluster.settle();
        assert!(cluster.list(CLAIMS).is_empty());
    }
}
