//! ReplicaSet controller: creates missing pods and deletes surplus pods.
//!
//! A reconcile claims the pods that match the selector, decides which pods to create and delete
//! ([`scaling`]), and updates the status. ReplicationControllers share this code.

pub(crate) mod lost_nodes;
pub(crate) mod rank;
mod scaling;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api::component::disruption::REPLACES;
use api::generate_name;
use api::rbac::{READ, Rule};
use api_typed::app::has_exited;
use api_typed::object::{Object as _, TypedObject, controller_reference};
use api_typed::pod::{is_active, is_terminal, node_name};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rand::RngCore;
use serde_json::{Value, json};

use self::lost_nodes::{LostNodeTracker, LostNodes};
use self::scaling::{Scaling, ScalingInput};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::manager::MIN_OBJECTS_FOR_COOLDOWN;
use crate::framework::merge_patch::diff_field;
use crate::framework::plan::{
    EventInfo, InvolvedObject, Plan, PlannedWrite, ReconcileFailure, create, delete, status_patch,
};
use crate::framework::pod::{count, requeue_until_available};
use crate::framework::pod_backoff::PodBackoffs;
use crate::framework::selector::matches;
use crate::framework::watches::Watches;
use crate::workloads::controller_ref::{affects_owner, claim};
use crate::workloads::quota_wait;

/// Maximum number of pods to create or delete in one plan.
const BURST_REPLICAS: usize = 500;

/// ReplicaSet controller.
#[derive(Default)]
pub struct ReplicaSetController {
    nodes: LostNodeTracker,
    backoffs: PodBackoffs,
}

/// Input of [`reconcile`].
pub struct ReplicaSetInput<'a, O> {
    /// Object that owns the pods: the ReplicaSet itself, or an object of another kind that behaves
    /// like one.
    pub owner: &'a O,
    /// The owner as a ReplicaSet.
    pub replica_set: &'a ReplicaSet,
    /// Whether the owner's status has the field `terminatingReplicas`.
    pub counts_terminating: bool,
    /// Its pods, and the pods without a controller in its namespace.
    pub pods: Vec<Arc<Pod>>,
    /// Pods of all ReplicaSets of the same Deployment, including this ReplicaSet. Pods on nodes
    /// with many related pods are deleted first.
    pub related: Vec<Arc<Pod>>,
    /// Lost nodes of its pods.
    pub lost_nodes: LostNodes,
    /// Failure of the previous attempt.
    pub failure: Option<&'a ReconcileFailure>,
}

impl Controller for ReplicaSetController {
    const NAME: &'static str = "replicaset-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "apps",
            &["replicasets"],
            &["get", "list", "update", "patch", "watch"],
        ),
        rule("apps", &["replicasets/status"], &["patch", "update"]),
        rule("apps", &["replicasets/finalizers"], &["update"]),
        rule(
            "",
            &["pods"],
            &[
                "create", "delete", "get", "list", "patch", "update", "watch",
            ],
        ),
        rule("", &["nodes"], READ),
        quota_wait::RULE,
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<ReplicaSet>()
            .adopts::<Pod>(|set, labels| matches(&set.spec.selector, labels))
            .when(affects_owner)
            .maps::<Node>(|this, change| this.nodes.node_changed::<ReplicaSet>(change));
        quota_wait::watch::<Self, ReplicaSet>(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(set) = cache.get::<ReplicaSet>(key) else {
            return Plan::default();
        };
        let pods = cache.claimable(set.as_ref());
        let desired = usize::try_from(set.spec.replicas.unwrap_or(1)).unwrap_or(0);
        // The pods of related ReplicaSets only matter for choosing the pods to delete.
        let related = if pods.len() > desired {
            related_pods(cache, set)
        } else {
            Vec::new()
        };

        let input = ReplicaSetInput {
            owner: set.as_ref(),
            replica_set: set,
            counts_terminating: true,
            // Unlike `cx.now`, `cx.moment` is monotonic, so the delays ignore clock steps.
            lost_nodes: self.nodes.lost_nodes(cache, &pods, cx.moment),
            pods,
            related,
            failure: cx.failure,
        };
        reconcile(&input, &self.backoffs, cx.now, cx.rng)
    }
}

