//! Pods without a node: what keeps the scheduler from binding them.
//!
//! All filters of the scheduler run on every node. The causes are the reasons against the one node on which the pod is
//! closest to fitting, so that their fixes together are enough. The other nodes are evidence.

mod cluster;
mod needs;
mod node_rules;
mod obstacle;
mod other_pods;
mod resources;
pub mod spread;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use explain_types::fix::{Fix, Write};
use explain_types::{Finding, ObjectId, Verdict};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use scheduler_core::node::NodeInfo;
use scheduler_core::{PodInfo, Reason};
use serde_json::Value;

use self::cluster::Cluster;
use self::obstacle::Obstacle;
use super::volumes;
use crate::context::{Context, ExplainResult};
use crate::view::PodTemplate;

const DEFAULT_SCHEDULER: &str = "default-scheduler";
/// Time in which a scheduler that runs reacts to a new pod.
const FIRST_ATTEMPT: SignedDuration = SignedDuration::from_secs(4);
/// Time in which a pod that fits is expected to be bound.
const BINDING: SignedDuration = SignedDuration::from_secs(120);
/// Maximum number of names in a list, and of lines about nodes.
const MAX_NAMES: usize = 4;

/// Pod that fits on no node, with the reasons against each.
struct Unschedulable<'a> {
    cx: &'a Context<'a>,
    cluster: &'a Cluster,
    pod: &'a Pod,
    info: &'a PodInfo,
    template: &'a PodTemplate,
    reasons: &'a BTreeMap<Arc<str>, Vec<Reason>>,
}

/// Explains a pod without `spec.nodeName`. The result is never empty.
pub fn explain_unscheduled(cx: &Context<'_>, pod: &Pod) -> ExplainResult {
    let info = PodInfo::read(pod);
    let template = cx.pod_template(pod);
    // Replicas have the same result, unless they have claims.
    let finding = match pod.controller() {
        Some(owner) if !template.prefix.is_empty() && info.claims.is_empty() => {
            let class = &info.equivalence_class.id;
            let is_nominated = info.nominated_node.is_some();
            let key = format!(
                "{} {} {is_nominated} {class} {:?}",
                owner.uid, info.gated, info.labels
            );
            let shared = cx.cached(&key, || ReplicaFinding(explain(cx, pod, &info, &template)));
            Finding {
                object: ObjectId::of(pod),
                ..shared.0.clone()
            }
        }
        _ => explain(cx, pod, &info, &template),
    };
    Ok(vec![finding])
}

/// Finding about one of several equal pods.
struct ReplicaFinding(Finding);

fn explain(cx: &Context<'_>, pod: &Pod, info: &PodInfo, template: &PodTemplate) -> Finding {
    let id = ObjectId::of(pod);
    if info.gated {
        return Finding::broken("SchedulingGated", id, "is not scheduled")
            .because([gates(pod, template)]);
    }
    if info.scheduler != DEFAULT_SCHEDULER {
        return other_scheduler(cx, pod, &info.scheduler, template);
    }
    let claims =
        volumes::problems_of_pod(cx, pod).unwrap_or_else(|error| vec![error.finding(id.clone())]);
    // The scheduler also allocates the devices of ResourceClaims, which are not loaded here.
    let has_devices = cx.may_need_devices(info);
    let cluster = Cluster::of(cx);
    if has_devices {
        return reported(cx, pod, claims);
    }
    let checked = Result::as_ref(&cluster).ok();
    let Some((cluster, result)) =
        checked.and_then(|cluster| Some((cluster, cluster.check(cx, info).ok()?)))
    else {
        return reported(cx, pod, claims);
    };
    let has_broken_claim = Verdict::of(&claims) == Verdict::Broken;
    let reasons = match result {
        Ok(reasons) => reasons,
        Err(reason) => {
            let evidence = claims.is_empty().then(|| reason.to_string());
            let finding = Finding::waiting(
                "WaitsForClaim",
                id,
                "cannot be scheduled without its claims",
                claims,
            );
            return finding.with_evidence(evidence);
        }
    };
    if reasons.is_empty() {
        let finding = Finding::broken(
            "NoNodes",
            id,
            "cannot be scheduled, because the cluster has no nodes",
        );
        return finding.advice("add a node");
    }
    if let Some((node, _)) = reasons.iter().find(|(_, reasons)| reasons.is_empty()) {
        return if has_broken_claim {
            Finding::broken(
                "WaitsForClaim",
                id,
                "cannot be scheduled without its claims",
            )
            .because(claims)
        } else {
            fits(cx, cluster, pod, node).because(claims)
        };
    }
    let unschedulable = Unschedulable {
        cx,
        cluster,
        pod,
        info,
        template,
        reasons: &reasons,
    };
    unschedulable.finding(
        claims
            .into_iter()
            .filter(|claim| claim.verdict == Verdict::Broken)
            .collect(),
    )
}

