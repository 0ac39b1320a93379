//! Preemption: selects pods of lower priority to delete, so that an unschedulable pod fits on their
//! node.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-priority-preemption/>
//!
//! The unschedulable pod is the *preemptor*, and the pods to delete are its *victims*. For each
//! node, the search takes pods out of the cache, runs the filters, and puts the pods back. Its only
//! lasting effect is the nomination of the cheapest node. The caller deletes the victims.

use std::cmp::Reverse;
use std::sync::Arc;

use api::selector::LabelSelector;
use api_typed::component::label_selector;
use api_typed::object::Object;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::cache::{Nomination, SchedulerCache};
use crate::diagnosis::{ClusterEvents, Diagnosis};
use crate::plugins::volume_binding::PodVolumes;
use crate::pod::PodInfo;

/// Number of nodes that are compared at least, like kube-scheduler's `minCandidateNodesAbsolute`.
const MIN_CANDIDATES: usize = 100;

/// Pods to delete from a node.
#[derive(Clone, Debug)]
pub struct Preemption {
    /// Node name.
    pub node: Arc<str>,
    /// Pods to delete. The preemptor does not fit if any of them stays.
    pub victims: Vec<Arc<PodInfo>>,
    /// Number of victims that exceed their PodDisruptionBudget.
    pub budget_violations: usize,
}

/// Reason why no pod is preempted. `Display` returns a sentence for the FailedScheduling event.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoPreemption {
    /// No pod has a lower priority.
    #[error("No preemption victims found for incoming pod.")]
    NoVictims,
    /// The pod has `preemptionPolicy: Never`.
    #[error("not eligible due to preemptionPolicy=Never.")]
    Never,
    /// This pod is still terminating on the nominated node.
    #[error("waiting for pod {0} to terminate on the nominated node.")]
    Waiting(String),
    /// The pod fits on no node, even without all pods of lower priority.
    #[error("Preemption is not helpful for scheduling.")]
    NotHelpful,
}

/// Criteria for the choice of a node, the most important first, as in kube-scheduler. The lowest
/// cost wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    budget_violations: usize,
    highest_priority: Option<i32>,
    priority_sum: i64,
    victims: usize,
    /// Creation time of the oldest victim. Younger victims are cheaper.
    oldest_victim: Reverse<Option<i64>>,
}

/// PodDisruptionBudget with a compiled selector.
pub(crate) struct Budget<'a> {
    object: &'a PodDisruptionBudget,
    selector: LabelSelector,
}

// === impl SchedulerCache ===

impl SchedulerCache {
    /// Selects victims for an unschedulable pod, and nominates their node for it. Budgets are only
    /// violated if there is no other way.
    ///
    /// # Errors
    /// If no pod is to be deleted. An earlier nomination is withdrawn, unless the pod waits for its
    /// victims.
    pub fn preempt<'a>(
        &mut self,
        pod: &Arc<PodInfo>,
        budgets: impl IntoIterator<Item = &'a PodDisruptionBudget>,
    ) -> Result<Preemption, NoPreemption> {
        self.prepare(pod);
        // Count the pods that are being replaced, as the last attempt of `schedule` did.
        let copy = self.copy_counting_leaving_pods(pod);
        let preemptor: &PodInfo = copy.as_ref().unwrap_or(pod.as_ref());

        // Keep waiting if an earlier preemption will make enough room. Otherwise start again.
        if let Some(victim) = self.terminating_victim(preemptor) {
            return Err(NoPreemption::Waiting(victim.key.to_string()));
        }
        if let Some(nomination) = self.nominations.get_mut(&pod.key) {
            nomination.node = None;
        }

        let lowest_priority = self.cluster.counts.lowest_priority();
        if lowest_priority.is_none_or(|lowest| lowest >= pod.priority) {
            return Err(NoPreemption::NoVictims);
        }
        if !pod.may_preempt {
            return Err(NoPreemption::Never);
        }

        // Collect candidates until there are enough, and at least one respects all budgets.
        let nodes: Vec<usize> = self.cluster.names.values().copied().collect();
        let budgets: Vec<Budget> = budgets.into_iter().map(Budget::new).collect();
        let mut candidates: Vec<Preemption> = Vec::new();
        for index in nodes {
            let pods = &self.cluster.slots[index].pods;
            if pods.iter().all(|placed| placed.priority >= pod.priority) {
                continue;
            }
            if let Some(candidate) = self.select_victims(preemptor, index, &budgets) {
                candidates.push(candidate);
            }
            if candidates.len() >= MIN_CANDIDATES
                && candidates
                    .iter()
                    .any(|candidate| candidate.budget_violations == 0)
            {
                break;
            }
        }

        let best = candidates
            .into_iter()
            .min_by_key(Preemption::cost)
            .ok_or(NoPreemption::NotHelpful)?;
        let nomination = Nomination {
            pod: Arc::clone(pod),
            node: Some(Arc::clone(&best.node)),
        };
        self.nominations.insert(pod.key.clone(), nomination);
        Ok(best)
    }

    /// Returns a terminating pod of the nominated node, if the preemptor will fit there once all
    /// terminating pods are gone.
    fn terminating_victim(&mut self, pod: &PodInfo) -> Option<Arc<PodInfo>> {
        let index = *self.cluster.names.get(self.nominated_node(&pod.key)?)?;
        let mut terminating = self.cluster.slots[index].pods.clone();
        terminating.retain(|placed| placed.terminating);

        for victim in &terminating {
            self.cluster.subtract_usage(victim, index);
        }
        let will_fit = self.check_node(pod, index).is_empty();
        for victim in &terminating {
            self.cluster.add_usage(victim, index);
        }

        if !will_fit {
            return None;
        }
        terminating
            .into_iter()
            .min_by_key(|victim| victim.key.clone())
    }

    /// Selects the victims on one node. Returns `None` if preemption cannot make the pod fit there.
    pub(crate) fn select_victims(
        &mut self,
        pod: &PodInfo,
        index: usize,
        budgets: &[Budget],
    ) -> Option<Preemption> {
        let reasons = self.check_node(pod, index);
        if reasons
            .iter()
            .any(|reason| !reason.rule.resolved_by_preemption)
        {
            return None;
        }
        // Do not delete pods for a preemptor whose volumes may then fail for lack of space.
        let volumes = PodVolumes::new(&self.cluster.storage, pod);
        if !volumes.certainly_fit(&self.cluster.slots[index].info) {
            return None;
        }

        // Remove all pods of lower priority, and give up if even that is not enough.
        let mut candidates = self.cluster.slots[index].pods.clone();
        candidates.retain(|candidate| candidate.priority < pod.priority);
        for candidate in &candidates {
            self.cluster.subtract_usage(candidate, index);
        }
        if !self.check_node(pod, index).is_empty() {
            for candidate in &candidates {
                self.cluster.add_usage(candidate, index);
            }
            return None;
        }

        // Put back as many pods as possible. The rest are the victims.
        let mut victims = Vec::new();
        for candidate in most_important_first(candidates, budgets) {
            self.cluster.add_usage(&candidate, index);
            if !self.check_node(pod, index).is_empty() {
                self.cluster.subtract_usage(&candidate, index);
                victims.push(candidate);
            }
        }

        // The victims keep their resources until they have terminated.
        for victim in &victims {
            self.cluster.add_usage(victim, index);
        }

        let budget_violations = exceed_budgets(&victims, budgets)
            .into_iter()
            .filter(|exceeds| *exceeds)
            .count();
        Some(Preemption {
            node: Arc::clone(&self.cluster.slots[index].info.name),
            victims,
            budget_violations,
        })
    }
}

