//! Status of a ReplicaSet.

use std::sync::Arc;

use api_typed::app::has_exited;
use api_typed::condition;
use api_typed::object::Object as _;
use api_typed::pod::{is_available, is_ready};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::Pod;

use crate::framework::merge_patch::non_zero;
use crate::framework::plan::ReconcileFailure;
use crate::framework::pod::count;

const REPLICA_FAILURE: &str = "ReplicaFailure";

/// Returns the new status.
pub fn next(
    set: &ReplicaSet,
    active: &[Arc<Pod>],
    terminating: Option<i32>,
    failure: Option<&ReconcileFailure>,
    now: Timestamp,
) -> ReplicaSetStatus {
    let spec = &set.spec;
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let template_labels = spec
        .template
        .as_ref()
        .and_then(|template| template.metadata.as_ref()?.labels.as_ref());
    let fully_labeled = |pod: &Pod| {
        template_labels
            .into_iter()
            .flatten()
            .all(|(key, value)| pod.label(key) == Some(value.as_str()))
    };

    let mut status = set.status.clone().unwrap_or_default();
    status.replicas = count(active.iter());
    status.fully_labeled_replicas = non_zero(count(active.iter().filter(|pod| fully_labeled(pod))));
    // A rolling update must not wait for a pod that has exited.
    status.ready_replicas = non_zero(count(
        active.iter().filter(|pod| is_ready(pod) || has_exited(pod)),
    ));
    status.available_replicas =
        non_zero(count(active.iter().filter(|pod| {
            is_available(pod, min_ready, now) || has_exited(pod)
        })));
    status.terminating_replicas = terminating;
    status.observed_generation = set
        .metadata
        .generation
        .filter(|generation| *generation != 0);
    update_failure_condition(&mut status, failure, now);
    status
}

fn update_failure_condition(
    status: &mut ReplicaSetStatus,
    failure: Option<&ReconcileFailure>,
    now: Timestamp,
) {
    let mut conditions = status.conditions.take().unwrap_or_default();
    match failure {
        // As in Kubernetes, the condition keeps the reason and the message of the first failure.
        Some(_) if condition::find(&conditions, REPLICA_FAILURE).is_some() => {}
        Some(failure) => {
            let failed = ReplicaSetCondition {
                type_: Some(REPLICA_FAILURE.into()),
                status: Some("True".into()),
                reason: Some(failure.reason.into()),
                message: Some(failure.message.clone()),
                ..ReplicaSetCondition::default()
            };
            condition::set(&mut conditions, failed, now);
        }
        None => {
            condition::remove(&mut conditions, REPLICA_FAILURE);
        }
    }

    if !conditions.is_empty() {
        status.conditions = Some(conditions);
    }
}
