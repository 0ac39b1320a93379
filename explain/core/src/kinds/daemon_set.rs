//! DaemonSets: their pods, and nodes that get none.

use std::sync::Arc;

use api::component::taints::{NO_EXECUTE, NO_SCHEDULE};
use api_typed::app::{BY_EXIT, STOPPED};
use api_typed::component::{required_node_affinity, untolerated_taint};
use api_typed::object::Object as _;
use api_typed::pod::is_active;
use controller_core::workload_rules::daemon_nodes;
use explain_types::fix::{Fix, Write};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use serde_json::json;

use super::refusal::{self, MissingPods};
use super::workload::{self, Replicas, revisions};
use crate::context::{Context, ExplainResult};
use crate::near_match;

/// Maximum number of nodes that are named.
const MAX_NODES: usize = 3;

pub fn explain(cx: &Context<'_>, set: &DaemonSet) -> ExplainResult {
    let id = ObjectId::of(set);
    if set.annotation(STOPPED) == Some(BY_EXIT) {
        return Ok(vec![Finding::healthy(
            "Exited",
            id,
            "has exited with status 0",
        )]);
    }
    if set.annotation(STOPPED).is_some() {
        return Ok(vec![Finding::healthy("Stopped", id, "is stopped")]);
    }
    let spec = &set.spec;
    let Some(pod_spec) = &spec.template.spec else {
        return Ok(Vec::new());
    };
    let pods = cx.controlled_by::<Pod>(set)?;
    let nodes = cx.list::<Node>("").ok();
    let eligible = nodes.as_ref().map(|nodes| daemon_nodes(pod_spec, nodes));
    let reported = set
        .status
        .as_ref()
        .map_or(0, |status| workload::count(status.desired_number_scheduled));
    let wanted = eligible.as_ref().map_or(reported, Vec::len);
    let skipped = nodes
        .iter()
        .flatten()
        .filter_map(|node| skipped_node(pod_spec, node));
    if wanted == 0 {
        let finding = no_nodes(&id, pod_spec, nodes.as_deref().unwrap_or_default());
        return Ok(vec![finding.with_evidence(skipped.take(MAX_NODES))]);
    }
    let history = revisions::history(cx, set);
    let outdated = history.first().map_or(0, |newest| {
        pods.iter()
            .filter(|pod| is_active(pod) && !revisions::is_from(pod, newest))
            .count()
    });
    let is_on_delete = spec
        .update_strategy
        .as_ref()
        .and_then(|strategy| strategy.type_.as_deref())
        == Some("OnDelete");
    let mut causes = workload::pod_findings(cx, &pods);
    let count = wanted.saturating_sub(pods.len());
    let missing_pods = MissingPods::new("daemon-set-controller", &spec.template, count);
    causes.extend(refusal::of_pods(cx, set, &missing_pods));
    let replicas = Replicas {
        id: id.clone(),
        workload: set,
        wanted,
        pods: &pods,
        min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
        outdated: if is_on_delete { 0 } else { outdated },
    };
    let mut findings = replicas.findings(cx, causes);
    if let Some(main) = findings.first_mut() {
        if main.verdict == Verdict::Healthy {
            main.evidence.extend(skipped.take(MAX_NODES));
        } else if let Some(earlier) = revisions::last_working(&history, &pods) {
            revisions::compare(main, set, &spec.template, earlier);
        }
    }
    if is_on_delete && outdated > 0 {
        findings.push(workload::on_delete(&id, outdated));
    }
    Ok(findings)
}

/// Returns why a node gets no pod.
fn skipped_node(spec: &PodSpec, node: &Arc<Node>) -> Option<String> {
    if !daemon_nodes(spec, std::slice::from_ref(node)).is_empty() {
        return None;
    }
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let why = if !required_node_affinity(spec).matches(node.name(), &node.metadata.labels) {
        "its labels do not match the nodeSelector or affinity".to_owned()
    } else if let Some(taint) = untolerated_taint(node, tolerations, &[NO_SCHEDULE, NO_EXECUTE]) {
        format!("the template has no toleration for its taint {}", taint.key)
    } else {
        "the template names another node".to_owned()
    };
    Some(format!("node {} gets no pod: {why}", node.name()))
}

/// A DaemonSet for nodes that may come later is fine, so only a near match of a label makes it broken.
fn no_nodes(id: &ObjectId, spec: &PodSpec, nodes: &[Arc<Node>]) -> Finding {
    let finding = Finding::notice(
        "NoNodes",
        id.clone(),
        "has no pods, because no node is eligible",
    );
    let Some(selector) = spec
        .node_selector
        .as_ref()
        .filter(|selector| !selector.is_empty())
    else {
        return finding;
    };
    let finding = finding
        .field("spec.template.spec.nodeSelector")
        .evidence(format!("it selects {}", json!(selector)));
    for (key, value) in selector {
        let values = || nodes.iter().filter_map(|node| node.label(key));
        if let Some(meant) = near_match::closest(value, values())
            && values().all(|other| other != value)
        {
            let write = Write::set(
                id.clone(),
                format!("spec.template.spec.nodeSelector[{key}]"),
                meant,
            );
            let fix = Fix::simulated(format!("select the nodes with {key}={meant}")).write(write);
            return Finding {
                verdict: Verdict::Broken,
                ..finding
            }
            .fix(fix);
        }
    }
    finding
}
