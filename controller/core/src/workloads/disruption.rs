//! Disruption controller: calculates how many pods of each PodDisruptionBudget may be evicted.
//! <https://kubernetes.io/docs/tasks/run-application/configure-pdb/>

use std::collections::BTreeMap;

use api::component::disruption::set_disruptions_allowed;
use api::rbac::{READ, Rule};
use api_typed::component::label_selector;
use api_typed::object::{Object as _, TypedObject};
use api_typed::pod::is_ready;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::{diff_field, to_json};
use crate::framework::plan::{
    EventInfo, InvolvedObject, LiveRead, LiveReadResult, LiveReadResults, Plan, status_patch,
};
use crate::framework::pod::count;
use crate::framework::time::add_seconds;
use crate::framework::watches::{Change, Watches};
use crate::framework::write::ObjectRef;
use crate::workloads::controller_ref::affects_owner;
use crate::workloads::int_or_percent::{Round, scaled_value};

/// Seconds after which an evicted pod that was not deleted counts as healthy again.
const DELETION_TIMEOUT_SECONDS: i64 = 120;
/// Seconds after which a failed calculation is repeated.
const RETRY_SECONDS: i64 = 10;

/// Controller of PodDisruptionBudgets.
pub struct DisruptionController;

/// Reason why the number of expected pods is not known.
enum UnknownScale {
    /// These reads are needed first.
    Reads(Vec<LiveRead>),
    /// Message for the condition of the budget.
    Failed(String),
}

impl Controller for DisruptionController {
    const NAME: &'static str = "disruption-controller";
    const RULES: &'static [Rule] = &[
        rule("policy", &["poddisruptionbudgets"], READ),
        rule(
            "policy",
            &["poddisruptionbudgets/status"],
            &["patch", "update"],
        ),
        rule("", &["pods", "replicationcontrollers"], READ),
        rule(
            "apps",
            &["deployments", "replicasets", "statefulsets"],
            READ,
        ),
        rule("*", &["*/scale"], &["get"]),
    ];
    // Evictions trust the status, so it must not lag.
    const MAX_COOLDOWN: std::time::Duration = std::time::Duration::ZERO;

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<PodDisruptionBudget>()
            .maps::<Pod>(|_, change| budgets_selecting_pod(change))
            .when(affects_owner)
            .maps::<Deployment>(|_, change| budgets_in_namespace(change))
            .maps::<ReplicaSet>(|_, change| budgets_in_namespace(change))
            .maps::<StatefulSet>(|_, change| budgets_in_namespace(change))
            .maps::<ReplicationController>(|_, change| budgets_in_namespace(change));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(budget) = cache.get::<PodDisruptionBudget>(key) else {
            return Plan::default();
        };
        let spec = budget.spec.clone().unwrap_or_default();
        let selector = label_selector(spec.selector.as_ref());
        let pods: Vec<&Pod> = cache
            .selected::<Pod>(&key.namespace, &selector)
            .into_iter()
            .map(AsRef::as_ref)
            .collect();

        let subject = InvolvedObject::new(budget.as_ref());
        let mut plan = Plan::default();
        let mut event = None;
        if pods.is_empty() {
            event = Some(EventInfo::normal(
                &subject,
                "NoPods",
                "No matching pods found",
            ));
        }
        let counts = expected_and_desired(&spec, count(pods.iter()), || {
            if let Some(pod) = pods.iter().find(|pod| pod.controller().is_none()) {
                let message = format!(
                    "Pod {} has no controller, so the number of expected pods is unknown; set \
                     spec.minAvailable to an integer",
                    pod.name()
                );
                event = Some(EventInfo::warning(&subject, "UnmanagedPods", message));
            }
            total_scale(cache, &pods, cx.live_reads)
        });

        let mut status = budget.status.clone().unwrap_or_default();
        let allowed = match &counts {
            Err(UnknownScale::Reads(reads)) => return Plan::with_live_reads(reads.clone()),
            Err(UnknownScale::Failed(error)) => {
                let message = format!("Failed to calculate the number of expected pods: {error}");
                event = Some(EventInfo::warning(
                    &subject,
                    "CalculateExpectedPodCountFailed",
                    message,
                ));
                plan.requeue_at(add_seconds(cx.now, RETRY_SECONDS));
                Err(error.as_str())
            }
            Ok((expected, desired)) => {
                let evicted = pending_evictions(status.disrupted_pods.take(), &pods, cx.now);
                plan.requeue_at = evicted
                    .values()
                    .map(|time| add_seconds(time.0, DELETION_TIMEOUT_SECONDS))
                    .min();
                let is_healthy = |pod: &Pod| {
                    is_ready(pod) && !pod.is_terminating() && !evicted.contains_key(pod.name())
                };
                let healthy = count(pods.iter().filter(|pod| is_healthy(pod)));

                status.current_healthy = Some(healthy);
                status.desired_healthy = Some(*desired);
                status.expected_pods = Some(*expected);
                status.disrupted_pods = Some(evicted).filter(|evicted| !evicted.is_empty());
                status.observed_generation = budget.metadata.generation;
                if *expected > 0 {
                    Ok(i64::from(healthy) - i64::from(*desired))
                } else {
                    Ok(0)
                }
            }
        };

        let mut status = to_json(&status);
        set_disruptions_allowed(&mut status, allowed, cx.now);
        if let Some(body) = diff_field("status", &to_json(&budget.status), &status) {
            // The precondition keeps the patch from undoing a concurrent eviction.
            plan.push_finally(status_patch::<PodDisruptionBudget>(&budget.metadata, body));
            plan.events.extend(event);
        }
        plan
    }
}

