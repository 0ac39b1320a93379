//! Order in which the pods of a StatefulSet are created, deleted and updated.

use api_typed::app::has_exited;
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_terminal, phase};
use k8s_openapi::api::core::v1::Pod;

use super::{SetState, claims, health, pods, revision_of};
use crate::framework::plan::{Plan, PlannedWrite};
use crate::framework::pod::count;
use crate::framework::pod_backoff::PodBackoffs;
use crate::workloads::blocker::Blocker;

/// Maximum number of pods to create in one plan.
const MAX_CREATES: usize = 500;

/// Changes to pods and claims, collected while one reconcile walks through the ordinals.
struct Rollout<'a> {
    state: &'a SetState<'a>,
    backoffs: &'a PodBackoffs,
    plan: &'a mut Plan,
    create_claims: Vec<PlannedWrite>,
    create: Vec<PlannedWrite>,
    delete: Vec<&'a Pod>,
    blocker: Option<Blocker>,
    /// Whether no further pod gets the update revision.
    is_update_stuck: bool,
}

/// Adds the next writes of pods and claims. Returns what blocks further progress.
pub(super) fn plan(state: &SetState, backoffs: &PodBackoffs, plan: &mut Plan) -> Option<Blocker> {
    // A claim must have its owner before its pod is deleted.
    claims::apply_retention_policy(state, plan);
    plan.push_parallel(
        state
            .pods
            .iter()
            .filter_map(|(ordinal, pod)| pods::restore_labels(*ordinal, pod))
            .collect(),
    );

    let mut rollout = Rollout {
        state,
        backoffs,
        plan,
        create_claims: Vec::new(),
        create: Vec::new(),
        delete: Vec::new(),
        blocker: None,
        is_update_stuck: health::is_update_stuck(state),
    };
    if state.is_parallel() {
        rollout.parallel()
    } else {
        rollout.ordered()
    }

    let Rollout {
        plan,
        create_claims,
        create,
        delete,
        blocker,
        ..
    } = rollout;
    // A deleted pod can be gone at once, and an existing claim gets its owner when its pod exists.
    plan.has_next_stage = !delete.is_empty() || !create.is_empty();
    plan.push_parallel(
        delete
            .iter()
            .map(|pod| pods::delete_pod(state, pod))
            .collect(),
    );
    plan.push_slow_start(create_claims);
    plan.push_slow_start(create);
    blocker
}

impl<'a> Rollout<'a> {
    /// Creates pods in ascending order, then scales down and updates in descending order. Each step
    /// waits for the previous one.
    fn ordered(&mut self) {
        let state = self.state;
        for ordinal in state.ordinals() {
            match state.pods.get(&ordinal) {
                None => return self.create_replica(ordinal),
                Some(pod) if state.is_available(pod) => {}
                Some(pod) if self.needs_update(ordinal, pod) && health::is_broken(state, pod) => {
                    return self.delete.push(pod);
                }
                Some(pod) => return self.repair(ordinal, pod),
            }
        }

        let surplus = self.surplus();
        let Some((last, lower)) = surplus.split_last() else {
            return self.update();
        };
        if last.is_terminating() {
            return self.wait_for(last);
        }
        match lower.iter().find(|pod| !state.is_available(pod)) {
            Some(unavailable) if !state.is_available(last) => self.wait_for(unavailable),
            _ => self.delete.push(last),
        }
    }

    /// Creates and deletes pods without waiting. Only updates are limited.
    fn parallel(&mut self) {
        let state = self.state;
        // Blocked ordinals add no write, and there can be billions of them.
        for ordinal in state.ordinals().take(state.pods.len() + MAX_CREATES) {
            match state.pods.get(&ordinal) {
                None if self.create.len() == MAX_CREATES => break,
                None => self.create_replica(ordinal),
                Some(pod) if state.is_available(pod) => {}
                Some(pod) if self.needs_update(ordinal, pod) => self.delete.push(pod),
                Some(pod) => self.repair(ordinal, pod),
            }
        }

        for pod in self.surplus() {
            if pod.is_terminating() {
                self.wait_for(pod)
            } else {
                self.delete.push(pod)
            }
        }
        self.update();
    }

    /// Deletes available pods of other revisions, as far as `maxUnavailable` allows (KEP-961).
    fn update(&mut self) {
        let state = self.state;
        let max = state.max_unavailable();
        let available = state
            .pods
            .range(state.ordinals())
            .filter(|(_, pod)| state.is_available(pod));
        let unavailable = state.replicas() - count(available.clone());
        let budget = usize::try_from(max - unavailable).unwrap_or(0);

        let outdated = available
            .rev()
            .filter(|(ordinal, pod)| self.needs_update(**ordinal, pod));
        let mut outdated: Vec<&Pod> = outdated.map(|(_, pod)| *pod).take(budget).collect();
        self.delete.append(&mut outdated);
    }

    fn needs_update(&self, ordinal: i64, pod: &Pod) -> bool {
        let state = self.state;
        state.is_rolling()
            && (is_active(pod) || has_exited(pod))
            && !state.is_below_partition(ordinal)
            && revision_of(pod) != state.update_revision
            && !(self.is_update_stuck && revision_of(pod) == state.current_revision)
    }

    /// Returns the pods outside of the desired ordinals, in ascending order.
    fn surplus(&self) -> Vec<&'a Pod> {
        let ordinals = self.state.ordinals();
        self.state
            .pods
            .iter()
            .filter(|(ordinal, _)| !ordinals.contains(ordinal))
            .map(|(_, pod)| *pod)
            .collect()
    }

    /// Creates the pod of an ordinal and its missing claims, or records what prevents that.
    fn create_replica(&mut self, ordinal: i64) {
        match self.pod_creation(ordinal) {
            Ok(write) => {
                self.create_claims
                    .extend(claims::create_missing(self.state, ordinal));
                self.create.push(write);
            }
            Err(blocker) => {
                self.blocker.get_or_insert(blocker);
            }
        }
    }

    fn pod_creation(&self, ordinal: i64) -> Result<PlannedWrite, Blocker> {
        let state = self.state;
        let pod_name = state.pod_name(ordinal);
        if state
            .cache
            .named::<Pod>(state.set.namespace(), &pod_name)
            .is_some()
        {
            let message = format!("Pod {pod_name} exists, but does not belong to this StatefulSet");
            return Err(Blocker::warning("PodNameInUse", message));
        }
        if let Some(blocker) = claims::blocker(state, ordinal) {
            return Err(blocker);
        }

        let use_current_revision = self.is_update_stuck || state.is_below_partition(ordinal);
        pods::create_pod(state, ordinal, use_current_revision)
    }

    /// Handles an unavailable pod: deletes it if it has ended, and creates the claims that it may
    /// be waiting for.
    fn repair(&mut self, ordinal: i64, pod: &'a Pod) {
        let state = self.state;
        if is_terminal(pod)
            && !pod.is_terminating()
            && self
                .backoffs
                .may_replace(state.set, pod.name(), pod, state.now, self.plan)
        {
            self.delete.push(pod);
        } else if is_active(pod) && phase(pod) == "Pending" {
            self.create_claims
                .extend(claims::create_missing(self.state, ordinal));
        }
        self.wait_for(pod);
    }

    fn wait_for(&mut self, pod: &Pod) {
        if self.blocker.is_none() {
            self.blocker = Blocker::of_unready_pod(pod, self.state.now, self.plan);
        }
    }
}
