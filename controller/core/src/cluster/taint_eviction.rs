//! Taint eviction controller: deletes pods that do not tolerate the NoExecute taints of their node,
//! immediately or after their toleration time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::component::disruption::disruption_target;
use api::rbac::{READ, Rule};
use api_typed::component::{self, toleration};
use api_typed::node::taints;
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use client_core::clock::MonotonicTime;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{
    EventInfo, InvolvedObject, Plan, PlannedWrite, delete, patch_with_uid,
};
use crate::framework::watches::Watches;
use crate::framework::write::PatchType;

/// Interval at which a node is reconciled while one of its pods waits for its eviction.
const TICK: Duration = Duration::from_secs(5);
/// Maximum time between two reconciles that counts as toleration time. A longer one means that the
/// server was paused, or could not write.
const MAX_STEP: Duration = Duration::from_secs(15);

/// Taint eviction controller. Its keys are nodes.
///
/// As in Kubernetes, a toleration time starts when this controller first sees the pod under the
/// taint. `timeAdded` is not used: since then, the wall clock may have been set, or no server may
/// have been there to remove the taint.
///
/// No acknowledgement can replace this time, 300 seconds by default: the pod declares it, for a node
/// that does not answer. The pod's object stays until the node confirms that the pod has stopped.
#[derive(Default)]
pub struct TaintEvictionController {
    /// Timers of each node with a NoExecute taint.
    timers: ControllerState<BTreeMap<Key, NodeTimers>>,
}

/// Timers of the pods of one node.
#[derive(Default)]
struct NodeTimers {
    /// Time of the last reconcile.
    updated: MonotonicTime,
    /// Time that each pod has spent under each taint, by the uid of the pod and the key of the
    /// taint.
    elapsed: BTreeMap<(String, String), Duration>,
}

impl Controller for TaintEvictionController {
    const NAME: &'static str = "taint-eviction-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["nodes"], READ),
        rule("", &["pods"], &["delete", "get", "list", "watch"]),
        rule("", &["pods/status"], &["patch"]),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Node>()
            .when(|change| {
                change.differs(taints) && change.states().any(|node| has_no_execute_taint(node))
            })
            .maps::<Pod>(|_, change| {
                if let Some(name) = change.new.and_then(|pod| node_name(pod))
                    && let Some(node) = change.cache.named::<Node>("", name)
                    && has_no_execute_taint(node)
                {
                    return vec![Key::cluster(name)];
                }
                Vec::new()
            })
            .when(|change| {
                change.has_become(|pod| node_name(pod).is_some()) || change.differs(tolerations)
            });
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let previous = self.timers.lock().remove(key).unwrap_or_default();
        let Some(node) = cache.get::<Node>(key) else {
            return Plan::default();
        };

        let pods: Vec<Arc<Pod>> = cache.on_node(&key.name).cloned().collect();
        let step = cx.moment.saturating_sub(previous.updated).min(MAX_STEP);
        let mut current = NodeTimers {
            updated: cx.moment,
            elapsed: BTreeMap::new(),
        };
        let plan = reconcile(node, &pods, cx.now, |pod, taint| {
            let id = (pod.uid().to_owned(), taint.key.clone());
            let elapsed = previous
                .elapsed
                .get(&id)
                .map_or(Duration::ZERO, |elapsed| *elapsed + step);
            current.elapsed.insert(id, elapsed);
            elapsed
        });

        if !current.elapsed.is_empty() {
            self.timers.lock().insert(key.clone(), current);
        }
        plan
    }
}

/// Returns whether the node has a NoExecute taint.
fn has_no_execute_taint(node: &Node) -> bool {
    taints(node).iter().any(|taint| taint.effect == "NoExecute")
}

fn tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.tolerations.as_deref())
        .unwrap_or_default()
}

/// Reconciles a node. `elapsed` returns the time that a pod has spent under a taint.
fn reconcile(
    node: &Node,
    pods: &[Arc<Pod>],
    now: Timestamp,
    mut elapsed: impl FnMut(&Pod, &Taint) -> Duration,
) -> Plan {
    let mut plan = Plan::default();
    let taints_to_check: Vec<&Taint> = taints(node)
        .iter()
        .filter(|taint| taint.effect == "NoExecute")
        .collect();
    if taints_to_check.is_empty() {
        return plan;
    }

    let mut conditions = Vec::new();
    let mut deletions = Vec::new();
    for pod in pods
        .iter()
        .filter(|pod| !pod.is_terminating() && !is_terminal(pod))
    {
        match remaining_toleration(pod, &taints_to_check, |taint| elapsed(pod, taint)) {
            None => {}
            Some(remaining) if !remaining.is_zero() => {
                plan.requeue_at(now.saturating_add(remaining.min(TICK)).unwrap_or(now));
            }
            Some(_) => {
                conditions.push(add_disruption_target(
                    pod,
                    "DeletionByTaintManager",
                    "Taint manager: deleting due to NoExecute taint",
                    now,
                ));
                let message = format!(
                    "Marking for deletion Pod {}/{}",
                    pod.namespace(),
                    pod.name()
                );
                let event = EventInfo::normal(
                    &InvolvedObject::new(pod.as_ref()),
                    "TaintManagerEviction",
                    message,
                );
                deletions.push(delete::<Pod>(&pod.metadata).on_success(event));
            }
        }
    }

    plan.push_parallel(conditions);
    plan.push_parallel(deletions);
    plan
}

