//! ReplicationController: an older kind that behaves like a ReplicaSet.
//!
//! As in Kubernetes, the object is converted to a ReplicaSet, and reconciled like one.

use api::rbac::{READ, Rule};
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::{Node, Pod, ReplicationController};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::to_json;
use crate::framework::plan::Plan;
use crate::framework::pod_backoff::PodBackoffs;
use crate::framework::selector::map_matches;
use crate::framework::watches::Watches;
use crate::workloads::controller_ref::affects_owner;
use crate::workloads::quota_wait;
use crate::workloads::replica_set::lost_nodes::LostNodeTracker;
use crate::workloads::replica_set::{self, ReplicaSetInput};

/// Controller of ReplicationControllers.
#[derive(Default)]
pub struct ReplicationManager {
    nodes: LostNodeTracker,
    backoffs: PodBackoffs,
}

impl Controller for ReplicationManager {
    const NAME: &'static str = "replication-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &["replicationcontrollers"],
            &["get", "list", "update", "watch"],
        ),
        rule("", &["replicationcontrollers/status"], &["patch", "update"]),
        rule("", &["replicationcontrollers/finalizers"], &["update"]),
        rule(
            "",
            &["pods"],
            &["create", "delete", "list", "patch", "watch"],
        ),
        rule("", &["nodes"], READ),
        quota_wait::RULE,
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<ReplicationController>()
            .adopts::<Pod>(|controller, labels| {
                let selector = controller
                    .spec
                    .as_ref()
                    .and_then(|spec| spec.selector.as_ref());
                selector.is_some_and(|selector| map_matches(selector, labels))
            })
            .when(affects_owner)
            .maps::<Node>(|this, change| this.nodes.node_changed::<ReplicationController>(change));
        quota_wait::watch::<Self, ReplicationController>(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(controller) = cache.get::<ReplicationController>(key) else {
            return Plan::default();
        };
        let controller: &ReplicationController = controller;

        // Reconcile it as a ReplicaSet with the same spec.
        let pods = cache.claimable(controller);
        let input = ReplicaSetInput {
            owner: controller,
            replica_set: &as_replica_set(controller),
            counts_terminating: false,
            lost_nodes: self.nodes.lost_nodes(cache, &pods, cx.moment),
            pods,
            related: cache.owned_by(controller.uid()).cloned().collect(),
            failure: cx.failure,
        };
        replica_set::reconcile(&input, &self.backoffs, cx.now, cx.rng)
    }
}

fn as_replica_set(controller: &ReplicationController) -> ReplicaSet {
    let spec = controller.spec.clone().unwrap_or_default();
    ReplicaSet {
        metadata: controller.metadata.clone(),
        spec: ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: spec.replicas,
            selector: LabelSelector {
                match_labels: spec.selector,
                match_expressions: None,
            },
            template: spec.template,
        },
        // Error ignored: both have the same fields, but different types.
        status: serde_json::from_value(to_json(&controller.status)).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fake_cluster::FakeCluster;

    fn controller(replicas: u32) -> Value {
        let template = json!({
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": "web"}]},
        });
        json!({
            "metadata": {"name": "web", "uid": "u-web"},
            "spec": {"replicas": replicas, "selector": {"app": "web"}, "template": template},
        })
    }

    fn status(cluster: &FakeCluster) -> Value {
        cluster.list("replicationcontrollers")[0]["status"].clone()
    }

    #[test]
    fn runs_pods_adopts_orphans_and_releases_others() {
        let mut cluster = FakeCluster::new(1, &[ReplicationManager::NAME]);
        cluster.put(
            "pods",
            json!({"metadata": {"name": "orphan", "labels": {"app": "web"}}}),
        );
        cluster.put("replicationcontrollers", controller(2));
        for _ in 0..4 {
            cluster.settle();
            cluster.run_pods(100, |_| true);
            cluster.advance(1);
        }
        let pods = cluster.list("pods");
        assert_eq!(pods.len(), 2);
        let owner = json!({
            "apiVersion": "v1",
            "kind": "ReplicationController",
            "name": "web",
            "uid": "u-web",
            "controller": true,
            "blockOwnerDeletion": true,
        });
        assert!(
            pods.iter()
                .all(|pod| pod["metadata"]["ownerReferences"] == json!([owner])),
            "{pods:#?}"
        );
        let counts = json!({
            "replicas": 2,
            "fullyLabeledReplicas": 2,
            "readyReplicas": 2,
            "availableReplicas": 2,
            "observedGeneration": 1,
        });
        assert_eq!(status(&cluster), counts);

        let mut released = pods[0].clone();
        released["metadata"]["labels"]["app"] = json!("other");
        cluster.put("pods", released);
        cluster.settle();
        let pods = cluster.list("pods");
        let released = pods
            .iter()
            .find(|pod| pod["metadata"]["labels"]["app"] == "other");
        assert_eq!(
            released.map(|pod| &pod["metadata"]["ownerReferences"]),
            Some(&json!([]))
        );
        assert_eq!(pods.len(), 3, "the released pod is replaced");

        cluster.put("replicationcontrollers", controller(0));
        cluster.settle();
        cluster.run_pods(100, |_| true);
        cluster.settle();
        assert_eq!(cluster.list("pods").len(), 1);
        assert_eq!(status(&cluster)["replicas"], 0);
    }
}
