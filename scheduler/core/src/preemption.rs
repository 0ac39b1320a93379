//! Preemption: selects pods of lower priority to delete, so that an unschedulable pod fits on their node.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-priority-preemption/>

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

/// PodDisruptionBudget with a compiled selector.
struct Budget<'a> {
    object: &'a PodDisruptionBudget,
    selector: LabelSelector,
}

// === impl SchedulerCache ===

impl SchedulerCache {
    /// Selects victims for an unschedulable pod, and nominates their node for it. Budgets are only violated if there
    /// is no other way.
    ///
    /// # Errors
    /// If no pod is to be deleted. An earlier nomination is withdrawn, unless the pod waits for its victims.
    pub fn preempt<'a>(
        &mut self,
        pod: &Arc<PodInfo>,
        budgets: impl IntoIterator<Item = &'a PodDisruptionBudget>,
    ) -> Result<Preemption, NoPreemption> {
        self.prepare(pod);
        // As in the last attempt of `schedule`.
        let copy = self.counting_leaving_pods(pod);
        let preemptor: &PodInfo = copy.as_ref().unwrap_or(pod.as_ref());
        if let Some(victim) = self.terminating_victim(preemptor) {
            return Err(NoPreemption::Waiting(victim.key.to_string()));
        }
        if let Some(nomination) = self.nominations.get_mut(&pod.key) {
            nomination.node = None;
        }
        if self
            .cluster
            .counts
            .lowest_priority()
            .is_none_or(|lowest| lowest >= pod.priority)
        {
            return Err(NoPreemption::NoVictims);
        }
        let has_victims = |index: &usize| {
            self.cluster.slots[*index]
                .pods
                .iter()
                .any(|it| it.priority < pod.priority)
        };
        let nodes: Vec<usize> = self
            .cluster
            .names
            .values()
            .copied()
            .filter(has_victims)
            .collect();
        if !pod.may_preempt {
            return Err(NoPreemption::Never);
        }
        let budgets: Vec<Budget> = budgets.into_iter().map(Budget::new).collect();
        let mut candidates: Vec<Preemption> = Vec::new();
        for index in nodes {
            candidates.extend(self.select_victims(preemptor, index, &budgets));
            if candidates.len() >= MIN_CANDIDATES
                && candidates.iter().any(|it| it.budget_violations == 0)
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

    /// Returns a terminating pod of the nominated node, if the pod will fit there once all of these are gone.
    fn terminating_victim(&mut self, pod: &PodInfo) -> Option<Arc<PodInfo>> {
        let index = *self.cluster.names.get(self.nominated_node(&pod.key)?)?;
        let mut terminating = self.cluster.slots[index].pods.clone();
        terminating.retain(|other| other.terminating);
        terminating
            .iter()
            .for_each(|other| self.cluster.subtract_usage(other, index));
        let will_fit = self.check_node(pod, index).is_empty();
        terminating
            .iter()
            .for_each(|other| self.cluster.add_usage(other, index));
        terminating
            .into_iter()
            .min_by_key(|other| other.key.clone())
            .filter(|_| will_fit)
    }

    /// Removes all pods of lower priority from a node, and then keeps as many as possible, the most important first.
    fn select_victims(
        &mut self,
        pod: &PodInfo,
        index: usize,
        budgets: &[Budget],
    ) -> Option<Preemption> {
        if self
            .check_node(pod, index)
            .iter()
            .any(|reason| !reason.rule.resolved_by_preemption)
        {
            return None;
        }
        if !PodVolumes::of(&self.cluster.storage, pod)
            .certainly_fit(&self.cluster.slots[index].info)
        {
            return None;
        }
        let mut others = self.cluster.slots[index].pods.clone();
        others.retain(|other| other.priority < pod.priority);
        others
            .iter()
            .for_each(|other| self.cluster.subtract_usage(other, index));
        if !self.check_node(pod, index).is_empty() {
            others
                .iter()
                .for_each(|other| self.cluster.add_usage(other, index));
            return None;
        }
        // The least important pods come first, and use up the budgets.
        others.sort_by_key(|other| {
            (
                !other.terminating,
                other.priority,
                Reverse(other.created),
                other.key.clone(),
            )
        });
        let mut others: Vec<_> = exceed_budgets(&others, budgets)
            .into_iter()
            .zip(others)
            .collect();
        others.sort_by_key(|(exceeds_budget, _)| *exceeds_budget);
        let mut victims = Vec::new();
        for (_, other) in others.into_iter().rev() {
            self.cluster.add_usage(&other, index);
            if !self.check_node(pod, index).is_empty() {
                self.cluster.subtract_usage(&other, index);
                victims.push(other);
            }
        }
        victims
            .iter()
            .for_each(|victim| self.cluster.add_usage(victim, index));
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

/// Returns for each pod whether its deletion exceeds a budget, if the pods are deleted in this order.
fn exceed_budgets(pods: &[Arc<PodInfo>], budgets: &[Budget]) -> Vec<bool> {
    let mut exceeds = vec![false; pods.len()];
    for budget in budgets {
        let counted = pods
            .iter()
            .zip(&mut exceeds)
            .filter(|(pod, _)| budget.counts(pod));
        counted
            .skip(budget.disruptions_allowed())
            .for_each(|(_, exceeds)| *exceeds = true);
    }
    exceeds
}

// === impl Preemption ===

impl Preemption {
    /// Returns the criteria for the choice of a node, in the order of kube-scheduler. Terminating pods cost nothing.
    fn cost(&self) -> impl Ord + use<> {
        let running = || self.victims.iter().filter(|victim| !victim.terminating);
        let highest_priority = running().map(|victim| victim.priority).max();
        // The offset makes all priorities positive, so that each victim adds to the sum.
        let sum: i64 = running()
            .map(|victim| i64::from(victim.priority) - i64::from(i32::MIN))
            .sum();
        let oldest = running().map(|victim| victim.created).min();
        (
            self.budget_violations,
            highest_priority,
            sum,
            running().count(),
            Reverse(oldest),
        )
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

    fn counts(&self, pod: &PodInfo) -> bool {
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
