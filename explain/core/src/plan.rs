//! Predicts what a change, a drain or the loss of a node would do: a `Plan` in the API group `orlop.dev`.

mod apps;
mod changes;
mod effects;
mod node_outage;
#[cfg(test)]
mod tests;

use apiserver_core::{ClusterState, User};
use explain_types::Verdict;
use explain_types::plan::{PlanSpec, Report, Voter};
use explain_types::render::printable;
use jiff::Timestamp;

use crate::simulation::{Cluster, SimulationError};
use crate::view::{Unreadable, View};

/// Maximum number of writes of a plan.
const MAX_WRITES: usize = 1000;
/// Maximum number of items of each list of a report.
const MAX_ITEMS: usize = 1000;
/// Maximum number of characters of a line of a report.
const MAX_TEXT_CHARS: usize = 500;

/// Assumptions of every plan.
const ASSUMPTIONS: [&str; 4] = [
    "new containers start, become ready and stop at once, Jobs succeed, and volumes are provisioned and attached",
    "autoscalers, CronJobs, the rebalancer and other operators do nothing",
    "the cluster first finishes what it is doing now",
    "nodes are chosen by requests, not by measured usage; ties are random",
];

/// Everything that a plan depends on.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// State of the cluster.
    pub state: ClusterState<'a>,
    /// The caller, who would make the change.
    pub user: &'a User,
    /// Time of the question.
    pub now: Timestamp,
    /// Servers that count towards the quorum; empty if they are unknown. Only plans about a node need them.
    pub voters: &'a [Voter],
}

/// Error of a [`PlanSpec`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPlan {
    /// It has several scenarios.
    #[error("a plan can have only one of writes, drain and lose")]
    Ambiguous,
    /// It has too many writes.
    #[error("a plan can have at most {MAX_WRITES} writes; plan the files separately")]
    TooManyWrites,
    /// Its node does not exist.
    #[error("nodes {0:?} not found")]
    NoSuchNode(String),
}

/// Simulates a scenario. The report depends on no object that the user may not read.
pub fn plan(input: Input<'_>, spec: &PlanSpec) -> Result<Report, InvalidPlan> {
    let scenarios = [
        !spec.writes.is_empty(),
        !spec.drain.is_empty(),
        !spec.lose.is_empty(),
    ];
    if scenarios.into_iter().filter(|is_given| *is_given).count() > 1 {
        return Err(InvalidPlan::Ambiguous);
    }
    if spec.writes.len() > MAX_WRITES {
        return Err(InvalidPlan::TooManyWrites);
    }
    let view = View::new(input.state, input.user);
    let missing_permissions = Cluster::missing_permissions(&view);
    if !missing_permissions.is_empty() {
        let incomplete = "it depends on objects that you may not read".to_owned();
        return Ok(Report {
            verdict: Verdict::Unknown,
            incomplete,
            missing_permissions,
            ..Report::default()
        });
    }
    if let Some(node) = spec.node()
        && !view
            .names("", "Node", "")
            .is_ok_and(|names| names.iter().any(|name| name == node))
    {
        return Err(InvalidPlan::NoSuchNode(node.to_owned()));
    }
    let mut report = Report {
        assumptions: ASSUMPTIONS.map(str::to_owned).into(),
        ..Report::default()
    };
    match run(&view, input, spec, &mut report) {
        Ok(()) => {}
        Err(SimulationError::Unreadable(Unreadable::Forbidden(permission))) => {
            report.incomplete = "a controller reads objects that you may not read".to_owned();
            report.missing_permissions.push(permission);
        }
        Err(error) => report.incomplete = error.to_string(),
    }
    conclude(&mut report);
    Ok(report)
}

fn run(
    view: &View<'_>,
    input: Input<'_>,
    spec: &PlanSpec,
    report: &mut Report,
) -> Result<(), SimulationError> {
    let mut cluster = Cluster::start(view, &spec.writes, input.now)?;
    let unsettled = "the cluster does not settle even without the change";
    cluster
        .settle()
        .map_err(|_| SimulationError::Unsupported(unsettled.into()))?;
    cluster.begin_change();
    let before = effects::Baseline::of(&cluster);
    if spec.node().is_some() {
        node_outage::run(view, &mut cluster, input, spec, report)?;
    } else {
        let snapshot = cluster.api.state().snapshot.clone();
        for write in &spec.writes {
            changes::write(&mut cluster, write, report)?;
        }
        cluster.settle()?;
        // A revision would seem to fail if its controller was refused a read because of the caller.
        if cluster.check_complete().is_ok() {
            apps::add_effects(view, [&snapshot, cluster.api.state().snapshot], report);
        }
    }
    cluster.check_devices(&|pod| before.is_new(pod))?;
    before.compare(&cluster, spec.node().is_some(), report);
    if cluster.api.has_skipped_admission {
        report
            .assumptions
            .push("admission webhooks, which were not called, allow everything unchanged".into());
    }
    if cluster.has_hidden_resources() {
        report
            .assumptions
            .push("resources that you may not list have no owners and use no quota".into());
    }
    Ok(cluster.check_complete()?)
}

/// Sets the verdict, bounds the lists, and escapes control characters, so that every client can show the texts.
fn conclude(report: &mut Report) {
    report.verdict = if !report.problems.is_empty() {
        Verdict::Broken
    } else if !report.incomplete.is_empty() {
        Verdict::Unknown
    } else {
        Verdict::Healthy
    };
    report.omitted = truncate(&mut report.problems)
        + truncate(&mut report.workloads)
        + truncate(&mut report.services)
        + truncate(&mut report.stranded_volumes)
        + truncate(&mut report.failovers)
        + truncate(&mut report.lost_replicas);

    let fields = report
        .changes
        .iter_mut()
        .flat_map(|change| &mut change.fields);
    let reasons = report
        .workloads
        .iter_mut()
        .map(|workload| &mut workload.pending_reason);
    for text in report.problems.iter_mut().chain(fields).chain(reasons) {
        *text = printable(text, MAX_TEXT_CHARS);
    }
}

/// Bounds a list of a report. Returns the number of removed items.
fn truncate<T>(list: &mut Vec<T>) -> usize {
    let omitted = list.len().saturating_sub(MAX_ITEMS);
    list.truncate(MAX_ITEMS);
    omitted
}
