//! Job controller: runs pods until enough of them have succeeded, or too many have failed.
//!
//! Every finished pod is counted exactly once, wherever the controller stops (KEP-2307). A
//! finalizer keeps the pod until it is counted, in three writes:
//!
//! 1. Its uid is added to `status.uncountedTerminatedPods`.
//! 2. Its finalizer is removed.
//! 3. Its uid is removed from the list, and the counter is incremented.

mod backoff;
mod indexes;
mod outcome;
mod pods;
mod progress;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::rbac::{READ, Rule};
use api_typed::condition::HasConditions as _;
use api_typed::finalizer;
use api_typed::object::Object as _;
use client_core::clock::ClockStep;
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::{Job, JobCondition};
use k8s_openapi::api::core::v1::Pod;

use self::backoff::Backoff;
use self::pods::PodChanges;
use self::progress::Progress;
pub(crate) use self::progress::has_succeeded;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{
    InvolvedObject, Plan, PlannedWrite, merge_patch_at_revision, patch_with_uid,
};
use crate::framework::selector::matches;
use crate::framework::time::ClockSteps;
use crate::framework::watches::{Change, Watches};
use crate::framework::write::PatchType;
use crate::workloads::blocker::{Blocker, ReportedBlockers};
use crate::workloads::controller_ref::{ClaimOptions, claim_with};
use crate::workloads::quota_wait;
use crate::workloads::replica_set::delete_pod;

/// Finalizer of pods that are not counted yet.
const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Value of `spec.managedBy` for this controller.
const MANAGER_NAME: &str = "kubernetes.io/job-controller";
/// Prefix of the keys that name a pod instead of a Job.
const POD_KEY_PREFIX: &str = "pods/";
/// Maximum number of pods to create, delete or count in one plan.
const MAX_PODS_PER_PLAN: usize = 500;

/// Job controller. A key is a Job, or a pod with a finalizer that no Job will remove.
#[derive(Default)]
pub struct JobController {
    /// Uid and backoff of each running Job.
    backoffs: ControllerState<BTreeMap<Key, (String, Backoff)>>,
    blockers: ReportedBlockers,
    clock_steps: ClockSteps,
}

impl Controller for JobController {
    const NAME: &'static str = "job-controller";
    const RULES: &'static [Rule] = &[
        rule("batch", &["jobs"], READ),
        rule("batch", &["jobs/status"], &["patch", "update"]),
        rule("batch", &["jobs/finalizers"], &["update"]),
        rule(
            "",
            &["pods"],
            &["create", "delete", "get", "list", "patch", "watch"],
        ),
        quota_wait::RULE,
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Job>()
            .adopts::<Pod>(|job, labels| {
                let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
                finished_condition(job).is_none()
                    && selector.is_some_and(|selector| matches(selector, labels))
            })
            .maps::<Pod>(|_, change| orphan_keys(&change.cache, change.new.into_iter()))
            .maps::<Job>(|_, change| {
                let job = change.old.unwrap_or(change.object);
                orphan_keys(&change.cache, change.cache.owned_by(job.uid()))
            })
            .when(|change: &Change<Job>| {
                change.differs(|job| (job.uid(), finished_condition(job).is_some()))
            });
        quota_wait::watch::<Self, Job>(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        if let Some(pod_name) = key.name.strip_prefix(POD_KEY_PREFIX) {
            let pod = cache
                .named::<Pod>(&key.namespace, pod_name)
                .filter(|pod| is_orphan(cache, pod));
            if let Some(pod) = pod {
                plan.push_parallel(vec![untrack_orphan(pod)]);
            }
            return plan;
        }

        let job = cache
            .get::<Job>(key)
            .filter(|job| is_managed(job) && finished_condition(job).is_none());
        let job: Option<&Job> = job.map(AsRef::as_ref);
        let spec = job.and_then(|job| job.spec.as_ref());
        let (Some(job), Some(spec)) = (job, spec) else {
            self.backoffs.lock().remove(key);
            self.blockers.forget(key);
            return plan;
        };
        let Some(selector) = &spec.selector else {
            return plan;
        };

        let options = ClaimOptions {
            is_member: &|_| true,
            finalizer: Some(TRACKING_FINALIZER),
        };
        let claimed = claim_with(job, selector, cache.claimable::<Pod>(job), &options);
        if !claimed.patches.is_empty() {
            plan.push_parallel(claimed.patches);
            plan.has_next_stage = true;
            return plan;
        }

        self.reconcile_job(key, &Progress::new(job, spec, &claimed.owned), cx)
    }

    fn clock_stepped(&self, step: ClockStep) {
        self.clock_steps.record(step);
    }
}