fn gates(pod: &Pod, template: &PodTemplate) -> Finding {
    let gates = pod
        .spec
        .iter()
        .flat_map(|spec| spec.scheduling_gates.iter().flatten());
    let gates = enumerate(gates.map(|gate| gate.name.as_str()));
    let field = template.field("spec.schedulingGates");
    // Gates can be removed from a pod, but not from the template of a Job.
    let write = if template.is_mutable() {
        Write::remove(template.object.clone(), field.as_str())
    } else {
        Write::remove(ObjectId::of(pod), "spec.schedulingGates")
    };
    Finding::broken(
        "HasSchedulingGates",
        template.object.clone(),
        format!("has the scheduling gate {gates}"),
    )
    .field(field)
    .evidence("no scheduler looks at a pod until the controller that owns each gate has removed it")
    .fix(Fix::simulated("remove the gate, if no controller is meant to do that").write(write))
}

fn other_scheduler(
    cx: &Context<'_>,
    pod: &Pod,
    scheduler: &str,
    template: &PodTemplate,
) -> Finding {
    let age = cx.age(pod.creation_timestamp());
    let is_known = || {
        Result::as_ref(&Cluster::of(cx))
            .is_ok_and(|cluster| cluster.has_pod_of_scheduler(scheduler))
    };
    if pod.condition("PodScheduled").is_some()
        || age < FIRST_ATTEMPT
        || (age < BINDING && is_known())
    {
        return reported(cx, pod, Vec::new()).evidence(format!("its scheduler is {scheduler}"));
    }
    let message = format!("asks for the scheduler {scheduler}, which has not looked at the pod");
    let fix = change(
        template,
        "use the built-in scheduler",
        "spec.schedulerName",
        Some(DEFAULT_SCHEDULER.into()),
    );
    let cause = Finding::broken("SchedulerNotRunning", template.object.clone(), message)
        .field(template.field("spec.schedulerName"))
        .evidence(format!(
            "the built-in scheduler only handles pods that name {DEFAULT_SCHEDULER}"
        ))
        .fix(fix)
        .advice(format!("install or start the scheduler {scheduler}"));
    Finding::broken("NotScheduled", ObjectId::of(pod), "is not scheduled").because([cause])
}

/// Returns what the scheduler has written into the status, for a pod whose filters cannot be run.
fn reported(cx: &Context<'_>, pod: &Pod, claims: Vec<Finding>) -> Finding {
    let id = ObjectId::of(pod);
    let finding = match last_attempt(pod) {
        _ if Verdict::of(&claims) == Verdict::Broken => Finding::broken(
            "WaitsForClaim",
            id,
            "cannot be scheduled without its claims",
        ),
        _ if Verdict::of(&claims) == Verdict::Starting => {
            Finding::starting("WaitsForClaim", id, "waits for its claims")
        }
        Some(message) => {
            // A claim that cannot be read need not be the cause.
            let finding = Finding::broken("Unschedulable", id, "fits on no node")
                .evidence(format!("the scheduler reports: {message}"));
            return finding.with_evidence(needs::of(pod, message));
        }
        None if cx.age(pod.creation_timestamp()) < BINDING => {
            Finding::starting("Scheduling", id, "waits for the scheduler")
        }
        None => Finding::unknown(
            "NotScheduled",
            id,
            "is not scheduled, and its scheduler has given no reason",
        ),
    };
    finding.because(claims)
}

