//! Section about the servers: reachability, quorum and fault tolerance.

use admin_types::MemberInfo;
use explain_types::Verdict;

use crate::status::observation::{Cause, Observation, ReadFailure, Reading};
use crate::status::report::{Finding, Section};

/// Shows the members.
pub fn section(observation: &Observation) -> Reading<Section> {
    let members = observation.server.members.as_ref().map_err(Clone::clone)?;
    if members.list.is_empty() {
        return Err(ReadFailure::new(
            Cause::ReadFailed,
            "the server knows no members",
        ));
    }

    // Without a quorum the server explains nothing, so its rule is applied here.
    let findings = match super::found(observation, "servers") {
        Ok(found) if !found.is_empty() => super::findings(observation, "servers"),
        _ => members
            .findings()
            .iter()
            .filter(|finding| finding.verdict != Verdict::Healthy)
            .map(Finding::from)
            .collect(),
    };

    let lagging = findings
        .iter()
        .filter(|finding| finding.reason == "Lagging")
        .count();
    let tolerance = members.fault_tolerance().saturating_sub(lagging);
    let state = match (members.outage(), members.leader(), tolerance) {
        (Some(outage), ..) if outage.reason == explain_types::servers::NO_QUORUM => {
            "no quorum".to_owned()
        }
        (_, None, _) => "no leader".to_owned(),
        (_, Some(leader), 0) => format!("leader {}, tolerates no failure", leader.name),
        (_, Some(leader), 1) => format!("leader {}, tolerates 1 failure", leader.name),
        (_, Some(leader), _) => format!("leader {}, tolerates {tolerance} failures", leader.name),
    };

    let reachable = members.reachable().count();
    let total = members.list.len();
    Ok(Section {
        counts: [
            ("reachable", reachable),
            ("total", total),
            ("faultTolerance", tolerance),
        ]
        .into(),
        table: if total > 1 {
            table(&members.list)
        } else {
            Vec::new()
        },
        ..Section::new(
            format!("{reachable} of {total} reachable, {state}"),
            findings,
        )
    })
}

fn table(members: &[MemberInfo]) -> Vec<Vec<String>> {
    let mut rows = vec![
        ["NAME", "ROLE", "ADDRESS", "APPLIED"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for member in members {
        let applied = member
            .applied_index
            .map_or("unreachable".to_owned(), |index| index.to_string());
        rows.push(vec![
            member.name.clone(),
            member.role.clone(),
            member.address.clone(),
            applied,
        ]);
    }
    rows
}
