//! Section about the servers: reachability, quorum and fault tolerance.

use api_admin::MemberInfo;
use api_typed::size::human_size;

use crate::status::observation::{Cause, Members, Observation, ReadFailure, Reading};
use crate::status::report::{Finding, Health, Section};

/// Available space below which the disk of a store counts as full: four segments of its log.
const MIN_AVAILABLE_BYTES: u64 = 64 << 20;

/// Checks that all members answer, keep up and have disk space.
pub fn check(observation: &Observation) -> Reading<Section> {
    if observation.is_other_distribution() {
        return Ok(Section::new("not an Orlop cluster", Vec::new()));
    }
    let members = observation.server.members.as_ref().map_err(Clone::clone)?;
    if members.list.is_empty() {
        return Err(ReadFailure::new(Cause::ReadFailed, "the server knows no members"));
    }
    let finding = |member: &MemberInfo| Some(check_member(members, member)?.named("Server", &member.name));
    let mut findings: Vec<Finding> = members.list.iter().filter_map(finding).collect();
    findings.extend(members.list.iter().filter_map(check_disk));
    let answering = || members.list.iter().filter(|member| member.applied_index.is_some());
    let reachable = answering().count();
    let total = members.list.len();
    let (_, voters) = members.voters();
    let in_sync = answering().filter(|member| member.role == "voter" && !members.is_lagging(member)).count();
    let tolerance = in_sync.saturating_sub(voters / 2 + 1);
    let state = match (members.missing_quorum(), answering().find(|member| member.leader)) {
        (Some(failure), _) => {
            findings.push(Health::Problem.finding("NoQuorum", failure.message));
            "no quorum".to_owned()
        }
        (None, None) => {
            findings.push(Health::Problem.finding("NoLeader", "no leader"));
            "no leader".to_owned()
        }
        (None, Some(leader)) => match tolerance {
            0 => format!("leader {}, tolerates no failure", leader.name),
            1 => format!("leader {}, tolerates 1 failure", leader.name),
            _ => format!("leader {}, tolerates {tolerance} failures", leader.name),
        },
    };
    if total == 2 && voters == 2 {
        findings
            .push(Health::Warning.finding("TwoVoters", "both servers are needed for a quorum; add a third"));
    }
    Ok(Section {
        summary: format!("{reachable} of {total} reachable, {state}"),
        counts: [("reachable", reachable), ("total", total), ("faultTolerance", tolerance)].into(),
        table: if total > 1 { table(&members.list) } else { Vec::new() },
        findings,
        ..Section::default()
    })
}

fn check_member(members: &Members, member: &MemberInfo) -> Option<Finding> {
    let Some(applied) = member.applied_index else {
        return Some(
            Health::Problem.finding("Unreachable", format!("does not answer at {}", member.address)),
        );
    };
    if member.role != "voter" {
        return Some(
            Health::Progressing.finding("Learner", "a learner, which does not count for the quorum yet"),
        );
    }
    let message = format!("lags behind by {} log entries", members.expected_index.saturating_sub(applied));
    members.is_lagging(member).then(|| Health::Problem.finding("Lagging", message))
}

fn check_disk(member: &MemberInfo) -> Option<Finding> {
    let available = human_size(member.available_bytes.filter(|bytes| *bytes < MIN_AVAILABLE_BYTES)?);
    let message =
        format!("the store's disk has {available} available, so writes fail or soon will; free some space");
    Some(Health::Problem.finding("DiskFull", message).named("Server", &member.name))
}

fn table(members: &[MemberInfo]) -> Vec<Vec<String>> {
    let mut rows = vec![["NAME", "ROLE", "ADDRESS", "APPLIED"].map(str::to_owned).to_vec()];
    for member in members {
        let applied = member.applied_index.map_or("unreachable".to_owned(), |index| index.to_string());
        rows.push(vec![member.name.clone(), member.role.clone(), member.address.clone(), applied]);
    }
    rows
}
