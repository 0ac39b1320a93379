//! Pods that a running Job creates and deletes.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::generate_name;
use api_typed::object::Object as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod, PodTemplateSpec};

use super::backoff::{
    Backoff, FAILURE_COUNT, IGNORED_FAILURE_COUNT, IndexFailures, index_backoff_end,
};
use super::progress::{COMPLETION_INDEX, FailureAction, Progress};
use super::{MAX_PODS_PER_PLAN, TRACKING_FINALIZER};
use crate::framework::controller::Context;
use crate::framework::plan::{InvolvedObject, Plan, PlannedWrite};
use crate::workloads::blocker::Blocker;
use crate::workloads::replica_set::rank::pods_to_delete;
use crate::workloads::replica_set::{self, pod_from_template};

/// Environment variable with the completion index.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// Maximum length of a generated name without its random suffix.
const MAX_NAME_PREFIX: usize = 58;

/// Changes to the pods of a Job.
#[derive(Default)]
pub struct PodChanges {
    /// Writes that create pods.
    pub create: Vec<PlannedWrite>,
    /// Pods to delete.
    pub delete: Vec<Arc<Pod>>,
    /// Why missing pods are not created yet.
    pub blocker: Option<Blocker>,
}

/// Returns the changes that lead to the desired number of active pods.
pub fn plan_changes(
    progress: &Progress,
    backoff: &Backoff,
    cx: &mut Context,
    plan: &mut Plan,
) -> PodChanges {
    let desired = desired_active(progress);
    let mut changes = PodChanges {
        delete: surplus(progress, desired, cx.now),
        ..PodChanges::default()
    };
    if !changes.delete.is_empty() {
        return changes;
    }

    // Find the missing pods. A pod whose termination the Job awaits still occupies its place.
    let awaited = if progress.waits_for_termination() {
        progress.terminating.as_slice()
    } else {
        &[]
    };
    let missing = desired
        .saturating_sub(progress.active.len() + awaited.len())
        .min(MAX_PODS_PER_PLAN);
    // One entry for each pod to create: its completion index, or `None` if the Job has no indexes.
    let indexes: Vec<Option<i32>> = if progress.is_indexed() {
        let covered = progress
            .covered_indexes()
            .with(awaited.iter().filter_map(|pod| progress.index(pod)));
        covered
            .missing(progress.spec.completions.unwrap_or(0))
            .take(missing)
            .map(Some)
            .collect()
    } else {
        vec![None; missing]
    };

    for index in indexes {
        let backoff_end = match index {
            Some(index) if progress.spec.backoff_limit_per_index.is_some() => progress
                .awaiting_replacement
                .get(&index)
                .map(|pod| (pod.name(), index_backoff_end(pod))),
            _ => backoff.end(),
        };
        match backoff_end {
            Some((pod, end)) if !plan.is_due(end, cx.now) => {
                if changes.blocker.is_none() {
                    let message =
                        format!("Pod {pod} has failed: the next pod is created at {end:.0}");
                    changes.blocker = Some(Blocker::normal("BackOff", message));
                }
            }
            _ => changes.create.push(create_pod(progress, index, cx)),
        }
    }
    changes
}

fn desired_active(progress: &Progress) -> usize {
    if progress.is_suspended() {
        return 0;
    }

    let parallelism = progress.spec.parallelism.unwrap_or(1);
    let desired = match progress.spec.completions {
        Some(completions) => parallelism.min(completions.saturating_sub(progress.succeeded)),
        // The first success means that the work queue is empty. The other pods finish their items.
        None if progress.succeeded > 0 => return progress.active.len(),
        None => parallelism,
    };
    usize::try_from(desired).unwrap_or(0)
}

