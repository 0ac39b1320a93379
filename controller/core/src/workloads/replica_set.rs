//! ReplicaSet controller: creates missing pods and deletes surplus pods.

pub(crate) mod rank;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api::component::disruption::SURGE_UNTIL;
use api::generate_name;
use api::rbac::{READ, Rule};
use api_typed::object::{Object as _, TypedObject, controller_reference};
use api_typed::pod::{is_active, is_terminal};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use rand::RngCore;
use serde_json::Value;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller};
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{
    EventInfo, InvolvedObject, Plan, PlannedWrite, ReconcileFailure, create, delete,
};
use crate::framework::pod::next_available;
use crate::framework::selector::matches;
use crate::framework::watches::Watches;
use crate::workloads::controller_ref::{affects_owner, claim};
use crate::workloads::deployment::annotations::max_surge;

/// Maximum number of pods to create or delete in one plan.
const BURST_REPLICAS: usize = 500;

/// ReplicaSet controller.
pub struct ReplicaSetController;

/// Input of [`reconcile`].
pub struct ReplicaSetInput<'a, O> {
    /// Object that owns the pods: the ReplicaSet itself, or an object of another kind that behaves like one.
    pub owner: &'a O,
    /// The owner as a ReplicaSet.
    pub replica_set: &'a ReplicaSet,
    /// Whether the owner's status has the field `terminatingReplicas`.
    pub counts_terminating: bool,
    /// Its pods, and the pods without a controller in its namespace.
    pub pods: Vec<Arc<Pod>>,
    /// Pods of all ReplicaSets with the same owner, including this one. Pods on nodes with many of them are deleted
    /// first.
    pub related: Vec<Arc<Pod>>,
    /// Failure of the previous attempt.
    pub failure: Option<&'a ReconcileFailure>,
}

impl Controller for ReplicaSetController {
    const NAME: &'static str = "replicaset-controller";
    const RULES: &'static [Rule] = &[
        Rule {
            group: "apps",
            resources: &["replicasets"],
            verbs: &["get", "list", "update", "patch", "watch"],
        },
        Rule { group: "apps", resources: &["replicasets/status"], verbs: &["patch", "update"] },
        Rule { group: "apps", resources: &["replicasets/finalizers"], verbs: &["update"] },
        Rule {
            group: "",
            resources: &["pods"],
            verbs: &["create", "delete", "get", "list", "patch", "update", "watch"],
        },
        Rule { group: "", resources: &["nodes"], verbs: READ },
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<ReplicaSet>()
            .adopts::<Pod>(|set, labels| matches(&set.spec.selector, labels))
            .when(affects_owner);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(set) = cache.get::<ReplicaSet>(key) else { return Plan::default() };
        let pods = cache.claimable(&**set);
        let desired = usize::try_from(set.spec.replicas.unwrap_or(1)).unwrap_or(0);
        // The pods of related ReplicaSets only matter for choosing the pods to delete.
        let related = if pods.len() > desired { related_pods(cache, set) } else { Vec::new() };
        let input = ReplicaSetInput {
            owner: &**set,
            replica_set: set,
            counts_terminating: true,
            pods,
            related,
            failure: cx.failure,
        };
        reconcile(&input, cx.now, cx.rng)
    }
}

/// Returns the pods of all ReplicaSets with the same owner.
fn related_pods(cache: &Cache, set: &ReplicaSet) -> Vec<Arc<Pod>> {
    let Some(owner) = set.controller() else {
        return cache.owned_by(set.uid()).cloned().collect();
    };
    let siblings = cache.owned_by::<ReplicaSet>(&owner.uid);
    siblings.flat_map(|sibling| cache.owned_by(sibling.uid())).cloned().collect()
}

