//! Taint eviction controller: deletes pods that do not tolerate the NoExecute taints of their node, immediately or
//! after their toleration time.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::component::disruption::disruption_target;
use api::rbac::{READ, Rule};
use api_typed::component::{self, toleration};
use api_typed::node::taints;
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState};
use crate::framework::plan::{EventInfo, InvolvedObject, Plan, PlannedWrite, delete, patch_with_uid};
use crate::framework::time::after;
use crate::framework::watches::Watches;
use crate::framework::write::PatchType;

/// Taint eviction controller. Its keys are nodes.
#[derive(Default)]
pub struct TaintEvictionController {
    /// Pods of each node with a NoExecute taint. Taints of `kubectl taint` have no `timeAdded` to count from.
    first_seen: ControllerState<BTreeMap<Key, FirstSeen>>,
}

/// Time at which a pod was first seen under a taint, by the uid of the pod and the key of the taint.
type FirstSeen = BTreeMap<(String, String), Timestamp>;

impl Controller for TaintEvictionController {
    const NAME: &'static str = "taint-eviction-controller";
    const RULES: &'static [Rule] = &[
        Rule { group: "", resources: &["nodes"], verbs: READ },
        Rule { group: "", resources: &["pods"], verbs: &["delete", "get", "list", "watch"] },
        Rule { group: "", resources: &["pods/status"], verbs: &["patch"] },
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Node>()
            .when(|change| {
                change.differs(taints)
                    && change.old.into_iter().chain(change.new).any(|node| has_no_execute_taint(node))
            })
            .maps::<Pod>(|_, change| {
                let node = change.new.and_then(|pod| node_name(pod)).map(Key::cluster);
                let node = node.filter(|key| {
                    change.cache.get::<Node>(key).is_some_and(|node| has_no_execute_taint(node))
                });
                node.into_iter().collect()
            })
            .when(|change| change.has_become(|pod| node_name(pod).is_some()) || change.differs(tolerations));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let previous = self.first_seen.lock().remove(key).unwrap_or_default();
        let Some(node) = cache.get::<Node>(key) else { return Plan::default() };
        let pods: Vec<Arc<Pod>> = cache.on_node(&key.name).cloned().collect();
        let mut current = FirstSeen::new();
        let plan = reconcile(node, &pods, cx.now, |pod, taint| {
            let id = (pod.uid().to_owned(), taint.key.clone());
            let since = previous.get(&id).copied().unwrap_or(cx.now);
            current.insert(id, since);
            since
        });
        if !current.is_empty() {
            self.first_seen.lock().insert(key.clone(), current);
        }
        plan
    }
}

/// How long a pod tolerates the taints of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TolerationTime {
    /// Forever.
    Tolerated,
    /// Until this time.
    Until(Timestamp),
    /// Not at all.
    Intolerable,
}

/// Returns whether the node has a NoExecute taint.
fn has_no_execute_taint(node: &Node) -> bool {
    taints(node).iter().any(|taint| taint.effect == "NoExecute")
}

fn tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
}

/// Reconciles a node.
fn reconcile(
    node: &Node,
    pods: &[Arc<Pod>],
    now: Timestamp,
    mut first_seen: impl FnMut(&Pod, &Taint) -> Timestamp,
) -> Plan {
    let mut plan = Plan::default();
    let taints_to_check: Vec<&Taint> =
        taints(node).iter().filter(|taint| taint.effect == "NoExecute").collect();
    if taints_to_check.is_empty() {
        return plan;
    }
    let (mut conditions, mut deletions) = (Vec::new(), Vec::new());
    for pod in pods.iter().filter(|pod| !pod.is_terminating() && !is_terminal(pod)) {
        match toleration_time(pod, &taints_to_check, |taint| first_seen(pod, taint)) {
            TolerationTime::Tolerated => {}
            TolerationTime::Until(at) if at > now => plan.requeue_at(at),
            TolerationTime::Until(_) | TolerationTime::Intolerable => {
                conditions.push(add_disruption_target(
                    pod,
                    "DeletionByTaintManager",
                    "Taint manager: deleting due to NoExecute taint",
                    now,
                ));
                let message = format!("Marking for deletion Pod {}/{}", pod.namespace(), pod.name());
                let event = EventInfo::normal(&InvolvedObject::of(&**pod), "TaintManagerEviction", message);
                deletions.push(delete::<Pod>(&pod.metadata).on_success(event));
            }
        }
    }
    if !deletions.is_empty() {
        plan.reasons.push(format!(
            "{} pods do not tolerate the taints of node {}",
            deletions.len(),
            node.name()
        ));
    }
    plan.push_parallel(conditions);
    plan.push_parallel(deletions);
    plan
}