impl JobController {
    fn reconcile_job(&self, key: &Key, progress: &Progress, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let subject = InvolvedObject::new(progress.job);
        let mut status = status::StatusUpdate::new(progress, cx.now);
        let start = status
            .start_time()
            .map(|time| self.clock_steps.adjust(time, cx.now));
        let outcome = outcome::decide(progress, start, cx.now, &mut plan);
        let mut to_untrack = status.count_pods(outcome.as_ref());

        let changes = match &outcome {
            Some(outcome) => {
                status.set_outcome(outcome);
                // A pod that still has to be counted is deleted by a later plan.
                let is_counted = |pod: &&Arc<Pod>| {
                    !is_tracked(pod) || to_untrack.iter().any(|counted| Arc::ptr_eq(counted, pod))
                };
                let delete = progress.active.iter().filter(is_counted).cloned().collect();
                PodChanges {
                    delete,
                    ..PodChanges::default()
                }
            }
            None if progress.job.is_terminating() => PodChanges::default(),
            None => {
                status.set_suspended();
                let changes =
                    pods::plan_changes(progress, &self.backoff(key, progress, cx), cx, &mut plan);
                // Surplus pods have not failed: without the finalizer, they are not counted.
                to_untrack.extend(changes.delete.iter().filter(|pod| is_tracked(pod)).cloned());
                changes
            }
        };

        let changes_pods =
            !to_untrack.is_empty() || !changes.delete.is_empty() || !changes.create.is_empty();
        let is_truncated = to_untrack.len().max(changes.create.len()) >= MAX_PODS_PER_PLAN;
        let replaces_failed_pods =
            !changes.create.is_empty() && !progress.awaiting_replacement.is_empty();
        plan.has_next_stage = is_truncated || !changes.delete.is_empty() || replaces_failed_pods;

        // The status must list a pod before its finalizer is removed, or its result could be lost.
        match status.into_write() {
            Some(write) if changes_pods => plan.push_sequential(write),
            Some(write) => plan.push_finally(write),
            None => {}
        }
        plan.push_parallel(to_untrack.iter().map(|pod| untrack(pod)).collect());
        plan.push_parallel(
            changes
                .delete
                .iter()
                .map(|pod| delete_pod(pod, &subject))
                .collect(),
        );
        plan.push_slow_start(changes.create);

        let mut unfinished = progress.active.iter().chain(&progress.terminating);
        let blocker = changes
            .blocker
            .or_else(|| unfinished.find_map(|pod| Blocker::of_pod(pod, cx.now, &mut plan)));
        self.blockers.report(&subject, blocker, &mut plan);
        plan
    }

    /// Returns the backoff of a Job, including its pods that have just finished.
    fn backoff(&self, key: &Key, progress: &Progress, cx: &Context) -> Backoff {
        let job_uid = progress.job.uid();
        let mut backoff = match self.backoffs.lock().remove(key) {
            Some((uid, backoff)) if uid == job_uid => backoff,
            _ => Backoff::default(),
        };
        backoff.observe(progress, cx.now);
        self.backoffs
            .lock()
            .insert(key.clone(), (job_uid.to_owned(), backoff.clone()));
        backoff
    }
}

/// Returns the condition `Complete` or `Failed` of a finished Job.
pub(crate) fn finished_condition(job: &Job) -> Option<&JobCondition> {
    job.true_condition("Complete")
        .or_else(|| job.true_condition("Failed"))
}

fn is_managed(job: &Job) -> bool {
    job.spec
        .as_ref()
        .and_then(|spec| spec.managed_by.as_deref())
        .is_none_or(|manager| manager == MANAGER_NAME)
}

/// Returns whether a pod still has the tracking finalizer.
fn is_tracked(pod: &Pod) -> bool {
    pod.has_finalizer(TRACKING_FINALIZER)
}

/// Returns whether a pod has the finalizer although no Job will count it.
fn is_orphan(cache: &Cache, pod: &Pod) -> bool {
    if !is_tracked(pod) {
        return false;
    }
    let Some(owner) = pod.controller() else {
        return true;
    };
    if owner.api_version != Job::API_VERSION || owner.kind != Job::KIND {
        return false;
    }

    match cache.named::<Job>(pod.namespace(), &owner.name) {
        Some(job) if job.uid() == owner.uid => is_managed(job) && finished_condition(job).is_some(),
        _ => true,
    }
}

fn orphan_keys<'a>(cache: &Cache, pods: impl Iterator<Item = &'a Arc<Pod>>) -> Vec<Key> {
    let orphans = pods.filter(|pod| is_orphan(cache, pod));
    orphans
        .map(|pod| Key::new(pod.namespace(), format!("{POD_KEY_PREFIX}{}", pod.name())))
        .collect()
}

/// Returns the write that removes the tracking finalizer from a pod.
fn untrack(pod: &Pod) -> PlannedWrite {
    let body = finalizer::strategic_patch(TRACKING_FINALIZER, false);
    patch_with_uid::<Pod>(&pod.metadata, None, PatchType::Strategic, body)
        .ignore_missing_or_existing()
}

/// Like [`untrack`], but the write fails if the pod changed, because a Job may have adopted it.
fn untrack_orphan(pod: &Pod) -> PlannedWrite {
    let body = finalizer::merge_patch(pod.finalizers(), TRACKING_FINALIZER, false);
    merge_patch_at_revision::<Pod>(&pod.metadata, None, body).ignore_missing_or_existing()
}