/// Returns the pods of all ReplicaSets that have the same controller, usually a Deployment.
fn related_pods(cache: &Cache, set: &ReplicaSet) -> Vec<Arc<Pod>> {
    let Some(owner) = set.controller() else {
        return cache.owned_by(set.uid()).cloned().collect();
    };
    let siblings = cache.owned_by::<ReplicaSet>(&owner.uid);
    siblings
        .flat_map(|sibling| cache.owned_by(sibling.uid()))
        .cloned()
        .collect()
}

/// Reconciles a ReplicaSet, or an object that behaves like one.
pub fn reconcile<O: TypedObject>(
    input: &ReplicaSetInput<O>,
    backoffs: &PodBackoffs,
    now: Timestamp,
    rng: &mut dyn RngCore,
) -> Plan {
    let owner = input.owner;
    let set = input.replica_set;
    let mut plan = Plan::default();
    let spec = &set.spec;

    // An exited pod of an App still counts as a replica, because a replacement would run its
    // service again. Without replicas, such a pod is left alone, and so keeps its logs.
    let has_replicas = spec.replicas != Some(0);
    let candidates = input
        .pods
        .iter()
        .filter(|pod| is_active(pod) || has_replicas && has_exited(pod))
        .cloned();
    let claimed = claim(owner, &spec.selector, candidates);
    plan.push_parallel(claimed.patches);
    let active = claimed.owned;

    let scaling_input = ScalingInput {
        set,
        active: &active,
        related: &input.related,
        lost_nodes: &input.lost_nodes,
        now,
    };
    let mut scaling = if set.is_terminating() {
        Scaling::default()
    } else {
        Scaling::new(&scaling_input)
    };
    if let Some(time) = scaling.changes_at {
        plan.requeue_at(time);
    }

    // A failed pod keeps its place until its backoff is over.
    if scaling.missing > 0 {
        let pods = input.pods.iter().map(Arc::as_ref);
        let owned: Vec<&Pod> = pods
            .filter(|pod| pod.is_controlled_by(owner.uid()))
            .collect();
        let waiting = backoffs.count_waiting(owner, "", &owned, now, &mut plan);
        scaling.missing = scaling.missing.saturating_sub(waiting);
    }
    scale(owner, &scaling_input, &scaling, &mut plan, rng);

    let is_scaling = scaling.changes() > 0;
    let failure = if is_scaling { input.failure } else { None };
    let terminating = input
        .pods
        .iter()
        .filter(|pod| pod.is_terminating() && !is_terminal(pod));
    let terminating = terminating.filter(|pod| pod.is_controlled_by(set.uid()));

    // While scaling, leave the status to the reconcile that the changed pods trigger, unless there
    // is a failure to report. A large ReplicaSet cannot wait for that reconcile: it follows only
    // after a pause (the cooldown) and may have to scale again, so the status could stay stale.
    let has_cooldown = input.pods.len() + input.related.len() >= MIN_OBJECTS_FOR_COOLDOWN;
    let needs_more_plans = scaling.changes() > BURST_REPLICAS;
    let is_status_due = !is_scaling || failure.is_some() || has_cooldown || needs_more_plans;
    if is_status_due {
        let terminating = input.counts_terminating.then(|| count(terminating));
        let status = status::next(set, &active, terminating, failure, now);
        if let Some(body) = diff_field("status", &set.status, &Some(status)) {
            plan.push_finally(status_patch::<O>(owner.metadata(), body));
            // Warn only when the status changes, instead of at every reconcile.
            warn_of_delayed_replacements(owner, &scaling_input, &scaling, &mut plan);
        }
    }

    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    requeue_until_available(&active, min_ready, now, &mut plan);
    plan
}

/// Adds an event for each pod on a lost node that is not replaced before its eviction.
fn warn_of_delayed_replacements<O: TypedObject>(
    owner: &O,
    input: &ScalingInput,
    scaling: &Scaling,
    plan: &mut Plan,
) {
    for (pod, reason) in &scaling.exempt {
        let pod = describe_pod(input, pod);
        let message = format!("Pod {pod} is not replaced before it is evicted: {reason}");
        plan.events
            .push(EventInfo::warning(owner, "ReplacementDelayed", message));
    }
}

