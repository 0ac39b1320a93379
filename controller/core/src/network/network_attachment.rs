//! Updates the annotations that admission has given a pod with interfaces on the LAN, if their
//! definitions change before the pod has started (`docs/adr/083-lan-interfaces.md`).

use api::rbac::{READ, Rule};
use api_typed::network_attachment::{
    CLUSTER_NAMESPACE, GROUP, NetworkAttachmentDefinition, RESOURCE, attachments, has_networks,
    scheduling_annotations,
};
use api_typed::object::Object as _;
use api_typed::pod::phase;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use serde_json::{Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{Plan, merge_patch_at_revision};
use crate::framework::watches::Watches;

/// The controller. Its keys are pods.
pub struct NetworkAttachmentController;

impl Controller for NetworkAttachmentController {
    const NAME: &'static str = "network-attachment-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["pods"], &["list", "patch", "watch"]),
        rule("", &["namespaces"], READ),
        rule(GROUP, &[RESOURCE], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Pod>()
            .when(|change| has_networks(change.object))
            .maps::<NetworkAttachmentDefinition>(|_, change| {
                let pods = change.cache.in_namespace::<Pod>(change.object.namespace());
                pods.filter(|pod| has_networks(pod))
                    .map(|pod| pod.key())
                    .collect()
            })
            .reads::<Namespace>();
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let pod = cache
            .get::<Pod>(key)
            .filter(|pod| has_networks(pod) && phase(pod) == "Pending");
        let (Some(pod), Some(cluster)) = (pod, cache.named::<Namespace>("", CLUSTER_NAMESPACE))
        else {
            return plan;
        };

        let config = |name: &str| {
            let definition = cache.named::<NetworkAttachmentDefinition>(&key.namespace, name)?;
            Some(definition.spec.config.clone())
        };
        // A definition can be missing because the cache is behind. The addresses must stay reserved
        // then.
        let Ok(resolved) = attachments(pod, cluster.uid(), &config) else {
            return plan;
        };

        let wanted = scheduling_annotations(Ok(resolved));
        if wanted
            .iter()
            .any(|(name, value)| pod.annotation(name) != Some(value.as_str()))
        {
            let body = json!({"metadata": {"annotations": Value::from_iter(wanted)}});
            plan.push_sequential(merge_patch_at_revision::<Pod>(&pod.metadata, None, body));
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use api_typed::network_attachment::{NETWORKS, PARENTS};

    use super::*;
    use crate::fake_cluster::FakeCluster;
    use crate::framework::write::RestMapping;

    #[test]
    fn pod_follows_its_definition_until_it_has_started() {
        let mut cluster = FakeCluster::new(1, &[NetworkAttachmentController::NAME]);
        cluster.serve(&[RestMapping::of::<NetworkAttachmentDefinition>()]);
        cluster.put(
            "namespaces",
            json!({"metadata": {"name": CLUSTER_NAMESPACE}}),
        );
        cluster.put(
            "pods",
            json!({"metadata": {"name": "p", "annotations": {NETWORKS: "lan"}}}),
        );

        for (phase, parent, expected) in [
            ("Pending", "a", "a"),
            ("Pending", "b", "b"),
            ("Running", "c", "b"),
        ] {
            cluster.patch("pods", "p", json!({"status": {"phase": phase}}));
            cluster.settle();
            let config = json!({"type": "macvlan", "master": parent}).to_string();
            cluster.put(
                RESOURCE,
                json!({"metadata": {"name": "lan"}, "spec": {"config": config}}),
            );
            cluster.settle();
            assert_eq!(
                cluster.get("pods", "p")["metadata"]["annotations"][PARENTS],
                expected
            );
        }
    }
}