/// Returns the patch that adds the condition `DisruptionTarget`, which tells why a pod is deleted.
pub(crate) fn add_disruption_target(pod: &Pod, reason: &str, message: &str, now: Timestamp) -> PlannedWrite {
    let condition = disruption_target(reason, message, now);
    let body = json!({"status": {"conditions": [condition]}});
    patch_with_uid::<Pod>(&pod.metadata, Some("status"), PatchType::Strategic, body)
        .ignore_missing_or_existing()
}

/// Returns how long the pod tolerates all taints in `taints_to_check`. The time starts when the taint was added, or
/// else when it was first seen.
fn toleration_time(
    pod: &Pod,
    taints_to_check: &[&Taint],
    mut first_seen: impl FnMut(&Taint) -> Timestamp,
) -> TolerationTime {
    let mut until: Option<Timestamp> = None;
    for taint in taints_to_check {
        let mut tolerated = false;
        for toleration in
            tolerations(pod).iter().filter(|one| toleration(one).tolerates(&component::taint(taint)))
        {
            tolerated = true;
            if let Some(seconds) = toleration.toleration_seconds {
                let since = taint.time_added.as_ref().map_or_else(|| first_seen(taint), |time| time.0);
                let at = after(since, seconds.max(0));
                until = Some(until.map_or(at, |earlier| earlier.min(at)));
            }
        }
        if !tolerated {
            return TolerationTime::Intolerable;
        }
    }
    until.map_or(TolerationTime::Tolerated, TolerationTime::Until)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodSpec;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    /// The taint was added at second 100. Tolerations are `key[=seconds]`.
    fn check(tolerations: &[&str], expected: TolerationTime) {
        let taint = Taint {
            key: "gone".into(),
            effect: "NoExecute".into(),
            value: None,
            time_added: Some(Time(Timestamp::from_second(100).unwrap())),
        };
        let parse = |text: &&str| {
            let (key, seconds) =
                text.split_once('=').map_or((*text, None), |(key, rest)| (key, rest.parse().ok()));
            Toleration {
                key: Some(key.into()),
                operator: Some("Exists".into()),
                toleration_seconds: seconds,
                ..Toleration::default()
            }
        };
        let spec =
            PodSpec { tolerations: Some(tolerations.iter().map(parse).collect()), ..PodSpec::default() };
        let pod = Pod { spec: Some(spec), ..Pod::default() };
        assert_eq!(
            toleration_time(&pod, &[&taint], |_| Timestamp::from_second(200).unwrap()),
            expected,
            "{tolerations:?}"
        );
    }

    #[test]
    fn taint_without_time_counts_from_when_it_was_seen() {
        let mut cluster = FakeCluster::new(1, &[TaintEvictionController::NAME]);
        let tolerations = json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 10}]);
        let spec = json!({"nodeName": "n", "containers": [], "tolerations": tolerations});
        cluster.put("pods", json!({"metadata": {"name": "p"}, "spec": spec}));
        let tainted = json!([{"key": "k", "effect": "NoExecute"}]);
        // Removing the taint resets the time.
        for (taints, seconds, is_evicted) in
            [(&tainted, 9, false), (&json!([]), 9, false), (&tainted, 9, false), (&tainted, 1, true)]
        {
            cluster.put("nodes", json!({"metadata": {"name": "n", "uid": "n"}, "spec": {"taints": taints}}));
            cluster.settle();
            cluster.advance(seconds);
            cluster.settle();
            assert_eq!(cluster.list("pods")[0]["metadata"]["deletionTimestamp"].is_string(), is_evicted);
        }
    }

    #[test]
    fn shortest_toleration_applies() {
        check(&[], TolerationTime::Intolerable);
        check(&["other"], TolerationTime::Intolerable);
        check(&["gone"], TolerationTime::Tolerated);
        check(&["gone=300"], TolerationTime::Until(Timestamp::from_second(400).unwrap()));
        check(&["gone=300", "gone=30"], TolerationTime::Until(Timestamp::from_second(130).unwrap()));
        check(&["gone=0"], TolerationTime::Until(Timestamp::from_second(100).unwrap()));
    }
}
