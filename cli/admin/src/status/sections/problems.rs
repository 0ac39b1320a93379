//! Section with the root causes that `orlop why` lists.

use explain_types::Verdict;
use explain_types::render::{gaps, problem_text};
use explain_types::review::Problem;

use crate::status::observation::{Cause, Members, Observation, Reading};
use crate::status::report::{Finding, Health, Section};

/// Shows the problems of the server's answer.
pub fn check(observation: &Observation) -> Reading<Section> {
    let answer = match &observation.problems {
        Ok(answer) => answer,
        Err(_) if observation.is_other_distribution() => {
            return Ok(Section::new("not explained by this distribution", Vec::new()));
        }
        Err(failure) => {
            let missing_quorum = observation.server.members.as_ref().ok().and_then(Members::missing_quorum);
            let missing_quorum = missing_quorum.filter(|_| failure.cause != Cause::Forbidden);
            return Err(missing_quorum.unwrap_or_else(|| failure.clone()));
        }
    };
    let mut findings: Vec<Finding> = answer.problems.iter().map(finding).collect();
    let is_unknown = answer.verdict == Verdict::Unknown;
    let health = if is_unknown { Health::Unknown } else { Health::Warning };
    findings.extend(gaps(answer).into_iter().map(|gap| health.finding("NotChecked", gap)));
    let summary = match answer.problems.len() + answer.omitted_problems {
        0 if is_unknown => "none in what could be checked".to_owned(),
        0 => "none".to_owned(),
        count => format!("{count} found; orlop why KIND/NAME shows a fix"),
    };
    Ok(Section::new(summary, findings))
}

fn finding(problem: &Problem) -> Finding {
    let health = Health::from(problem.verdict).max(Health::Warning);
    let object = &problem.cause.object;
    let finding =
        health.finding(&problem.cause.reason, problem_text(problem)).named(&object.kind, &object.name);
    Finding { namespace: object.namespace.clone(), ..finding }
}
