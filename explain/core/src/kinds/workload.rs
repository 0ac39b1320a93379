//! What all workloads with replicas have in common: their state follows from the state of their
//! pods.

mod replaced;
pub mod revisions;
mod versions;

use std::cmp::Reverse;
use std::sync::Arc;

use api::component::disruption::SURGE_UNTIL;
use api_typed::app::{BY_EXIT, STOPPED, has_exited};
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object;
use api_typed::pod::{container_statuses, is_active, is_available, is_ready, is_terminal, phase};
use api_typed::pod_failure::{is_stopped_by_node, is_stuck_terminating};
use explain_types::fix::{Fix, Risk};
use explain_types::{Finding, ObjectId, Verdict};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};

use super::scheduling::spread;
use crate::context::Context;

/// Maximum number of pods that are explained among those that are not ready.
const MAX_UNREADY: usize = 32;
/// Maximum number of ready pods that are explained. Each costs observations.
const MAX_READY: usize = 4;
/// Time in which a controller is expected to act.
const CONTROLLER_DELAY: SignedDuration = SignedDuration::from_secs(60);
/// Time for which a pod that has failed and was replaced is reported.
const RECENT_FAILURE: SignedDuration = SignedDuration::from_mins(10);

/// Pods that a workload has and wants.
pub struct Replicas<'a> {
    pub id: ObjectId,
    pub workload: &'a dyn Object,
    pub wanted: usize,
    /// All its pods, also finished and terminating ones.
    pub pods: &'a [Arc<Pod>],
    pub min_ready_seconds: i32,
    /// Number of pods that a rollout has yet to replace.
    pub outdated: usize,
}

// === impl Replicas ===

impl Replicas<'_> {
    /// Returns the findings about the workload. The first is about its availability.
    pub fn findings(&self, cx: &Context<'_>, mut causes: Vec<Finding>) -> Vec<Finding> {
        let active = || self.pods.iter().filter(|pod| is_active(pod));
        let ready = active().filter(|pod| is_ready(pod)).count();
        let available = active()
            .filter(|pod| is_available(pod, self.min_ready_seconds, cx.now()))
            .count();
        let exited = self.pods.iter().filter(|pod| has_exited(pod)).count();
        let is_complete = ready + exited >= self.wanted && self.outdated == 0;
        if !is_complete {
            // A pod that does not end keeps its successor from being created.
            let stuck = self
                .pods
                .iter()
                .filter(|pod| is_stuck_terminating(pod, cx.now()))
                .take(MAX_READY);
            causes.extend(stuck.flat_map(|pod| cx.causes(&ObjectId::of::<Pod>(pod))));
        }
        let (notices, causes): (Vec<Finding>, Vec<Finding>) = causes
            .into_iter()
            .partition(|cause| cause.verdict == Verdict::Notice);
        let id = self.id.clone();
        let wanted = self.wanted;
        let state = match self.outdated {
            0 if exited > 0 => format!("has {ready} of {wanted} pods ready, and {exited} exited"),
            0 => format!("has {ready} of {wanted} pods ready"),
            old => format!(
                "has not finished its rollout: {ready} of {wanted} pods ready, {old} outdated"
            ),
        };
        let main = if !causes.is_empty() {
            let reason = if self.outdated > 0 {
                "RolloutIncomplete"
            } else {
                "PodsUnavailable"
            };
            let state = if is_complete {
                format!("{state}, but not all of them work")
            } else {
                state
            };
            Finding::new(Verdict::of(&causes), reason, id, state).because(causes)
        } else if wanted == 0 && self.workload.annotation(STOPPED) == Some(BY_EXIT) {
            Finding::healthy("Exited", id, "has exited with status 0")
        } else if wanted == 0 {
            Finding::healthy("ScaledToZero", id, "is scaled to 0 replicas").field("spec.replicas")
        } else if available < ready {
            let seconds = self.min_ready_seconds;
            let message = format!(
                "{state}; a pod counts as available when it has been ready for {seconds} s"
            );
            Finding::starting("MinReadySeconds", id, message).field("spec.minReadySeconds")
        } else if is_complete {
            Finding::healthy("Available", id, state)
        } else {
            without_cause(cx, id, self.workload, self.pods, &state)
        };
        let mut findings = vec![main];
        if findings[0].verdict == Verdict::Healthy {
            match spread::exceeded(cx, &self.id, self.pods) {
                Ok(notice) => findings.extend(notice),
                // Users of one namespace may not list nodes, and the workload runs in any case.
                Err(error) => findings[0].evidence.push(format!(
                    "its topology spread is not checked, because {error}"
                )),
            }
        }
        findings.extend(
            is_complete
                .then(|| versions::explain(&self.id, self.pods))
                .flatten(),
        );
        findings.extend(pod_notice(&self.id, notices));
        findings.extend(self.failed_pods(cx).or_else(|| replaced::explain(cx, self)));
        findings.extend(access(cx, &self.id, self.pods));
        findings
    }

    /// Returns the finding about pods that have failed recently. Their replacements hide that.
    fn failed_pods(&self, cx: &Context<'_>) -> Option<Finding> {
        let failed = self
            .pods
            .iter()
            .filter(|pod| phase(pod) == "Failed" && !pod.is_terminating() && !was_shut_down(pod));
        let recent: Vec<&Arc<Pod>> = failed
            .filter(|pod| cx.age(last_transition(pod)) < RECENT_FAILURE)
            .collect();
        let wants_pods = self.wanted > 0;
        if !wants_pods {
            return None;
        }

        let last = recent.iter().max_by_key(|pod| last_transition(pod))?;
        let why = last
            .status
            .as_ref()
            .and_then(|status| status.message.as_deref());
        // After one failure of each replica that is due to its node, the replacements may well work.
        let is_due_to_node = |pod: &&Arc<Pod>| {
            let message = pod
                .status
                .as_ref()
                .and_then(|status| status.message.as_deref());
            message.map_or(recent.len() == 1, |message| {
                message.to_lowercase().contains("node")
            })
        };
        let is_chance = recent.len() <= self.wanted && recent.iter().all(is_due_to_node);
        let verdict = if is_chance {
            Verdict::Notice
        } else {
            Verdict::Broken
        };
        let message = format!(
            "had to replace {} in the last 10 minutes",
            counted(recent.len(), "failed pod")
        );
        let causes = cx.explain(&ObjectId::of::<Pod>(last));
        let mut finding =
            Finding::new(verdict, "PodsFailed", self.id.clone(), message).because(causes);
        if finding.causes.is_empty() {
            finding.evidence.extend(why.map(str::to_owned));
        }
        Some(finding)
    }
}

