//! `victims-have-lower-priority`: a pod only preempts pods of lower priority, and none with `preemptionPolicy: Never`.
//! `victims-are-needed`: the preemptor fits on the node without its victims, and does not fit if any of them stays.
//!
//! The scheduler's informers can lag behind the store, so a decision is checked against their objects. The checker reads
//! these itself, and uses nothing of the scheduler's cache. Simulated pods only compete for CPU and the number of pods.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use k8s_openapi::api::core::v1::{Node, Pod};
use scheduler_core::PodInfo;
use scheduler_core::preemption::Preemption;

use super::capacity::milli;
use crate::event_loop::Sim;

const PRIORITY: &str = "victims-have-lower-priority";
const NEEDED: &str = "victims-are-needed";

/// Checker of the choice of victims.
pub struct Preemptions {
    sim: Sim,
    /// UIDs of pods, with each node that a scheduler has selected or nominated for them.
    selected: RefCell<BTreeSet<(String, String)>>,
}

/// Preemption with the pods that matter for it.
struct Decision<'a> {
    node: &'a Node,
    preemptor: &'a Pod,
    victims: Vec<&'a Pod>,
    /// Other pods that are bound to the node.
    bound: Vec<&'a Pod>,
    /// Other pods for which the scheduler may have reserved room on the node.
    reserved: Vec<&'a Pod>,
}

// === impl Preemptions ===

impl Preemptions {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            selected: RefCell::default(),
        }
    }

    /// Records that a scheduler has selected a node for a pod.
    pub fn selected(&self, uid: &str, node: &str) {
        self.selected
            .borrow_mut()
            .insert((uid.to_owned(), node.to_owned()));
    }

    /// Checks a preemption. `node` and `pods` are from the scheduler's informers.
    pub fn decided(
        &self,
        preemptor: &PodInfo,
        preemption: &Preemption,
        node: Option<&Node>,
        pods: &[Arc<Pod>],
    ) {
        let victims: Vec<String> = preemption
            .victims
            .iter()
            .map(|victim| victim.key.to_string())
            .collect();
        let summary = format!(
            "{} preempts {victims:?} on {}",
            preemptor.key, preemption.node
        );
        self.sim.trace(format_args!("{summary}"));
        self.selected(&preemptor.uid, &preemption.node);

        let decision = node.and_then(|node| self.decision(preemptor, preemption, node, pods));
        let result = match decision {
            Some(decision) => decision.check(),
            None => Err((
                NEEDED,
                "the node or one of the pods does not exist".to_owned(),
            )),
        };
        if let Err((id, reason)) = result {
            self.sim
                .report_violation(id, format!("{summary}, but {reason}"));
        }
    }

    fn decision<'a>(
        &self,
        preemptor: &PodInfo,
        preemption: &Preemption,
        node: &'a Node,
        pods: &'a [Arc<Pod>],
    ) -> Option<Decision<'a>> {
        let pods = || pods.iter().map(Arc::as_ref).filter(|pod| !is_terminal(pod));
        let find = |uid: &str| pods().find(|pod| pod.uid() == uid);
        let victims: Vec<&Pod> = preemption
            .victims
            .iter()
            .map(|victim| find(&victim.uid))
            .collect::<Option<_>>()?;

        let is_victim = |pod: &Pod| victims.iter().any(|victim| victim.uid() == pod.uid());
        let others = || pods().filter(|pod| pod.uid() != preemptor.uid && !is_victim(pod));
        let bound = others()
            .filter(|pod| node_name(pod) == Some(node.name()))
            .collect();

        // No action tells the node of a pod that waits for its volumes.
        let selected = self.selected.borrow();
        let may_be_reserved = |pod: &Pod| {
            has_claims(pod) || selected.contains(&(pod.uid().to_owned(), node.name().to_owned()))
        };
        let reserved = others()
            .filter(|pod| node_name(pod).is_none() && may_be_reserved(pod))
            .collect();

        Some(Decision {
            node,
            preemptor: find(&preemptor.uid)?,
            victims,
            bound,
            reserved,
        })
    }
}

// === impl Decision ===

