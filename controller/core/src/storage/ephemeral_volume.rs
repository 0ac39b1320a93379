//! Creates a claim for each generic ephemeral volume. The pod owns the claim, so the garbage
//! collector deletes the claim with the pod.
//! <https://kubernetes.io/docs/concepts/storage/ephemeral-volumes/#generic-ephemeral-volumes>

use api::rbac::{READ, Rule};
use api_typed::object::{Object, controller_reference};
use api_typed::storage::{foreign_claim_message, pod_claims};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{EventInfo, Plan, create};
use crate::framework::watches::Watches;

/// Controller that creates the claims of ephemeral volumes.
pub struct EphemeralVolumeController;

impl Controller for EphemeralVolumeController {
    const NAME: &'static str = "ephemeral-volume-controller";
    const EVENT_SOURCE: &'static str = "ephemeral_volume";
    const RULES: &'static [Rule] = &[
        rule("", &["pods"], READ),
        rule("", &["pods/finalizers"], &["update"]),
        rule(
            "",
            &["persistentvolumeclaims"],
            &["create", "get", "list", "watch"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Pod>()
            .when(|change| {
                change.differs(Object::uid)
                    && pod_claims(change.object).any(|claim| claim.is_ephemeral)
            })
            .maps::<PersistentVolumeClaim>(|_, change| {
                change
                    .cache
                    .referring_to::<Pod>(&change.key())
                    .map(|pod| pod.key())
                    .collect()
            })
            .when(|change| change.differs(Object::uid));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(pod) = cache
            .get::<Pod>(key)
            .map(AsRef::as_ref)
            .filter(|pod| !pod.is_terminating())
        else {
            return plan;
        };

        let mut creations = Vec::new();
        for claim in pod_claims(pod) {
            let source = claim.volume.ephemeral.as_ref();
            let Some(template) = source.and_then(|source| source.volume_claim_template.as_ref())
            else {
                continue;
            };

            let failure = |why: &str| {
                let message = format!("ephemeral volume {}: {why}", claim.volume.name);
                EventInfo::warning(pod, "FailedBinding", message)
            };
            match cache.named::<PersistentVolumeClaim>(&key.namespace, &claim.name) {
                Some(existing) if existing.is_controlled_by(pod.uid()) => {}
                Some(_) => plan
                    .events
                    .push(failure(&foreign_claim_message(key, &claim.name))),
                None => {
                    let metadata = template.metadata.clone().unwrap_or_default();
                    let object = json!({
                        "metadata": {
                            "namespace": &*key.namespace,
                            "name": claim.name,
                            "labels": metadata.labels,
                            "annotations": metadata.annotations,
                            "ownerReferences": [controller_reference(pod)],
                        },
                        "spec": template.spec,
                    });
                    let write = create::<PersistentVolumeClaim>(Some(&key.namespace), object);
                    creations
                        .push(write.on_failure(failure(&format!("create PVC {}: ", claim.name))));
                }
            }
        }

        plan.push_parallel(creations);
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn creates_the_claim_once_its_name_is_free() {
        const CLAIMS: &str = "persistentvolumeclaims";
        let mut cluster = FakeCluster::new(1, &[EphemeralVolumeController::NAME]);
        cluster.put(CLAIMS, json!({"metadata": {"name": "db-scratch"}}));
        let template =
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"storageClassName": "fast"}});
        let volumes = json!([{"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}}]);
        cluster.put(
            "pods",
            json!({"metadata": {"name": "db", "uid": "u"}, "spec": {"volumes": volumes}}),
        );
        cluster.settle();
        let expected = "FailedBinding: ephemeral volume scratch: PVC default/db-scratch was not \
            created for pod default/db (pod is not owner)";
        assert_eq!(cluster.events, [expected]);
        cluster.delete(CLAIMS, "db-scratch");
        cluster.settle();
        let claim = cluster.get(CLAIMS, "db-scratch");
        assert_eq!(
            (&claim["spec"], &claim["metadata"]["labels"]),
            (&template["spec"], &json!({"a": "b"}))
        );
        assert_eq!(claim["metadata"]["ownerReferences"][0]["uid"], "u");
    }
}