/// Returns the patch that adds the condition `DisruptionTarget`, which tells why a pod is deleted.
pub(crate) fn add_disruption_target(
    pod: &Pod,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> PlannedWrite {
    let condition = disruption_target(reason, message, pod.metadata.generation, now);
    let body = json!({"status": {"conditions": [condition]}});
    patch_with_uid::<Pod>(&pod.metadata, Some("status"), PatchType::Strategic, body)
        .ignore_missing_or_existing()
}

/// Returns how much longer the pod tolerates all taints in `taints_to_check`, or `None` if it does
/// so forever.
fn remaining_toleration(
    pod: &Pod,
    taints_to_check: &[&Taint],
    mut elapsed: impl FnMut(&Taint) -> Duration,
) -> Option<Duration> {
    let remaining = taints_to_check.iter().filter_map(|taint| {
        let mut matching = tolerations(pod)
            .iter()
            .filter(|entry| toleration(entry).tolerates(&component::taint(taint)))
            .peekable();
        if matching.peek().is_none() {
            return Some(Duration::ZERO);
        }

        let seconds = matching
            .filter_map(|toleration| toleration.toleration_seconds)
            .min()?;
        let tolerated = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        Some(tolerated.saturating_sub(elapsed(taint)))
    });
    remaining.min()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodSpec;
    use serde_json::Value;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    /// The pod has been under the taint for 10 seconds. Tolerations are `key[=seconds]`.
    fn check(tolerations: &[&str], expected: Option<u64>) {
        let taint = Taint {
            key: "gone".into(),
            effect: "NoExecute".into(),
            ..Taint::default()
        };
        let parse = |text: &&str| {
            let (key, seconds) = text
                .split_once('=')
                .map_or((*text, None), |(key, rest)| (key, rest.parse().ok()));
            Toleration {
                key: Some(key.into()),
                operator: Some("Exists".into()),
                toleration_seconds: seconds,
                ..Toleration::default()
            }
        };
        let spec = PodSpec {
            tolerations: Some(tolerations.iter().map(parse).collect()),
            ..PodSpec::default()
        };
        let pod = Pod {
            spec: Some(spec),
            ..Pod::default()
        };
        let remaining = remaining_toleration(&pod, &[&taint], |_| Duration::from_secs(10));
        assert_eq!(
            remaining,
            expected.map(Duration::from_secs),
            "{tolerations:?}"
        );
    }

    /// Returns a cluster with a pod that tolerates the taint of its node for 60 seconds.
    fn cluster(time_added: &str) -> FakeCluster {
        let mut cluster = FakeCluster::new(1, &[TaintEvictionController::NAME]);
        let tolerations = json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 60}]);
        let spec = json!({"nodeName": "n", "containers": [], "tolerations": tolerations});
        cluster.put("pods", json!({"metadata": {"name": "p"}, "spec": spec}));
        set_taints(
            &mut cluster,
            &json!([{"key": "k", "effect": "NoExecute", "timeAdded": time_added}]),
        );
        cluster
    }

    fn set_taints(cluster: &mut FakeCluster, taints: &Value) {
        cluster.put(
            "nodes",
            json!({"metadata": {"name": "n", "uid": "n"}, "spec": {"taints": taints}}),
        );
        cluster.settle();
    }

    /// Returns the seconds until the pod is evicted, or `None` if that takes more than `limit`.
    fn evicted_after(cluster: &mut FakeCluster, limit: u32) -> Option<u32> {
        (1..=limit).find(|_| {
            cluster.advance(1);
            cluster.settle();
            cluster.list("pods")[0]["metadata"]["deletionTimestamp"].is_string()
        })
    }

    #[test]
    fn time_counts_from_when_the_taint_was_seen() {
        for time_added in ["2001-01-01T00:00:00Z", "2099-01-01T00:00:00Z"] {
            assert_eq!(evicted_after(&mut cluster(time_added), 100), Some(60));
        }
    }

    #[test]
    fn removing_the_taint_resets_the_time() {
        let mut cluster = cluster("2001-01-01T00:00:00Z");
        assert_eq!(evicted_after(&mut cluster, 59), None);
        set_taints(&mut cluster, &json!([]));
        set_taints(&mut cluster, &json!([{"key": "k", "effect": "NoExecute"}]));
        assert_eq!(evicted_after(&mut cluster, 100), Some(60));
    }

    #[test]
    fn wall_clock_steps_do_not_change_the_time() {
        for step in [86_400, -86_400] {
            let mut cluster = cluster("2001-01-01T00:00:00Z");
            assert_eq!(evicted_after(&mut cluster, 22), None);
            cluster.step_wall_clock(step);
            assert_eq!(evicted_after(&mut cluster, 100), Some(38));
        }
    }

    #[test]
    fn time_without_a_server_does_not_count() {
        let mut cluster = cluster("2001-01-01T00:00:00Z");
        // The server is paused.
        cluster.advance(3600);
        assert_eq!(evicted_after(&mut cluster, 40), None);
        // The server is switched off.
        cluster.advance(3600);
        cluster.restart();
        cluster.settle();
        assert_eq!(evicted_after(&mut cluster, 100), Some(60));
    }

    #[test]
    fn shortest_toleration_applies() {
        check(&[], Some(0));
        check(&["other"], Some(0));
        check(&["gone"], None);
        check(&["gone=300"], Some(290));
        check(&["gone=300", "gone", "gone=30"], Some(20));
        check(&["gone=-1"], Some(0));
    }
}