/// Reconciles a ReplicaSet, or an object that behaves like one.
pub fn reconcile<O: TypedObject>(input: &ReplicaSetInput<O>, now: Timestamp, rng: &mut dyn RngCore) -> Plan {
    let (owner, set) = (input.owner, input.replica_set);
    let mut plan = Plan::default();
    let spec = &set.spec;
    let candidates = input.pods.iter().filter(|pod| is_active(pod)).cloned();
    let claimed = claim(owner, &spec.selector, candidates);
    plan.push_parallel(claimed.patches);
    let active = claimed.owned;

    let replicas = usize::try_from(spec.replicas.unwrap_or(1)).unwrap_or(0);
    let surges = drain_surges(set, &active, now);
    surges.iter().for_each(|end| plan.requeue_at(*end));
    let desired = replicas + surges.len().min(replicas);
    let subject = InvolvedObject::of(owner);
    if !set.is_terminating() {
        if active.len() < desired {
            let missing = (desired - active.len()).min(BURST_REPLICAS);
            plan.reasons.push(format!("{} of {desired} pods exist; creating {missing}", active.len()));
            plan.push_slow_start(
                (0..missing).map(|_| create_pod(owner, spec.template.as_ref(), &subject, rng)).collect(),
            );
        } else if active.len() > desired {
            let surplus = (active.len() - desired).min(BURST_REPLICAS);
            plan.reasons.push(format!("{} pods exist, {desired} wanted; deleting {surplus}", active.len()));
            let to_delete = rank::pods_to_delete(&active, &input.related, surplus, now);
            plan.push_parallel(to_delete.iter().map(|pod| delete_pod(pod, &subject)).collect());
        }
    }
    let is_scaling = active.len() != desired && !set.is_terminating();
    let failure = input.failure.filter(|_| is_scaling);
    if let Some(failure) = failure {
        plan.reasons.push(format!("{}: {}", failure.reason, failure.message));
    }
    let terminating = input.pods.iter().filter(|pod| pod.is_terminating() && !is_terminal(pod));
    let terminating = terminating.filter(|pod| pod.is_controlled_by(set.uid()));
    // Creating or deleting pods triggers another reconcile, which updates the status. Only a failure is written
    // immediately.
    let defer_status = is_scaling && failure.is_none() && active.len().abs_diff(desired) <= BURST_REPLICAS;
    if !defer_status {
        let terminating = input.counts_terminating.then(|| terminating.count());
        let status = status::next(set, &active, terminating, failure, now);
        if let Some(action) = status::write(owner, set.status.as_ref(), &status) {
            plan.push_finally(action);
        }
    }
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    if let Some(at) = next_available(active.iter().map(|pod| &**pod), min_ready, now) {
        plan.requeue_at(at);
    }
    plan
}

/// Returns the end time of each additional pod that a drain has requested. As in a rolling update, `maxSurge` limits
/// their number.
fn drain_surges(set: &ReplicaSet, active: &[Arc<Pod>], now: Timestamp) -> Vec<Timestamp> {
    let ends = active.iter().filter_map(|pod| api::time::parse(pod.annotation(SURGE_UNTIL)?).ok());
    ends.filter(|end| *end > now).take(max_surge(&set.metadata).unwrap_or(0)).collect()
}

fn create_pod<O: TypedObject>(
    owner: &O,
    template: Option<&PodTemplateSpec>,
    subject: &InvolvedObject,
    rng: &mut dyn RngCore,
) -> PlannedWrite {
    let pod_name = generate_name(&format!("{}-", owner.name()), rng);
    let document = pod_from_template(owner, template, &pod_name);
    create::<Pod>(Some(owner.namespace()), document)
        .on_success(EventInfo::normal(subject, "SuccessfulCreate", format!("Created pod: {pod_name}")))
        .on_failure(EventInfo::warning(subject, "FailedCreate", "Error creating: "))
}

/// Returns the write that deletes a pod, with events about its owner.
pub(crate) fn delete_pod(pod: &Pod, subject: &InvolvedObject) -> PlannedWrite {
    delete::<Pod>(&pod.metadata)
        .on_success(EventInfo::normal(subject, "SuccessfulDelete", format!("Deleted pod: {}", pod.name())))
        .on_failure(EventInfo::warning(subject, "FailedDelete", "Error deleting: "))
}

/// Returns the JSON of a pod created from `template` and controlled by `owner`.
pub(crate) fn pod_from_template<O: TypedObject>(
    owner: &O,
    template: Option<&PodTemplateSpec>,
    pod_name: &str,
) -> Value {
    let template_meta = template.and_then(|template| template.metadata.as_ref());
    let mut meta = serde_json::Map::new();
    meta.insert("name".into(), pod_name.into());
    meta.insert("namespace".into(), owner.namespace().into());
    meta.insert("generateName".into(), format!("{}-", owner.name()).into());
    meta.insert("ownerReferences".into(), Value::Array(vec![to_json(&controller_reference(owner))]));
    if let Some(template_meta) = template_meta {
        if let Some(labels) = &template_meta.labels {
            meta.insert("labels".into(), to_json(labels));
        }
        if let Some(annotations) = &template_meta.annotations {
            meta.insert("annotations".into(), to_json(annotations));
        }
        if let Some(finalizers) = &template_meta.finalizers {
            meta.insert("finalizers".into(), to_json(finalizers));
        }
    }
    let spec = template.and_then(|template| template.spec.as_ref()).map_or(Value::Null, to_json);
    serde_json::json!({ "metadata": meta, "spec": spec })
}
