//! Pods in the phase Failed: evictions, deadlines, rejections by the node, and failed containers.

use api_typed::condition::HasConditions as _;
use api_typed::pod::node_name;
use explain_types::{Finding, Verdict};

use super::subject::Subject;
use super::{exit, resources};

pub fn explain(subject: &Subject<'_>) -> Vec<Finding> {
    let status = subject.pod.status.as_ref();
    let reason = status
        .and_then(|status| status.reason.as_deref())
        .unwrap_or_default();
    let message = status
        .and_then(|status| status.message.as_deref())
        .unwrap_or_default()
        .trim();
    // In all these cases the node has killed the containers, so their exit codes say nothing.
    if reason == "Evicted" {
        return vec![evicted(subject, message)];
    }
    if reason == "DeadlineExceeded" {
        let seconds = subject.spec.active_deadline_seconds.unwrap_or_default();
        let message = format!("was stopped at its deadline of {seconds}s");
        return vec![
            Finding::broken(reason, subject.id(), message).field("spec.activeDeadlineSeconds"),
        ];
    }
    if !reason.is_empty() {
        let message = format!("was rejected or stopped by its node ({reason}): {message}");
        return vec![Finding::broken("StoppedByNode", subject.id(), message)];
    }
    if let Some(disruption) = subject.pod.true_condition("DisruptionTarget") {
        let cause = disruption
            .message
            .as_deref()
            .or(disruption.reason.as_deref())
            .unwrap_or_default();
        return vec![Finding::broken(
            "Disrupted",
            subject.id(),
            format!("was stopped: {cause}"),
        )];
    }
    let containers = subject.containers();
    // Sidecars are stopped when the others have ended.
    let failed = containers
        .iter()
        .filter(|container| !container.is_init || container.must_complete())
        .filter_map(|container| {
            let last = container.last_exit().filter(|last| last.exit_code != 0)?;
            Some(exit::explain(container, last))
        });
    let mut findings: Vec<Finding> = failed.collect();
    if findings.is_empty() {
        findings.push(Finding::broken(
            "Failed",
            subject.id(),
            "has failed, and its status names no reason",
        ));
    }
    findings
}

/// Explains an eviction. The message comes from the node's eviction manager.
fn evicted(subject: &Subject<'_>, message: &str) -> Finding {
    let volume = message
        .strip_prefix("Usage of EmptyDir volume \"")
        .and_then(|rest| rest.split('"').next());
    if let Some(finding) =
        volume.and_then(|name| resources::empty_dir_exceeded(subject, name, "was evicted"))
    {
        return finding;
    }
    let finding = Finding::broken(
        "Evicted",
        subject.id(),
        format!("was evicted: {}", message.trim_end_matches('.')),
    );
    if message.contains("ephemeral") && !message.starts_with("The node") {
        let containers = subject.containers();
        let named = containers
            .iter()
            .find(|container| message.starts_with(&format!("Container {} ", container.spec.name)));
        let culprit = if containers.len() == 1 {
            containers.first()
        } else {
            named
        };
        return match culprit {
            Some(container) => resources::at_limit(container, finding, "ephemeral-storage"),
            None => finding.advice("raise the ephemeral-storage limits, or write to a claim"),
        };
    }
    let node = node_name(subject.pod).map(|node| subject.cx.node_causes(node));
    finding
        .advice("request what the pod uses: a node first evicts pods that exceed their requests")
        .because(
            node.into_iter()
                .flatten()
                .filter(|cause| cause.verdict == Verdict::Broken),
        )
}