/// Returns a number of a spec or status as a count.
pub fn count(number: i32) -> usize {
    usize::try_from(number).unwrap_or(0)
}

/// Returns a number with a regular noun: `1 pod`, `2 pods`.
pub fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Returns the number of pods that count as replicas.
pub fn active(pods: &[Arc<Pod>]) -> usize {
    pods.iter().filter(|pod| is_active(pod)).count()
}

/// Returns what is not healthy about the active pods. Of many pods, it looks at the most suspicious ones.
pub fn pod_findings(cx: &Context<'_>, pods: &[Arc<Pod>]) -> Vec<Finding> {
    let (mut ready, mut unready): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) = pods
        .iter()
        .filter(|pod| is_active(pod))
        .partition(|pod| is_ready(pod));
    ready.sort_by_key(|pod| {
        let restarts = container_statuses(pod)
            .map(|status| status.restart_count)
            .max();
        Reverse((is_stopped_by_node(pod), restarts))
    });
    unready.sort_by_key(|pod| pod.creation_timestamp());
    let chosen = unready
        .into_iter()
        .take(MAX_UNREADY)
        .chain(ready.into_iter().take(MAX_READY));
    let findings = chosen.flat_map(|pod| cx.explain(&ObjectId::of::<Pod>(pod)));
    findings
        .filter(|finding| finding.verdict != Verdict::Healthy)
        .collect()
}

/// Returns the finding of a workload about the notices of its pods.
pub fn pod_notice(id: &ObjectId, notices: Vec<Finding>) -> Option<Finding> {
    (!notices.is_empty()).then(|| {
        Finding::notice("PodNotice", id.clone(), "has pods that need attention").because(notices)
    })
}