/// Sorts pods in the order in which they are spared. Pods whose deletion would exceed a budget come
/// first.
fn most_important_first(mut pods: Vec<Arc<PodInfo>>, budgets: &[Budget]) -> Vec<Arc<PodInfo>> {
    // Let the least important pods use up the budgets.
    pods.sort_by_key(|pod| {
        (
            !pod.terminating,
            pod.priority,
            Reverse(pod.created),
            pod.key.clone(),
        )
    });
    let exceeds = exceed_budgets(&pods, budgets);

    let mut pods: Vec<_> = pods.into_iter().zip(exceeds).collect();
    pods.sort_by_key(|(_, exceeds_budget)| *exceeds_budget);
    pods.into_iter().rev().map(|(pod, _)| pod).collect()
}

/// Returns for each pod whether its deletion exceeds a budget, if the pods are deleted in this
/// order.
fn exceed_budgets(pods: &[Arc<PodInfo>], budgets: &[Budget]) -> Vec<bool> {
    let mut exceeds = vec![false; pods.len()];
    for budget in budgets {
        let mut disruptions_left = budget.disruptions_allowed();
        for (index, pod) in pods.iter().enumerate() {
            if !budget.covers(pod) {
                continue;
            }
            if disruptions_left > 0 {
                disruptions_left -= 1;
            } else {
                exceeds[index] = true;
            }
        }
    }
    exceeds
}

// === impl Preemption ===

impl Preemption {
    /// Returns the cost of deleting the victims. Victims that are terminating already cost nothing.
    fn cost(&self) -> Cost {
        let running = || self.victims.iter().filter(|victim| !victim.terminating);
        let highest_priority = running().map(|victim| victim.priority).max();
        // The offset makes all priorities positive, so that each victim adds to the sum.
        let priority_sum = running()
            .map(|victim| i64::from(victim.priority) - i64::from(i32::MIN))
            .sum();
        let oldest = running().map(|victim| victim.created).min();

        Cost {
            budget_violations: self.budget_violations,
            highest_priority,
            priority_sum,
            victims: running().count(),
            oldest_victim: Reverse(oldest),
        }
    }
}

// === impl NoPreemption ===

impl NoPreemption {
    /// Returns the cluster changes after which the pod is tried again.
    pub fn resolved_by(&self, diagnosis: &Diagnosis) -> ClusterEvents {
        match self {
            // Any change may make the nominated node unsuitable.
            Self::Waiting(_) => ClusterEvents::all(),
            _ => diagnosis.resolved_by(),
        }
    }
}

// === impl Budget ===

impl<'a> Budget<'a> {
    fn new(object: &'a PodDisruptionBudget) -> Self {
        Self {
            object,
            selector: label_selector(object.spec.as_ref().and_then(|spec| spec.selector.as_ref())),
        }
    }

    fn covers(&self, pod: &PodInfo) -> bool {
        !pod.terminating
            && *pod.key.namespace == *self.object.namespace()
            && self.selector.matches(&*pod.labels)
    }

    fn disruptions_allowed(&self) -> usize {
        let allowed = self
            .object
            .status
            .as_ref()
            .and_then(|status| status.disruptions_allowed);
        usize::try_from(allowed.unwrap_or(0)).unwrap_or(0)
    }
}
