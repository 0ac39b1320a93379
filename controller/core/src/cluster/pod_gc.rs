//! Pod garbage collector: deletes pods of missing nodes and of nodes that are out of service,
//! terminating pods that were never scheduled, and the oldest finished pods above a threshold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::disruption::DISRUPTION_TARGET;
use api::rbac::{READ, Rule};
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::node::{is_node_ready, taints};
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use client_core::clock::ClockStep;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, PodCondition};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::node::lifecycle_state;
use crate::framework::plan::{
    LiveRead, LiveReadResult, LiveReadResults, Plan, PlannedWrite, delete_with, patch_with_uid,
};
use crate::framework::time::add_seconds;
use crate::framework::watches::{Change, Watches};
use crate::framework::write::{ObjectRef, PatchType};

/// How long a node must be missing before its pods are deleted.
const ORPHAN_QUARANTINE_SECONDS: i64 = 40;
/// How long a missing node is remembered.
const MISSING_NODE_RETENTION_SECONDS: i64 = 3600;
/// Maximum number of finished pods.
const MAX_FINISHED_PODS: usize = 12_500;
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Pod garbage collector.
///
/// A key is a node whose pods are checked, a terminating pod that was never scheduled, or empty:
/// then finished pods are counted.
#[derive(Default)]
pub struct PodGarbageCollector {
    /// Finished pods by creation time.
    finished: ControllerState<BTreeSet<(Timestamp, Key)>>,
    /// Missing nodes with pods, and since when they are missing.
    missing_nodes: ControllerState<MissingNodes>,
}

/// Time since when each node is missing.
type MissingNodes = BTreeMap<String, Timestamp>;

impl Controller for PodGarbageCollector {
    const NAME: &'static str = "pod-garbage-collector";
    const RULES: &'static [Rule] = &[
        rule("", &["pods"], &["delete", "list", "get", "watch"]),
        rule("", &["nodes"], READ),
        rule("", &["pods/status"], &["patch"]),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.maps::<Node>(Self::node_changed)
            .maps::<Pod>(Self::pod_changed);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        // A key with a namespace is a pod, the empty key stands for all finished pods, and any
        // other key is a node.
        if !key.namespace.is_empty() {
            return match cache.get::<Pod>(key) {
                Some(pod) => delete_unscheduled(pod),
                None => Plan::default(),
            };
        }

        if key.name.is_empty() {
            let finished = self.finished.lock();
            let surplus = finished.len().saturating_sub(MAX_FINISHED_PODS);
            return delete_finished(
                finished
                    .iter()
                    .take(surplus)
                    .filter_map(|(_, key)| cache.get(key)),
            );
        }

        let pods: Vec<Arc<Pod>> = cache.on_node(&key.name).cloned().collect();
        let Some(node) = cache.get::<Node>(key) else {
            return plan_orphans(
                &key.name,
                &pods,
                &mut self.missing_nodes.lock(),
                cx.live_reads,
                cx.now,
            );
        };
        self.missing_nodes.lock().remove(&*key.name);

        let mut plan = Plan::default();
        let out_of_service = taints(node).iter().any(|taint| taint.key == OUT_OF_SERVICE);
        if out_of_service && !is_node_ready(node) {
            let message = "PodGC: node is out of service";
            force_delete(
                pods.iter().filter(|pod| pod.is_terminating()),
                message,
                cx.now,
                &mut plan,
            );
        }
        plan
    }

    fn clock_stepped(&self, step: ClockStep) {
        for since in self.missing_nodes.lock().values_mut() {
            step.shift(since);
        }
    }
}

impl PodGarbageCollector {
    /// Checks the pods of a node that was deleted or is not ready.
    fn node_changed(&self, change: &Change<Node>) -> Vec<Key> {
        if let Some(node) = change.new {
            self.missing_nodes.lock().remove(node.name());
            if is_node_ready(node) || !change.differs(|node| lifecycle_state(node)) {
                return Vec::new();
            }
        }
        vec![change.key()]
    }

    fn pod_changed(&self, change: &Change<Pod>) -> Vec<Key> {
        let mut finished = self.finished.lock();
        if let Some(old) = change.old.filter(|old| is_terminal(old)) {
            finished.remove(&(old.creation_timestamp(), change.key()));
        }
        let Some(new) = change.new else {
            return Vec::new();
        };
        if is_terminal(new) {
            finished.insert((new.creation_timestamp(), change.key()));
        }

        if new.is_terminating() && node_name(new).is_none() {
            return vec![change.key()];
        }

        let mut keys = Vec::new();
        if change.has_become(is_terminal) && finished.len() > MAX_FINISHED_PODS {
            keys.push(Key::cluster(""));
        }

        let Some(node) = node_name(new).map(Key::cluster) else {
            return keys;
        };
        let is_affected = match change.cache.get::<Node>(&node) {
            None => change.has_become(|pod| node_name(pod).is_some()),
            Some(node) => change.has_become(Pod::is_terminating) && !is_node_ready(node),
        };
        if is_affected {
            keys.push(node);
        }
        keys
    }
}