/// Returns the active pods with an invalid or duplicate index. If there are none, returns the pods
/// that exceed the desired number.
fn surplus(progress: &Progress, desired: usize, now: Timestamp) -> Vec<Arc<Pod>> {
    let mut surplus = Vec::new();
    if progress.is_indexed() {
        let mut by_index = BTreeMap::<_, Vec<_>>::new();
        for pod in &progress.active {
            by_index
                .entry(progress.index(pod))
                .or_default()
                .push(Arc::clone(pod));
        }
        for (index, pods) in &by_index {
            let limit = if index.is_some() { 1 } else { 0 };
            surplus.extend(pods_over_limit(pods, limit, now));
        }
    }

    if surplus.is_empty() {
        surplus = pods_over_limit(&progress.active, desired, now);
    }
    surplus.truncate(MAX_PODS_PER_PLAN);
    surplus
}

/// Returns the pods to delete so that at most `limit` pods remain.
fn pods_over_limit(pods: &[Arc<Pod>], limit: usize, now: Timestamp) -> Vec<Arc<Pod>> {
    if pods.len() <= limit {
        return Vec::new();
    }
    pods_to_delete(pods, &[], pods.len() - limit, now)
}

fn create_pod(progress: &Progress, index: Option<i32>, cx: &mut Context) -> PlannedWrite {
    let job = progress.job;
    let mut template = progress.spec.template.clone();
    let finalizers = template
        .metadata
        .get_or_insert_default()
        .finalizers
        .get_or_insert_default();
    finalizers.retain(|finalizer| finalizer != TRACKING_FINALIZER);
    finalizers.push(TRACKING_FINALIZER.into());

    let mut prefix = format!("{}-", job.name());
    if let Some(index) = index {
        set_index(progress, index, &mut template);
        let suffix = format!("-{index}-");
        prefix = job
            .name()
            .chars()
            .take(MAX_NAME_PREFIX - suffix.len())
            .chain(suffix.chars())
            .collect();
    }

    let pod_name = generate_name(&prefix, cx.rng);
    let mut document = pod_from_template(job, Some(&template), &pod_name);
    document["metadata"]["generateName"] = prefix.into();
    replica_set::create_pod(
        document,
        &InvolvedObject::new(job),
        format!("Created pod: {pod_name}"),
    )
}

/// Sets the label, annotations, host name and environment variable of an index (KEP-2214).
fn set_index(progress: &Progress, index: i32, template: &mut PodTemplateSpec) {
    let meta = template.metadata.get_or_insert_default();
    meta.labels
        .get_or_insert_default()
        .insert(COMPLETION_INDEX.into(), index.to_string());
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(COMPLETION_INDEX.into(), index.to_string());

    // The new pod carries the failure counts of its index, including the pod that it replaces.
    if progress.spec.backoff_limit_per_index.is_some() {
        let mut failures = IndexFailures::default();
        if let Some(replaced) = progress.awaiting_replacement.get(&index) {
            failures = IndexFailures::before(replaced);
            let is_ignored = progress.failure_action(replaced) == FailureAction::Ignore;
            let counter = if is_ignored {
                &mut failures.ignored
            } else {
                &mut failures.counted
            };
            *counter = counter.saturating_add(1);
        }
        annotations.insert(FAILURE_COUNT.into(), failures.counted.to_string());
        if failures.ignored > 0 {
            annotations.insert(IGNORED_FAILURE_COUNT.into(), failures.ignored.to_string());
        }
    }

    let spec = template.spec.get_or_insert_default();
    spec.hostname = Some(format!("{}-{index}", progress.job.name()));
    for container in spec
        .containers
        .iter_mut()
        .chain(spec.init_containers.iter_mut().flatten())
    {
        let variables = container.env.get_or_insert_default();
        if variables
            .iter()
            .all(|variable| variable.name != INDEX_VARIABLE)
        {
            let field_path = format!("metadata.labels['{COMPLETION_INDEX}']");
            let field_ref = Some(ObjectFieldSelector {
                api_version: None,
                field_path,
            });
            let value_from = Some(EnvVarSource {
                field_ref,
                ..EnvVarSource::default()
            });
            variables.push(EnvVar {
                name: INDEX_VARIABLE.into(),
                value: None,
                value_from,
            });
        }
    }
}
