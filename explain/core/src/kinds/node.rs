//! Nodes: whether they respond, are ready, have resources left, and accept pods.

mod agent;

use std::collections::BTreeMap;

use admin_types::restored_cluster::NOT_REPORTED;
use api_typed::component::label_selector;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::external_kubelet;
use api_typed::object::Object as _;
use api_typed::pod::is_active;
use explain_types::fix::Fix;
use explain_types::shell::quote;
use explain_types::{Finding, ObjectId, Verdict};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

pub use self::agent::{amend, silence};
use super::overlay_network::add;
use super::restored_cluster;
use super::scheduling::enumerate;
use super::volumes::{files, shortage};
use crate::context::{Context, ExplainResult};

/// Time after its registration in which a node is expected to become ready.
const STARTUP: SignedDuration = SignedDuration::from_secs(120);

/// Evidence about a node with an external kubelet that is not ready.
const EXTERNAL_KUBELET: &str =
    "it also needs its kubelet and containerd, which are services of their own";

/// Conditions that are true if something is wrong, each with its verdict, statement and advice.
const PROBLEMS: [(&str, Verdict, &str, &str); 4] = [
    (
        "MemoryPressure",
        Verdict::Broken,
        "is short of memory, so it evicts pods and refuses new ones",
        "give the pods that use the most memory higher requests, or add memory to the node",
    ),
    (
        "DiskPressure",
        Verdict::Broken,
        "is short of disk space, so it evicts pods and refuses new ones",
        "free space on the disk with the node's data directory, or enlarge it",
    ),
    (
        "PIDPressure",
        Verdict::Broken,
        "is short of process IDs, so it evicts pods and refuses new ones",
        "stop the pod that starts too many processes, or raise kernel.pid_max",
    ),
    (
        "NetworkUnavailable",
        Verdict::Broken,
        "has no working pod network",
        "read the log of the node's agent",
    ),
];

pub fn explain(cx: &Context<'_>, node: &Node) -> ExplainResult {
    let id = ObjectId::of(node);
    let mut findings =
        Vec::from_iter(readiness(cx, node).map(|finding| files::with_stranded_data(cx, finding)));
    findings.extend(duplicate_machine(node));
    findings.extend(agent::stall(cx, node));
    for (kind, verdict, message, advice) in PROBLEMS {
        if let Some(condition) = node.true_condition(kind) {
            let finding =
                Finding::new(verdict, kind, id.clone(), message).field("status.conditions");
            findings.push(finding.evidence(describe(condition)).advice(advice));
        }
    }
    if node
        .spec
        .as_ref()
        .is_some_and(|spec| spec.unschedulable == Some(true))
    {
        findings.extend(blocked_drain(cx, node));
        findings.push(cordoned(node.name(), Verdict::Notice));
    }
    if findings.is_empty() {
        findings.push(Finding::healthy("Ready", id, "is ready"));
    }
    Ok(findings)
}

/// Adds what a node reports about its disk. That is no cause of the problems of its pods.
pub fn amend_storage(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    let Some(node) = cx.find::<Node>(id) else {
        return;
    };
    let Some(storage) = files::has_storage(&node)
        .then(|| cx.storage(&id.name))
        .flatten()
    else {
        return;
    };

    let mut more = Vec::from_iter(files::without_claim(cx, &node, storage));
    more.extend(files::lost_on(cx, &id.name, storage));
    if node.true_condition("DiskPressure").is_none() {
        more.extend(shortage::of_disk(cx, &id.name));
    }
    add(findings, more);
}

/// Returns the finding that a second machine has the identity of a node.
fn duplicate_machine(node: &Node) -> Option<Finding> {
    let claim = api_typed::node_machine::Claim::of(node)?;
    let holder = claim.holder.address;
    let duplicate = claim
        .challenge
        .filter(|challenge| challenge.is_refused)?
        .machine
        .address;

    let message = format!("is two machines: {holder} runs its pods, and {duplicate} runs none");
    let advice =
        format!("switch off {duplicate}, or switch off {holder} and restart the other agent");
    let finding = Finding::broken("DuplicateMachine", ObjectId::of(node), message);
    Some(
        finding
            .evidence("both have its certificate, as after a disk was cloned")
            .advice(advice),
    )
}