impl Decision<'_> {
    /// Returns the ID of a violated invariant, and the reason.
    fn check(&self) -> Result<(), (&'static str, String)> {
        let policy = self
            .preemptor
            .spec
            .as_ref()
            .and_then(|spec| spec.preemption_policy.as_deref());
        if policy == Some("Never") {
            return Err((PRIORITY, "its preemptionPolicy is Never".to_owned()));
        }
        if let Some(victim) = self
            .victims
            .iter()
            .find(|victim| priority(victim) >= priority(self.preemptor))
        {
            return Err((PRIORITY, format!("{} has no lower priority", victim.key())));
        }

        if !self.fits_beside(&self.bound) {
            return Err((NEEDED, "it does not fit without them either".to_owned()));
        }
        for victim in &self.victims {
            let staying = [self.bound.as_slice(), self.reserved.as_slice(), &[*victim]].concat();
            if self.fits_beside(&staying) {
                return Err((NEEDED, format!("it also fits if {} stays", victim.key())));
            }
        }
        Ok(())
    }

    /// Whether the preemptor fits on the node if these pods run there.
    fn fits_beside(&self, others: &[&Pod]) -> bool {
        let allocatable = self
            .node
            .status
            .as_ref()
            .and_then(|status| status.allocatable.as_ref());
        let thousandths = |name: &str| {
            allocatable
                .and_then(|all| all.get(name))
                .map_or(0, |it| milli(&it.0))
        };
        let free_cpu = thousandths("cpu") - others.iter().map(|pod| cpu(pod)).sum::<i64>();
        let max_pods = thousandths("pods") / 1000;

        (others.len() as i64) < max_pods && cpu(self.preemptor) <= free_cpu.max(0)
    }
}

fn priority(pod: &Pod) -> i32 {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.priority)
        .unwrap_or(0)
}

/// Returns the CPU request of a pod, in millicores.
fn cpu(pod: &Pod) -> i64 {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let requests = containers
        .filter_map(|container| container.resources.as_ref()?.requests.as_ref()?.get("cpu"));
    requests.map(|quantity| milli(&quantity.0)).sum()
}

fn has_claims(pod: &Pod) -> bool {
    let mut volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| volume.persistent_volume_claim.is_some())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(priority: i32, cpu: &str) -> Pod {
        let container = json!({"name": "app", "resources": {"requests": {"cpu": cpu}}});
        serde_json::from_value(json!({"spec": {"priority": priority, "containers": [container]}}))
            .unwrap()
    }

    /// Returns the invariant that a preemption on a node with three cores and room for three pods violates.
    fn violated(
        preemptor: &Pod,
        victims: &[&Pod],
        bound: &[&Pod],
        reserved: &[&Pod],
    ) -> Option<&'static str> {
        let node =
            serde_json::from_value(json!({"status": {"allocatable": {"cpu": "3", "pods": "3"}}}))
                .unwrap();
        let decision = Decision {
            node: &node,
            preemptor,
            victims: victims.to_vec(),
            bound: bound.to_vec(),
            reserved: reserved.to_vec(),
        };
        decision.check().err().map(|(id, _)| id)
    }

    #[test]
    fn victims_need_a_lower_priority() {
        let mut preemptor = pod(5, "3");
        assert_eq!(violated(&preemptor, &[&pod(4, "1")], &[], &[]), None);
        assert_eq!(
            violated(&preemptor, &[&pod(5, "1")], &[], &[]),
            Some(PRIORITY)
        );

        preemptor.spec.as_mut().unwrap().preemption_policy = Some("Never".to_owned());
        assert_eq!(
            violated(&preemptor, &[&pod(4, "1")], &[], &[]),
            Some(PRIORITY)
        );
    }

    #[test]
    fn victims_must_be_necessary_and_sufficient() {
        let preemptor = &pod(5, "2");
        let small = &pod(0, "1");
        let idle = &pod(0, "0");

        assert_eq!(violated(preemptor, &[small], &[small], &[]), None);
        assert_eq!(violated(preemptor, &[small], &[], &[small]), None);
        assert_eq!(violated(preemptor, &[idle], &[idle, idle], &[]), None);
        assert_eq!(violated(preemptor, &[small, small], &[], &[]), Some(NEEDED));
        assert_eq!(
            violated(preemptor, &[small], &[small, small], &[]),
            Some(NEEDED)
        );
    }
}
