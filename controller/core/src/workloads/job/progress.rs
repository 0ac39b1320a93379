//! Progress of a Job: its status combined with the pods that are not counted yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::disruption::DISRUPTION_TARGET;
use api_typed::app::APP_LABEL;
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_active, is_terminal, phase};
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus, PodFailurePolicyRule};
use k8s_openapi::api::core::v1::Pod;

use super::backoff::{IndexFailures, finish_time};
use super::indexes::Indexes;
use super::is_tracked;
use crate::framework::pod::count;

/// Annotation and label with the index of a pod.
pub const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// Progress of a Job.
pub struct Progress<'a> {
    /// The Job.
    pub job: &'a Job,
    /// Its specification.
    pub spec: &'a JobSpec,
    /// Its stored status.
    pub status: JobStatus,
    /// All its pods.
    pub pods: &'a [Arc<Pod>],
    /// Pods that have neither finished nor been deleted.
    pub active: Vec<Arc<Pod>>,
    /// Deleted pods that still run.
    pub terminating: Vec<Arc<Pod>>,
    /// Uids in `status.uncountedTerminatedPods`.
    pub uncounted: BTreeSet<String>,
    /// Number of succeeded pods, or indexes.
    pub succeeded: i32,
    /// Number of failed pods that the pod failure policy does not ignore.
    pub failed: i32,
    /// Indexes that have succeeded.
    pub succeeded_indexes: Indexes,
    /// Indexes that have failed and are not tried again.
    pub failed_indexes: Indexes,
    /// With `backoffLimitPerIndex`, the latest failed pod of each index that must be retried. That
    /// pod holds the failure count of its index, so it keeps its finalizer until the next pod
    /// exists.
    pub awaiting_replacement: BTreeMap<i32, &'a Pod>,
}

/// Action of the pod failure policy (KEP-3329).
#[derive(Debug, PartialEq, Eq)]
pub enum FailureAction {
    /// The failure counts towards the backoff limit.
    Count,
    /// The failure does not count.
    Ignore,
    /// The pod's index fails.
    FailIndex,
    /// The Job fails with this message.
    FailJob(String),
}

impl<'a> Progress<'a> {
    /// Computes the progress.
    pub fn new(job: &'a Job, spec: &'a JobSpec, pods: &'a [Arc<Pod>]) -> Self {
        let status = job.status.clone().unwrap_or_default();
        let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
        let succeeded = uncounted.succeeded.unwrap_or_default();
        let failed = uncounted.failed.unwrap_or_default();
        let completions = spec.completions.unwrap_or(0);
        let mut progress = Self {
            job,
            spec,
            pods,
            active: pods.iter().filter(|pod| is_active(pod)).cloned().collect(),
            terminating: pods
                .iter()
                .filter(|pod| !is_active(pod) && !is_terminal(pod))
                .cloned()
                .collect(),
            succeeded: status
                .succeeded
                .unwrap_or(0)
                .saturating_add(count(succeeded.iter())),
            failed: status
                .failed
                .unwrap_or(0)
                .saturating_add(count(failed.iter())),
            uncounted: succeeded.into_iter().chain(failed).collect(),
            succeeded_indexes: Indexes::parse(status.completed_indexes.as_deref(), completions),
            failed_indexes: Indexes::parse(status.failed_indexes.as_deref(), completions),
            awaiting_replacement: BTreeMap::new(),
            status,
        };

        // Add the finished pods that the stored status does not include yet.
        let to_count = || {
            pods.iter()
                .map(AsRef::as_ref)
                .filter(|pod| progress.needs_counting(pod))
        };
        let succeeded: Vec<&Pod> = to_count().filter(|pod| has_succeeded(pod)).collect();
        let failed: Vec<&Pod> = to_count().filter(|pod| progress.has_failed(pod)).collect();
        let failures = count(
            failed
                .iter()
                .filter(|pod| progress.failure_action(pod) != FailureAction::Ignore),
        );
        progress.failed = progress.failed.saturating_add(failures);
        progress.succeeded = progress.succeeded.saturating_add(count(succeeded.iter()));
        if progress.is_indexed() {
            progress.add_indexes(&succeeded, failed);
        }
        progress
    }