/// Returns the budgets that select a pod before or after its change.
fn budgets_selecting_pod(change: &Change<Pod>) -> Vec<Key> {
    let mut keys = Vec::new();
    for budget in change.selecting::<PodDisruptionBudget>() {
        let selector = label_selector(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
        let was_selected = change
            .old
            .is_some_and(|pod| selector.matches(&pod.metadata.labels));
        if was_selected || selector.matches(&change.object.metadata.labels) {
            keys.push(Key::of_meta(&budget.metadata));
        }
    }
    keys
}

/// Returns the budgets in the namespace of a workload whose specification has changed.
fn budgets_in_namespace<K: TypedObject>(change: &Change<K>) -> Vec<Key> {
    if !change.differs(|workload| workload.metadata().generation) {
        return Vec::new();
    }
    let budgets = change
        .cache
        .in_namespace::<PodDisruptionBudget>(change.object.namespace());
    budgets
        .map(|budget| Key::of_meta(&budget.metadata))
        .collect()
}

/// Returns the number of pods that should exist, and the number that must be healthy.
fn expected_and_desired(
    spec: &PodDisruptionBudgetSpec,
    pods: i32,
    scale: impl FnOnce() -> Result<i32, UnknownScale>,
) -> Result<(i32, i32), UnknownScale> {
    match (&spec.max_unavailable, &spec.min_available) {
        (Some(max), _) => {
            let expected = scale()?;
            let max_unavailable = scaled_value(max, expected, Round::Up);
            Ok((expected, (expected - max_unavailable).max(0)))
        }
        (None, Some(IntOrString::Int(min))) => Ok((pods, *min)),
        (None, Some(percent)) => {
            let expected = scale()?;
            Ok((expected, scaled_value(percent, expected, Round::Up)))
        }
        (None, None) => Ok((0, 0)),
    }
}

/// Returns the evictions of pods that are not terminating in the cache yet.
fn pending_evictions(
    evicted: Option<BTreeMap<String, Time>>,
    pods: &[&Pod],
    now: Timestamp,
) -> BTreeMap<String, Time> {
    let mut evicted = evicted.unwrap_or_default();
    let pending = pods
        .iter()
        .filter(|pod| !pod.is_terminating())
        .filter_map(|pod| evicted.remove_entry(pod.name()));
    pending
        .filter(|(_, time)| add_seconds(time.0, DELETION_TIMEOUT_SECONDS) > now)
        .collect()
}

/// Returns the sum of the desired replicas of the workloads that control the pods.
fn total_scale(
    cache: &Cache,
    pods: &[&Pod],
    results: &LiveReadResults,
) -> Result<i32, UnknownScale> {
    let mut scales = BTreeMap::new();
    let mut reads = Vec::new();
    for &pod in pods {
        let Some(owner) = pod.controller() else {
            continue;
        };
        if let Some((workload, replicas)) = cached_scale(cache, pod.namespace(), owner) {
            scales.insert(workload, replicas.unwrap_or(1));
            continue;
        }

        // The owner is not a cached workload, so read its scale subresource.
        let failed = |why: &str| {
            UnknownScale::Failed(format!(
                "{} {} of pod {} {why}",
                owner.kind,
                owner.name,
                pod.name()
            ))
        };
        let resource = cache.resources().of_kind(&owner.api_version, &owner.kind);
        let resource = resource
            .ok_or_else(|| failed("has an unknown kind"))?
            .clone();
        let read = LiveRead::GetScale(ObjectRef {
            resource,
            key: Key::new(pod.namespace(), &*owner.name),
        });
        match results.get(&read) {
            None if reads.contains(&read) => {}
            None => reads.push(read),
            Some(LiveReadResult::Document(scale)) if scale["metadata"]["uid"] == owner.uid => {
                let replicas = scale["spec"]["replicas"].as_u64().unwrap_or(0);
                scales.insert(&owner.uid, i32::try_from(replicas).unwrap_or(i32::MAX));
            }
            Some(LiveReadResult::Failed(error)) => {
                return Err(failed(&format!("cannot be read: {error}")));
            }
            Some(_) => return Err(failed("does not exist, or has no scale subresource")),
        }
    }

    if !reads.is_empty() {
        return Err(UnknownScale::Reads(reads));
    }
    Ok(scales.into_values().fold(0, i32::saturating_add))
}

/// Returns the uid and the replicas of a built-in workload. ReplicaSets of a Deployment count as
/// that Deployment.
fn cached_scale<'a>(
    cache: &Cache<'a>,
    namespace: &str,
    owner: &OwnerReference,
) -> Option<(&'a str, Option<i32>)> {
    fn find<'a, K: TypedObject>(
        cache: &Cache<'a>,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Option<&'a K> {
        cache
            .named::<K>(namespace, &owner.name)
            .map(AsRef::as_ref)
            .filter(|workload| workload.uid() == owner.uid)
    }

    if let Some(set) = find::<ReplicaSet>(cache, namespace, owner) {
        if let Some(owner) = set.controller()
            && let Some(deployment) = find::<Deployment>(cache, namespace, owner)
        {
            return Some((deployment.uid(), deployment.spec.replicas));
        }
        return Some((set.uid(), set.spec.replicas));
    }
    if let Some(set) = find::<StatefulSet>(cache, namespace, owner) {
        return Some((set.uid(), set.spec.replicas));
    }
    let controller = find::<ReplicationController>(cache, namespace, owner)?;
    Some((controller.uid(), controller.spec.as_ref()?.replicas))
}

