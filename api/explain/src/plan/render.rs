//! Text of a plan for a terminal.

use super::{Action, ObjectChange, Quorum, Report, ServiceEffect, WorkloadEffect};
use crate::object_id::ObjectId;
use crate::render::printable;
use crate::replica::Replica;

/// Maximum number of characters of a line.
const MAX_LINE_CHARS: usize = 700;

/// Returns the lines of a report, without control characters. The conclusion is last.
pub fn render(report: &Report) -> Vec<String> {
    let mut lines = Vec::new();
    let mut section = |title: &str, items: Vec<String>| {
        if !items.is_empty() {
            lines.push(format!("{title}:"));
            lines.extend(
                items
                    .iter()
                    .map(|item| format!("  {}", printable(item, MAX_LINE_CHARS))),
            );
        }
    };
    section("Changes", report.changes.iter().flat_map(change).collect());
    section("Pods", report.workloads.iter().map(workload).collect());
    section(
        "Ready endpoints",
        report.services.iter().map(service).collect(),
    );
    section(
        "Stranded volumes",
        report
            .stranded_volumes
            .iter()
            .map(|claim| claim.arguments())
            .collect(),
    );
    section(
        "Failover",
        report
            .failovers
            .iter()
            .map(Replica::failover_line)
            .collect(),
    );
    section(
        "Volumes that lose their replica",
        report
            .lost_replicas
            .iter()
            .map(ObjectId::arguments)
            .collect(),
    );
    section("Quorum", report.quorum.iter().map(quorum).collect());
    section("Assumptions", report.assumptions.clone());
    section(
        "Missing permissions",
        report
            .missing_permissions
            .iter()
            .map(ToString::to_string)
            .collect(),
    );
    section("Problems", report.problems.clone());
    if report.omitted > 0 {
        lines.push(format!("{} more items are left out.", report.omitted));
    }
    if !report.incomplete.is_empty() {
        lines.push(format!(
            "The plan is incomplete, because {}.",
            printable(&report.incomplete, MAX_LINE_CHARS)
        ));
    } else if report.problems.is_empty() {
        lines.push("No problems are expected.".to_owned());
    }
    lines
}

fn change(change: &ObjectChange) -> Vec<String> {
    let action = match change.action {
        Action::Created => "created",
        Action::Configured => "configured",
        Action::Deleted => "deleted",
        Action::Unchanged => "unchanged",
        Action::Refused => "refused",
    };
    let fields = change.fields.iter().map(|field| format!("  {field}"));
    std::iter::once(format!("{}: {action}", change.object.arguments()))
        .chain(fields)
        .collect()
}

fn workload(effect: &WorkloadEffect) -> String {
    let restarted = effect.stopped.min(effect.started);
    let counts = [
        (restarted, "restarted"),
        (effect.stopped - restarted, "stopped"),
        (effect.started - restarted, "started"),
        (effect.preempted, "preempted"),
        (effect.pending, "Pending"),
    ];
    let mut parts: Vec<String> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!("{count} {what}"))
        .collect();
    parts.push(format!(
        "ready {} -> {}",
        effect.ready_before, effect.ready_after
    ));
    format!("{}: {}", effect.workload.arguments(), parts.join(", "))
}

fn service(
    ServiceEffect {
        service,
        before,
        fewest,
        after,
    }: &ServiceEffect,
) -> String {
    format!(
        "{}: {before} -> {after}, at least {fewest} meanwhile",
        service.arguments()
    )
}

fn quorum(
    Quorum {
        voters,
        remaining,
        needed,
    }: &Quorum,
) -> String {
    format!("without this host, {remaining} of {voters} servers work; the cluster needs {needed}")
}
