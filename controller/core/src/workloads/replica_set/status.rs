//! Status of a ReplicaSet.

use std::sync::Arc;

use api_typed::condition;
use api_typed::object::TypedObject;
use api_typed::pod::{is_available, is_ready};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::Pod;

use crate::framework::merge_patch::diff_field;
use crate::framework::plan::{PlannedWrite, ReconcileFailure, status_patch};
use crate::framework::selector::Labels;

const REPLICA_FAILURE: &str = "ReplicaFailure";

/// Returns the new status.
pub fn next(
    set: &ReplicaSet,
    active: &[Arc<Pod>],
    terminating: Option<usize>,
    failure: Option<&ReconcileFailure>,
    now: Timestamp,
) -> ReplicaSetStatus {
    let spec = &set.spec;
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let no_labels = Labels::new();
    let template_labels = spec
        .template
        .as_ref()
        .and_then(|template| template.metadata.as_ref()?.labels.as_ref())
        .unwrap_or(&no_labels);
    let fully_labeled = |pod: &Pod| {
        template_labels
            .iter()
            .all(|(key, value)| pod.metadata.labels.as_ref().and_then(|have| have.get(key)) == Some(value))
    };
    let mut status = set.status.clone().unwrap_or_default();
    status.replicas = count(active.len());
    status.fully_labeled_replicas = non_zero(active.iter().filter(|pod| fully_labeled(pod)).count());
    status.ready_replicas = non_zero(active.iter().filter(|pod| is_ready(pod)).count());
    status.available_replicas =
        non_zero(active.iter().filter(|pod| is_available(pod, min_ready, now)).count());
    status.terminating_replicas = terminating.map(count);
    status.observed_generation = set.metadata.generation.filter(|generation| *generation != 0);
    condition(&mut status, failure, now);
    status
}

/// Returns the write for a changed status.
pub fn write<O: TypedObject>(
    owner: &O,
    old: Option<&ReplicaSetStatus>,
    next: &ReplicaSetStatus,
) -> Option<PlannedWrite> {
    let body = diff_field("status", &old, &Some(next))?;
    Some(status_patch::<O>(owner.metadata(), body))
}

fn condition(status: &mut ReplicaSetStatus, failure: Option<&ReconcileFailure>, now: Timestamp) {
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
        None => drop(condition::remove(&mut conditions, REPLICA_FAILURE)),
    }
    status.conditions = Some(conditions).filter(|conditions| !conditions.is_empty());
}

fn count(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

/// Converts zero to `None`, because the API omits zero values.
fn non_zero(number: usize) -> Option<i32> {
    Some(count(number)).filter(|number| *number != 0)
}