/// Adds the writes that create and delete pods.
fn scale<O: TypedObject>(
    owner: &O,
    input: &ScalingInput,
    scaling: &Scaling,
    plan: &mut Plan,
    rng: &mut dyn RngCore,
) {
    let subject = InvolvedObject::new(owner);
    let replaced = scaling.replaced.iter().map(|pod| {
        let message = format!(
            "Deleted pod: {}; enough other pods are available",
            describe_pod(input, pod)
        );
        // This event replaces the default event of `delete_pod`, which gives no reason.
        delete_pod(pod, &subject).on_success(EventInfo::normal(
            &subject,
            "SuccessfulDelete",
            message,
        ))
    });
    let surplus = scaling.surplus.iter().map(|pod| delete_pod(pod, &subject));
    let deletions: Vec<PlannedWrite> = replaced.chain(surplus).take(BURST_REPLICAS).collect();
    plan.push_parallel(deletions);

    let missing = scaling.missing.min(BURST_REPLICAS);
    let creations = (0..missing).map(|index| {
        create_replica(
            owner,
            input,
            scaling.awaiting_replacement.get(index).map(Arc::as_ref),
            &subject,
            rng,
        )
    });
    plan.push_slow_start(creations.collect());
}

/// Returns the name of a pod for events, with its node if that is lost.
fn describe_pod(input: &ScalingInput, pod: &Pod) -> String {
    match (input.lost_node(pod), node_name(pod)) {
        (Some(state), Some(node)) => {
            format!("{} (node {node} is {})", pod.name(), state.description())
        }
        _ => pod.name().to_owned(),
    }
}

fn create_replica<O: TypedObject>(
    owner: &O,
    input: &ScalingInput,
    replaces: Option<&Pod>,
    subject: &InvolvedObject,
    rng: &mut dyn RngCore,
) -> PlannedWrite {
    let pod_name = generate_name(&format!("{}-", owner.name()), rng);
    let mut document = pod_from_template(owner, input.set.spec.template.as_ref(), &pod_name);
    let mut message = format!("Created pod: {pod_name}");
    if let Some(old) = replaces {
        document["metadata"]["annotations"][REPLACES] = old.name().into();
        message = format!("{message}, to replace {}", describe_pod(input, old));
    }
    create_pod(document, subject, message)
}

/// Returns the write that creates a pod, with events about its owner. `message` reports the
/// success.
pub(crate) fn create_pod(
    document: Value,
    subject: &InvolvedObject,
    message: String,
) -> PlannedWrite {
    create::<Pod>(Some(&subject.namespace), document)
        .on_success(EventInfo::normal(subject, "SuccessfulCreate", message))
        .on_failure(EventInfo::warning(
            subject,
            "FailedCreate",
            "Error creating: ",
        ))
}

/// Returns the write that deletes a pod, with events about its owner.
pub(crate) fn delete_pod(pod: &Pod, subject: &InvolvedObject) -> PlannedWrite {
    delete::<Pod>(&pod.metadata)
        .on_success(EventInfo::normal(
            subject,
            "SuccessfulDelete",
            format!("Deleted pod: {}", pod.name()),
        ))
        .on_failure(EventInfo::warning(
            subject,
            "FailedDelete",
            "Error deleting: ",
        ))
}

/// Returns the JSON of a pod created from `template` and controlled by `owner`.
pub(crate) fn pod_from_template<O: TypedObject>(
    owner: &O,
    template: Option<&PodTemplateSpec>,
    pod_name: &str,
) -> Value {
    let inherited = template
        .and_then(|template| template.metadata.clone())
        .unwrap_or_default();
    let metadata = ObjectMeta {
        name: Some(pod_name.to_owned()),
        namespace: Some(owner.namespace().to_owned()),
        generate_name: Some(format!("{}-", owner.name())),
        owner_references: Some(vec![controller_reference(owner)]),
        labels: inherited.labels,
        annotations: inherited.annotations,
        finalizers: inherited.finalizers,
        ..ObjectMeta::default()
    };
    json!({"metadata": metadata, "spec": template.and_then(|template| template.spec.as_ref())})
}