/// Returns the finding that a node is cordoned. That is only broken for a pod that needs the node.
pub(super) fn cordoned(name: &str, verdict: Verdict) -> Finding {
    let id = ObjectId::named::<Node>("", name);
    let fix = Fix::simulated(format!("uncordon {name}, if its maintenance is over"))
        .command(format!("orlop uncordon {}", quote(name)));
    Finding::new(
        verdict,
        "Cordoned",
        id,
        "is cordoned, so it gets no new pods",
    )
    .field("spec.unschedulable")
    .fix_field(fix, false)
}

/// Returns the finding that budgets forbid the eviction of pods of a node. Its pods work, so it is only a notice.
fn blocked_drain(cx: &Context<'_>, node: &Node) -> Option<Finding> {
    // The answer names the permissions that are missing.
    let pods = cx.pods_on(node.name()).items;
    let mut by_namespace: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
    for pod in &pods {
        // A drain leaves the pods of DaemonSets alone.
        if is_active(pod)
            && pod
                .controller()
                .is_none_or(|owner| owner.kind != "DaemonSet")
        {
            by_namespace.entry(pod.namespace()).or_default().push(pod);
        }
    }
    let mut blocked = Vec::new();
    let mut causes = Vec::new();
    for (namespace, pods) in by_namespace {
        for budget in cx
            .list::<PodDisruptionBudget>(namespace)
            .unwrap_or_default()
        {
            let selector =
                label_selector(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
            let selected = pods
                .iter()
                .filter(|pod| selector.matches(&pod.metadata.labels));
            let selected: Vec<String> = selected.map(|pod| format!("pod/{}", pod.name())).collect();
            if selected.is_empty() {
                continue;
            }
            let findings = cx.explain(&ObjectId::of::<PodDisruptionBudget>(&budget));
            if Verdict::of(&findings) != Verdict::Healthy {
                blocked.extend(selected);
                causes.extend(findings);
            }
        }
    }
    blocked.sort_unstable();
    blocked.dedup();
    let message = format!(
        "cannot be drained of {}",
        enumerate(blocked.iter().map(String::as_str))
    );
    (!causes.is_empty())
        .then(|| Finding::notice("DrainBlocked", ObjectId::of(node), message).because(causes))
}

/// Returns why a node is not ready; `None` if it is.
fn readiness(cx: &Context<'_>, node: &Node) -> Option<Finding> {
    let id = ObjectId::of(node);
    let name = node.name();
    let ready = node.condition("Ready");
    let is_new = cx.age(node.creation_timestamp()) < STARTUP;
    let check_agent = Fix::guess(format!(
        "check that the host of {name} and its agent run, and can reach the servers"
    ));
    let finding = match ready {
        Some(ready) if ready.is_true() => {
            let message = format!("has sent no heartbeat for {:#}", silence(cx, name)?);
            return Some(
                Finding::broken("Unreachable", id, message)
                    .field("status.conditions")
                    .fix(check_agent),
            );
        }
        Some(ready) if ready.reason.as_deref() == Some(NOT_REPORTED) => {
            restored_cluster::not_reported(cx, id)
        }
        Some(ready) if ready.status == "Unknown" => {
            let silence = ready
                .transition_time()
                .map(|time| SignedDuration::from_secs(cx.age(time).as_secs()));
            let since = silence
                .map(|silence| format!(" for {silence:#}"))
                .unwrap_or_default();
            let message = format!("has been unreachable{since}: its heartbeats have stopped");
            Finding::broken("Unreachable", id, message)
                .evidence("the status of its pods is the last one that it has reported")
                .fix(check_agent)
        }
        _ if is_new => Finding::starting("Joining", id, "has just joined, and is not ready yet"),
        Some(_) => Finding::broken("NotReady", id, "is not ready")
            .advice(format!("read the log of the agent on {name}")),
        None => Finding::broken(
            "NeverReported",
            id,
            "is not ready: its agent has never reported",
        )
        .fix(check_agent),
    };
    let kubelet = node
        .label(external_kubelet::LABEL)
        .map(|_| EXTERNAL_KUBELET.to_owned());
    Some(
        finding
            .field("status.conditions")
            .with_evidence(ready.map(describe))
            .with_evidence(kubelet),
    )
}

fn describe(condition: &NodeCondition) -> String {
    let detail = condition
        .message
        .as_deref()
        .or(condition.reason.as_deref())
        .unwrap_or("no reason is given");
    format!("{}={}: {detail}", condition.type_, condition.status)
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/node.txt"));
}