/// Returns the finding about a pod that fits on `node`, at least when the deleted pods have stopped.
fn fits(cx: &Context<'_>, cluster: &Cluster, pod: &Pod, node: &str) -> Finding {
    let id = ObjectId::of(pod);
    if cluster.has_stopping_pods && last_attempt(pod).is_some() {
        let message = format!("fits on {node} when the deleted pods have stopped");
        return Finding::starting("Scheduling", id, message);
    }
    if cx.age(pod.creation_timestamp()) < BINDING {
        return Finding::starting(
            "Scheduling",
            id,
            format!("fits on {node}, and waits for the scheduler"),
        );
    }
    let finding = Finding::unknown(
        "NotScheduled",
        id,
        format!("fits on {node}, but has not been bound to it"),
    );
    let attempt =
        last_attempt(pod).map(|message| format!("the last attempt of the scheduler: {message}"));
    finding
        .with_evidence(attempt)
        .advice("if this lasts, check the servers with: orlop status")
}

fn last_attempt(pod: &Pod) -> Option<&str> {
    pod.condition("PodScheduled")
        .filter(|condition| condition.status == "False")?
        .message
        .as_deref()
}

/// Returns the fix that sets a field of the pod's template, or removes it. It is advice if the template is immutable.
pub(super) fn change(
    template: &PodTemplate,
    summary: &str,
    field: &str,
    value: Option<Value>,
) -> Fix {
    if !template.is_mutable() {
        return Fix::guess(format!("{summary}, and create {} again", template.object));
    }
    let object = template.object.clone();
    let field = template.field(field);
    Fix::simulated(summary).write(match value {
        Some(value) => Write::set(object, field, value),
        None => Write::remove(object, field),
    })
}

/// Returns the first names, and the number of the others.
pub(super) fn enumerate<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter();
    let shown = names
        .by_ref()
        .take(MAX_NAMES)
        .collect::<Vec<_>>()
        .join(", ");
    match names.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

// === impl Unschedulable ===