/// Reconciles the pods of a missing node.
fn plan_orphans(
    node: &str,
    pods: &[Arc<Pod>],
    missing: &mut MissingNodes,
    live_read_results: &LiveReadResults,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();
    if pods.is_empty() {
        missing.remove(node);
        return plan;
    }

    // Wait some time after the node was first missed: it may be about to register.
    if !missing.contains_key(node) {
        // A node is not reconciled again after its last pod is gone. Removing an entry too early
        // only delays a deletion.
        missing.retain(|_, since| now < add_seconds(*since, MISSING_NODE_RETENTION_SECONDS));
    }
    let since = *missing.entry(node.to_owned()).or_insert(now);
    if !plan.is_due(add_seconds(since, ORPHAN_QUARANTINE_SECONDS), now) {
        return plan;
    }

    // The cache may lag behind, so confirm with the API server that the node is gone.
    let live_read = LiveRead::Get(ObjectRef::of::<Node>(Key::cluster(node)));
    match live_read_results.get(&live_read) {
        None => return Plan::with_live_reads(vec![live_read]),
        Some(LiveReadResult::Absent) => {
            force_delete(pods.iter(), "PodGC: node no longer exists", now, &mut plan);
        }
        Some(_) => plan.requeue_at(add_seconds(now, ORPHAN_QUARANTINE_SECONDS)),
    }
    plan
}

/// Deletes a terminating pod that was never scheduled.
fn delete_unscheduled(pod: &Pod) -> Plan {
    let mut plan = Plan::default();
    if pod.is_terminating() && node_name(pod).is_none() {
        // No kubelet ends this pod, and a Job may keep its finalizer until it has ended.
        if !is_terminal(pod) {
            let body = json!({"status": {"phase": "Failed"}});
            let write =
                patch_with_uid::<Pod>(&pod.metadata, Some("status"), PatchType::Strategic, body);
            plan.push_sequential(write.ignore_missing_or_existing());
        }
        plan.push_sequential(delete_with::<Pod>(&pod.metadata, Some(0), None));
    }
    plan
}

/// Deletes finished pods, oldest first.
fn delete_finished<'a>(oldest: impl Iterator<Item = &'a Arc<Pod>>) -> Plan {
    let deletable = oldest.filter(|pod| is_terminal(pod) && !pod.is_terminating());
    let deletions = deletable.map(|pod| delete_with::<Pod>(&pod.metadata, Some(0), None));

    let mut plan = Plan::default();
    plan.push_parallel(deletions.collect());
    plan
}

/// Marks unfinished pods as failed, then deletes all with grace period 0: no kubelet is left to
/// stop them gracefully.
fn force_delete<'a>(
    pods: impl Iterator<Item = &'a Arc<Pod>> + Clone,
    message: &str,
    now: Timestamp,
    plan: &mut Plan,
) {
    plan.push_parallel(
        pods.clone()
            .filter(|pod| !is_terminal(pod))
            .map(|pod| mark_failed(pod, message, now))
            .collect(),
    );
    plan.push_parallel(
        pods.map(|pod| delete_with::<Pod>(&pod.metadata, Some(0), None))
            .collect(),
    );
}

/// Returns the patch that ends a pod which no kubelet will end, with the condition
/// `DisruptionTarget`.
pub(crate) fn mark_failed(pod: &Pod, message: &str, now: Timestamp) -> PlannedWrite {
    let condition = PodCondition {
        type_: DISRUPTION_TARGET.into(),
        status: "True".into(),
        observed_generation: pod.metadata.generation,
        reason: Some("DeletionByPodGC".into()),
        message: Some(message.into()),
        ..PodCondition::default()
    };
    let condition = condition.replacing(pod.condition(DISRUPTION_TARGET), now);

    let body = json!({
        "status": {
            "phase": "Failed",
            "observedGeneration": pod.metadata.generation,
            "conditions": [condition],
        },
    });
    patch_with_uid::<Pod>(&pod.metadata, Some("status"), PatchType::Strategic, body)
        .ignore_missing_or_existing()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_have_long_been_missing_are_forgotten() {
        let mut missing = MissingNodes::new();
        for (node, second) in [("a", 0), ("b", 3000), ("c", 4000)] {
            let now = Timestamp::from_second(second).unwrap();
            plan_orphans(
                node,
                &[Arc::default()],
                &mut missing,
                &LiveReadResults::default(),
                now,
            );
        }
        assert_eq!(Vec::from_iter(missing.keys()), ["b", "c"]);
    }
}
