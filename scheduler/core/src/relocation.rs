//! Checks whether pods that must move together would fit on a given node. The controller of
//! replicated volumes asks this about the node of a replica.

use std::sync::Arc;

use api_typed::object::ObjectKey;

use crate::cache::SchedulerCache;
use crate::diagnosis::Reason;
use crate::plugins::NodeFit;
use crate::pod::PodInfo;

/// Pod that does not fit on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Misfit {
    /// Namespace and name of the pod.
    pub pod: ObjectKey,
    /// Reasons of the first plugin that rejects the node.
    pub reasons: Vec<Reason>,
    /// Whether the labels or taints of the node exclude the pod, whatever else runs there.
    pub is_excluded: bool,
}

impl SchedulerCache {
    /// Assumes unbound pods on a node, and removes the pods that they would preempt.
    ///
    /// # Errors
    /// If a pod does not fit, or the node is unknown. The pods that fit stay assumed.
    pub fn assume_together(&mut self, pods: &[Arc<PodInfo>], node: &str) -> Result<(), Misfit> {
        let misfit = |pod: &PodInfo, reasons, is_excluded| Misfit {
            pod: pod.key.clone(),
            reasons,
            is_excluded,
        };
        let Some(first) = pods.first() else {
            return Ok(());
        };
        let Some(&index) = self.cluster.names.get(node) else {
            return Err(misfit(first, Vec::new(), true));
        };

        for pod in pods {
            let fit = NodeFit::evaluate(&pod.equivalence_class, &self.cluster.slots[index].info);
            if let Some(reason) = fit.reason {
                return Err(misfit(pod, vec![*reason], true));
            }
        }

        // Pods of high priority come first, so that no pod preempts another of these pods.
        let mut pending: Vec<&Arc<PodInfo>> = pods.iter().collect();
        pending.sort_by_key(|pod| std::cmp::Reverse(pod.priority));

        // A pod can have affinity to a later pod, so try again for as long as any pod is placed.
        loop {
            let count = pending.len();
            let mut first_misfit = None;
            for pod in std::mem::take(&mut pending) {
                if let Err(reasons) = self.assume_if_it_fits(pod, index) {
                    first_misfit.get_or_insert(misfit(pod, reasons, false));
                    pending.push(pod);
                }
            }

            match first_misfit {
                None => return Ok(()),
                Some(misfit) if pending.len() == count => return Err(misfit),
                Some(_) => {}
            }
        }
    }

    fn assume_if_it_fits(&mut self, pod: &Arc<PodInfo>, index: usize) -> Result<(), Vec<Reason>> {
        self.prepare(pod);
        let reasons = self.check_node(pod, index);
        if !reasons.is_empty() {
            if !pod.may_preempt {
                return Err(reasons);
            }
            let preemption = self.select_victims(pod, index, &[]).ok_or(reasons)?;
            for victim in &preemption.victims {
                self.remove_pod(&victim.key);
            }
        }

        let node = Arc::clone(&self.cluster.slots[index].info.name);
        self.assume(pod, &node);
        Ok(())
    }
}