    /// Updates the succeeded and failed indexes with the pods that are not counted yet.
    fn add_indexes(&mut self, succeeded: &[&Pod], mut failed: Vec<&'a Pod>) {
        let indexes = succeeded.iter().filter_map(|pod| self.index(pod));
        self.succeeded_indexes = self
            .succeeded_indexes
            .with(indexes.filter(|index| !self.failed_indexes.contains(*index)));
        self.succeeded = self.succeeded_indexes.count();

        let Some(limit) = self.spec.backoff_limit_per_index else {
            return;
        };
        let last_attempts = failed.iter().filter(|pod| match self.failure_action(pod) {
            FailureAction::FailIndex => true,
            FailureAction::Ignore => false,
            FailureAction::Count | FailureAction::FailJob(_) => {
                IndexFailures::before(pod).counted >= limit
            }
        });
        let indexes = last_attempts.filter_map(|pod| self.index(pod));
        self.failed_indexes = self
            .failed_indexes
            .with(indexes.filter(|index| !self.succeeded_indexes.contains(*index)));

        // The latest failure of each index is inserted last, so it replaces the earlier failures.
        let covered = self.covered_indexes();
        failed.sort_by_key(|pod| (IndexFailures::before(pod).total(), finish_time(pod)));
        for pod in failed {
            if let Some(index) = self.index(pod).filter(|index| !covered.contains(*index)) {
                self.awaiting_replacement.insert(index, pod);
            }
        }
    }

    /// Returns the indexes that have finished or have an active pod.
    pub fn covered_indexes(&self) -> Indexes {
        self.succeeded_indexes
            .union(&self.failed_indexes)
            .with(self.active.iter().filter_map(|pod| self.index(pod)))
    }

    /// Returns whether the completion mode is `Indexed`.
    pub fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    /// Returns whether the Job is to be suspended.
    pub fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// Returns whether a deleted pod is only replaced when it has stopped (KEP-3939).
    pub fn waits_for_termination(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
    }

    /// Returns the completion index of a pod, if it has a valid one.
    pub fn index(&self, pod: &Pod) -> Option<i32> {
        let index = pod.annotation(COMPLETION_INDEX)?.parse().ok()?;
        (0..self.spec.completions?)
            .contains(&index)
            .then_some(index)
    }

    /// Returns whether the result of a pod still has to enter the status.
    pub fn needs_counting(&self, pod: &Pod) -> bool {
        is_tracked(pod)
            && !self.uncounted.contains(pod.uid())
            && (!self.is_indexed() || self.index(pod).is_some())
    }

    /// Returns whether a pod counts as failed.
    pub fn has_failed(&self, pod: &Pod) -> bool {
        if is_terminal(pod) {
            return !has_succeeded(pod);
        }
        pod.is_terminating() && !self.waits_for_termination()
    }

    /// Returns the action of the first rule of the pod failure policy that matches a failed pod.
    pub fn failure_action(&self, pod: &Pod) -> FailureAction {
        let rules = self
            .spec
            .pod_failure_policy
            .iter()
            .flat_map(|policy| &policy.rules)
            .enumerate();
        for (position, rule) in rules {
            let Some(cause) = match_rule(rule, pod) else {
                continue;
            };
            return match rule.action.as_str() {
                "Ignore" => FailureAction::Ignore,
                "FailIndex" => FailureAction::FailIndex,
                "FailJob" => FailureAction::FailJob(format!(
                    "{cause} matching FailJob rule at index {position}"
                )),
                _ => FailureAction::Count,
            };
        }
        FailureAction::Count
    }
}

/// Returns whether a pod counts as succeeded.
///
/// Many programs exit with 0 after the stop signal, so an evicted task of an App may have left its
/// work half done. For other pods only the phase counts, as in Kubernetes.
pub fn has_succeeded(pod: &Pod) -> bool {
    let is_evicted_task =
        pod.label(APP_LABEL).is_some() && pod.true_condition(DISRUPTION_TARGET).is_some();
    phase(pod) == "Succeeded" && !is_evicted_task
}

/// Returns a description of what matches the rule.
fn match_rule(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let namespace = pod.namespace();
    let name = pod.name();
    if let Some(codes) = &rule.on_exit_codes {
        return container_statuses(pod).find_map(|container| {
            let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
            let is_match = code != 0
                && codes
                    .container_name
                    .as_ref()
                    .is_none_or(|name| *name == container.name)
                && codes.values.contains(&code) == (codes.operator == "In");
            if !is_match {
                return None;
            }
            let container = &container.name;
            Some(format!(
                "Container {container} for pod {namespace}/{name} failed with exit code {code}"
            ))
        });
    }

    let pattern = rule.on_pod_conditions.iter().flatten().find(|pattern| {
        pod.condition(&pattern.type_).is_some_and(|condition| {
            condition.status == pattern.status.as_deref().unwrap_or("True")
        })
    })?;
    Some(format!(
        "Pod {namespace}/{name} has condition {}",
        pattern.type_
    ))
}
