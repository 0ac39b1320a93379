//! Section with the root causes that `orlop why` lists.

use explain_types::Verdict;
use explain_types::render::{gaps, problem_text};
use explain_types::review::Problem;

use crate::status::observation::{Observation, Reading};
use crate::status::report::{Finding, Health, Section};

/// Shows the problems of the server's answer.
pub fn section(observation: &Observation) -> Reading<Section> {
    let answer = observation.answer()?;
    let mut findings: Vec<Finding> = answer.problems.iter().map(finding).collect();
    let is_unknown = answer.verdict == Verdict::Unknown;
    let health = if is_unknown {
        Health::Unknown
    } else {
        Health::Warning
    };
    findings.extend(
        gaps(answer)
            .into_iter()
            .map(|gap| health.finding("NotChecked", gap)),
    );
    if let Some(omitted) = answer
        .summary
        .as_ref()
        .map(|summary| summary.omitted)
        .filter(|count| *count > 0)
    {
        findings.push(health.finding(
            "NotShown",
            format!("{omitted} findings are left out; use --namespace"),
        ));
    }

    let summary = match answer.problems.len() + answer.omitted_problems {
        0 if is_unknown => "none in what could be checked".to_owned(),
        0 => "none".to_owned(),
        count => format!("{count} found; orlop why KIND/NAME shows a fix"),
    };

    // The size of a cluster is no warning.
    let is_sampled = answer
        .summary
        .as_ref()
        .is_some_and(|summary| summary.is_sampled);
    let note = is_sampled.then(|| {
        vec!["usage and ports were checked for only some pods; use --namespace".to_owned()]
    });
    Ok(Section {
        table: Vec::from_iter(note),
        ..Section::new(summary, findings)
    })
}

fn finding(problem: &Problem) -> Finding {
    let health = Health::from(problem.verdict).max(Health::Warning);
    health
        .finding(&problem.cause.reason, problem_text(problem))
        .about(&problem.cause.object)
}