/// Returns the finding about a workload that is incomplete although nothing is known to hinder its controller.
pub fn without_cause(
    cx: &Context<'_>,
    id: ObjectId,
    workload: &dyn Object,
    pods: &[Arc<Pod>],
    state: &str,
) -> Finding {
    let writes = workload.metadata().managed_fields.iter().flatten();
    let writes = writes.filter_map(|entry| Some(entry.time.as_ref()?.0));
    let last = writes
        .chain(pods.iter().map(|pod| last_transition(pod)))
        .max();
    let last = last.unwrap_or(workload.creation_timestamp());
    if cx.age(last) < CONTROLLER_DELAY || pods.iter().any(|pod| is_stopping(cx, pod)) {
        return Finding::starting("Progressing", id, state);
    }
    let finding = Finding::broken("NoProgress", id, format!("{state}, and no cause was found"));
    let events = cx.events(workload).unwrap_or_default();
    let last = events
        .iter()
        .rfind(|event| event.type_.as_deref() == Some("Warning"));
    let warning = last.map(|event| event.message.as_deref().unwrap_or_default());
    finding.with_evidence(warning.map(|warning| format!("last warning: {warning}")))
}

/// Returns the finding that the update strategy `OnDelete` leaves pods outdated.
pub fn on_delete(id: &ObjectId, outdated: usize) -> Finding {
    let message = format!(
        "leaves {} outdated: with OnDelete, a pod is updated when you delete it",
        counted(outdated, "pod")
    );
    Finding::notice("OnDelete", id.clone(), message)
        .field("spec.updateStrategy.type")
        .advice("delete the old pods one after the other, or use the strategy RollingUpdate")
}

/// Whether a pod is terminating, and expected to be gone soon.
pub fn is_stopping(cx: &Context<'_>, pod: &Pod) -> bool {
    pod.is_terminating() && !is_stuck_terminating(pod, cx.now())
}

/// Whether a drain or the rebalancer requests a replacement for an active pod.
pub fn is_being_replaced(cx: &Context<'_>, pod: &Pod) -> bool {
    let until = pod
        .annotation(SURGE_UNTIL)
        .and_then(|time| api::time::parse(time).ok());
    is_active(pod) && until.is_some_and(|until| until > cx.now())
}

/// Returns the finding that the API refuses requests of the pods.
pub fn access(cx: &Context<'_>, id: &ObjectId, pods: &[Arc<Pod>]) -> Option<Finding> {
    let spec = pods.iter().find(|pod| !is_terminal(pod))?.spec.as_ref()?;
    let name = spec.service_account_name.as_deref()?;
    if spec.automount_service_account_token == Some(false) {
        return None;
    }
    let account = ObjectId::named::<ServiceAccount>(&id.namespace, name);
    let mut causes = cx.explain(&account);
    // The controller recreates `default`.
    causes.retain(|cause| {
        cause.verdict == Verdict::Notice || (cause.reason == "NotFound" && name != "default")
    });
    let message = format!("runs as the ServiceAccount {name}, which lacks access to the API");
    let mut finding = Finding::notice("NoAccess", id.clone(), message);
    // A faulty binding that is meant for this account is the better explanation.
    if let Some(denial) = causes
        .iter_mut()
        .find(|cause| cause.reason == "RequestsDenied" && cause.causes.is_empty())
        && let Some((request, others)) = super::rbac::allowed_accounts(cx, &account)
    {
        let others = others.join(" or ");
        finding = finding.evidence(format!("the ServiceAccount {others} may {request}"));
        // A request alone is no reason to give a pod another identity, so this is only advice.
        let summary = format!(
            "if {others} is meant for {id}, set serviceAccountName in its template; the pods get all permissions of that account"
        );
        denial
            .fixes
            .insert(0, Fix::guess(summary).risk(Risk::WeakensSecurity));
    }
    (!causes.is_empty()).then(|| finding.because(causes))
}

/// Whether a pod has ended because its host was shut down, as for a reboot.
fn was_shut_down(pod: &Pod) -> bool {
    matches!(
        pod.status
            .as_ref()
            .and_then(|status| status.reason.as_deref()),
        Some("Terminated" | "NodeShutdown")
    )
}

fn last_transition(pod: &Pod) -> Timestamp {
    let times = pod
        .conditions()
        .iter()
        .filter_map(|condition| condition.transition_time());
    times.fold(pod.creation_timestamp(), Timestamp::max)
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/workload.txt"));
}