#[cfg(test)]
mod tests {
    use api::component::disruption::SURGE_UNTIL;
    use serde_json::{Value, json};

    use super::*;
    use crate::fake_cluster::{FakeCluster, text};
    use crate::framework::write::RestMapping;
    use crate::workloads::deployment::DeploymentController;
    use crate::workloads::replica_set::ReplicaSetController;

    /// Returns a cluster with a Deployment and its budget.
    fn cluster(replicas: i32, max_surge: i32, mut budget: Value) -> FakeCluster {
        let controllers = [
            DisruptionController::NAME,
            DeploymentController::NAME,
            ReplicaSetController::NAME,
        ];
        let mut cluster = FakeCluster::new(1, &controllers);
        budget["selector"] = json!({"matchLabels": {"app": "web"}});
        let spec = json!({
            "replicas": replicas,
            "selector": budget["selector"],
            "strategy": {
                "type": "RollingUpdate",
                "rollingUpdate": {"maxSurge": max_surge, "maxUnavailable": 1},
            },
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c"}]},
            },
        });
        cluster.put(
            "deployments",
            json!({"metadata": {"name": "web"}, "spec": spec}),
        );
        cluster.put(
            "poddisruptionbudgets",
            json!({"metadata": {"name": "web"}, "spec": budget}),
        );
        cluster
    }

    /// Starts all pods. Returns the numbers of expected, desired and healthy pods, and of allowed
    /// disruptions.
    fn status(cluster: &mut FakeCluster) -> [i64; 4] {
        for _ in 0..3 {
            cluster.run_pods(100, |_| true);
            cluster.settle();
        }
        let budget = cluster.list("poddisruptionbudgets").remove(0);
        [
            "expectedPods",
            "desiredHealthy",
            "currentHealthy",
            "disruptionsAllowed",
        ]
        .map(|field| budget["status"][field].as_i64().unwrap())
    }

    #[test]
    fn allowed_disruptions_follow_the_budget() {
        for (budget, expected) in [
            (json!({"minAvailable": 3}), [5, 3, 5, 2]),
            (json!({"minAvailable": 9}), [5, 9, 5, 0]),
            (json!({"minAvailable": "50%"}), [5, 3, 5, 2]),
            (json!({"maxUnavailable": "50%"}), [5, 2, 5, 3]),
            (json!({"maxUnavailable": 9}), [5, 0, 5, 5]),
            (json!({}), [0, 0, 5, 0]),
        ] {
            assert_eq!(
                status(&mut cluster(5, 1, budget.clone())),
                expected,
                "{budget}"
            );
        }
    }

    #[test]
    fn evicted_pod_does_not_count_until_the_timeout() {
        let mut cluster = cluster(2, 1, json!({"minAvailable": 1}));
        status(&mut cluster);
        let mut budget = cluster.list("poddisruptionbudgets").remove(0);
        budget["status"]["disruptedPods"] =
            json!({text(&cluster.list("pods")[0]["metadata"]["name"]): cluster.now});
        cluster.put("poddisruptionbudgets", budget);
        assert_eq!(status(&mut cluster), [2, 1, 1, 0]);
        cluster.advance(DELETION_TIMEOUT_SECONDS);
        assert_eq!(status(&mut cluster), [2, 1, 2, 1]);
    }

    #[test]
    fn custom_workload_blocks_evictions_until_its_scale_is_known() {
        let mut cluster = cluster(2, 1, json!({"maxUnavailable": 2}));
        status(&mut cluster);
        cluster.serve(&[RestMapping::new(
            "example.com",
            "v1",
            "Database",
            "databases",
            true,
        )]);
        let owner = json!({
            "apiVersion": "example.com/v1",
            "kind": "Database",
            "name": "d",
            "uid": "d",
            "controller": true,
        });
        let metadata = json!({"name": "d-0", "labels": {"app": "web"}, "ownerReferences": [owner]});
        cluster.put(
            "pods",
            json!({"metadata": metadata, "spec": {"containers": []}}),
        );
        assert_eq!(status(&mut cluster)[3], 0);
        let database = json!({"metadata": {"uid": "d"}, "spec": {"replicas": 2}});
        cluster
            .objects
            .insert(("databases".into(), Key::new("default", "d")), database);
        cluster.advance(RETRY_SECONDS);
        assert_eq!(status(&mut cluster), [4, 2, 3, 1]);
    }

    #[test]
    fn drain_starts_a_replacement_if_the_deployment_may_surge() {
        for (max_surge, expected) in [(1, [2, 1, 2, 1]), (0, [1, 1, 1, 0])] {
            let mut cluster = cluster(1, 1 - max_surge, json!({"minAvailable": 1}));
            status(&mut cluster);
            let strategy = json!({"rollingUpdate": {"maxSurge": max_surge}});
            cluster.patch(
                "deployments",
                "web",
                json!({"spec": {"strategy": strategy}}),
            );
            status(&mut cluster);
            let mut pod = cluster.list("pods").remove(0);
            pod["metadata"]["annotations"] = json!({SURGE_UNTIL: add_seconds(cluster.now, 60)});
            cluster.put("pods", pod);
            assert_eq!(status(&mut cluster), expected);
            // The drain was cancelled.
            cluster.advance(60);
            assert_eq!(status(&mut cluster), [1, 1, 1, 0]);
        }
    }
}