impl Unschedulable<'_> {
    fn finding(&self, broken_claims: Vec<Finding>) -> Finding {
        let cost = |reasons: &[Reason]| {
            obstacle::decisive(reasons)
                .map(|reason| Obstacle::of(reason).cost())
                .sum::<u32>()
        };
        // Among equals, a node that the pod selects says more than one that it does not.
        let has_architecture = |name: &str| {
            let node = self.cluster.nodes.get(name);
            node.is_none_or(|node| {
                self.info
                    .equivalence_class
                    .missing_architecture(&node.labels)
                    .is_none()
            })
        };
        let closest = self
            .reasons
            .iter()
            .min_by_key(|(name, reasons)| (cost(reasons), has_architecture(name)));
        let mut causes = Vec::new();
        if let Some((node, reasons)) =
            closest.and_then(|(name, reasons)| Some((self.cluster.nodes.get(name)?, reasons)))
        {
            let is_explained = |reason: &&Reason| {
                !broken_claims.is_empty() && Obstacle::of(reason).is_about_volumes()
            };
            causes.extend(
                obstacle::decisive(reasons)
                    .filter(|reason| !is_explained(reason))
                    .flat_map(|reason| self.causes(node, reason)),
            );
        }
        causes.extend(broken_claims);
        let message = match self.reasons.len() {
            1 => "does not fit on the only node".to_owned(),
            count => format!("fits on none of the {count} nodes"),
        };
        let finding = Finding::waiting("Unschedulable", ObjectId::of(self.pod), message, causes);
        finding
            .with_evidence(self.summary())
            .with_evidence(self.shared_local_claim())
    }

    fn causes(&self, node: &NodeInfo, reason: &Reason) -> Vec<Finding> {
        let subject = reason.subject.as_deref().unwrap_or_default();
        let finding = match Obstacle::of(reason) {
            Obstacle::Cordon => super::node::cordoned(&node.name, Verdict::Broken),
            Obstacle::NodeCondition | Obstacle::Taint => return self.taints(node),
            Obstacle::Selector => return self.selectors(node),
            Obstacle::NodeTooSmall => self.too_large(node, subject),
            Obstacle::Insufficient => self.insufficient(node, subject),
            Obstacle::TooManyPods => self.too_many_pods(node),
            Obstacle::HostPort => self.host_port(subject),
            Obstacle::NoParent => self.no_parent(node, subject),
            Obstacle::AddressInUse => self.address_in_use(subject),
            Obstacle::PodAffinity => self.pod_affinity(subject),
            Obstacle::AntiAffinity => self.anti_affinity(node, subject),
            Obstacle::Repelled => self.repelled(node, subject),
            Obstacle::Spread => self.spread(subject),
            Obstacle::NoTopologyLabel => self.no_topology_label(node, subject),
            Obstacle::ClaimInUse => self.claim_in_use(),
Obstacle::ClaimInTransfer => self.claim_in_transfer(),
            Obstacle::VolumeElsewhere | Obstacle::Storage => self.storage(node, reason),
            Obstacle::Runtime => self
                .about_template(
                    "RuntimeLacksFeature",
                    "spec",
                    format!("cannot run on {}: {reason}", node.name),
                )
                .advice("add a node that has it, or keep the pods of a DaemonSet away with a node affinity"),
            Obstacle::Other => {
                Finding::broken("Rejected", self.template.object.clone(), format!("is rejected: {reason}"))
            }
        };
        vec![finding]
    }

    /// Returns one line for each group of nodes with the same reasons, the closest first.
    fn summary(&self) -> Vec<String> {
        let mut groups: BTreeMap<&[Reason], Vec<&str>> = BTreeMap::new();
        for (node, reasons) in self.reasons {
            groups.entry(reasons.as_slice()).or_default().push(node);
        }
        let mut groups: Vec<_> = groups.into_iter().collect();
        groups.sort_by_key(|(reasons, _)| {
            reasons
                .iter()
                .map(|reason| Obstacle::of(reason).cost())
                .sum::<u32>()
        });
        let claims = enumerate(self.info.claims.iter().map(|claim| &*claim.key.name));
        let line = |(reasons, nodes): &(&[Reason], Vec<&str>)| {
            let reasons: Vec<String> = reasons
                .iter()
                .map(|reason| obstacle::describe(reason, &claims))
                .collect();
            format!(
                "{}: {}",
                enumerate(nodes.iter().copied()),
                reasons.join("; ")
            )
        };
        let mut lines: Vec<String> = groups.iter().take(MAX_NAMES).map(line).collect();
        let others: usize = groups
            .iter()
            .skip(MAX_NAMES)
            .map(|(_, nodes)| nodes.len())
            .sum();
        if others > 0 {
            lines.push(format!("{others} more nodes have other reasons"));
        }
        lines
    }

    /// Returns the nodes that only other pods keep the pod from.
    fn contended_nodes(&self) -> BTreeSet<&str> {
        let is_contended = |reasons: &[Reason]| {
            reasons
                .iter()
                .all(|reason| reason.rule.resolved_by_preemption)
        };
        self.reasons
            .iter()
            .filter(|(_, reasons)| is_contended(reasons))
            .map(|(node, _)| node.as_ref())
            .collect()
    }

    /// Returns the claims of the pod that exist and can be read.
    fn claims(&self) -> impl Iterator<Item = Arc<PersistentVolumeClaim>> {
        let keys = self.info.claims.iter().map(|used| &used.key);
        keys.filter_map(|key| {
            self.cx
                .get::<PersistentVolumeClaim>(&key.namespace, &key.name)
                .ok()?
        })
    }

    /// Returns the fix that sets a field of the pod's template.
    fn set(&self, summary: &str, field: &str, value: impl Into<Value>) -> Fix {
        change(self.template, summary, field, Some(value.into()))
    }

    /// Returns the fix that makes the spread constraint at `path` a preference.
    fn schedule_anyway(&self, path: &str) -> Fix {
        self.set(
            "make the constraint a preference",
            &format!("{path}.whenUnsatisfiable"),
            "ScheduleAnyway",
        )
    }

    /// Returns a finding about a field of the pod's template.
    fn about_template(&self, reason: &str, field: &str, message: impl Into<String>) -> Finding {
        Finding::broken(reason, self.template.object.clone(), message)
            .field(self.template.field(field))
    }
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/scheduling.txt"));
}
