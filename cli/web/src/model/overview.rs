//! The overview: one sentence about the cluster, its problems by root cause, and the sections of `orlop status`.

use std::collections::BTreeSet;

use admin_commands::status::observation::Observation;
use admin_commands::status::report::{Finding, Health, NamedSection, Report};
use explain_types::review::Problem;
use explain_types::{Confidence, Fix, Risk, Verdict};
use serde::Serialize;
use serde_json::{Value, json};

use super::sources::{NAMESPACES, PODS};

/// Maximum number of findings of a section.
const MAX_FINDINGS: usize = 5;

#[derive(Serialize)]
pub struct Overview {
    pub state: State,
    #[serde(skip)]
    pub problems: Vec<ShownProblem>,
    sections: Vec<Value>,
    servers: Vec<Value>,
}

/// Health of the cluster, as `orlop status` reports it.
#[derive(Serialize)]
pub struct State {
    pub health: Health,
    pub sentence: String,
}

#[derive(Serialize)]
pub struct ShownProblem {
    /// The problem without its fixes.
    #[serde(flatten)]
    pub problem: Problem,
    fixes: Vec<ShownFix>,
}

/// Fix without its requests, which the browser never gets or sends.
#[derive(Serialize)]
pub struct ShownFix {
    summary: String,
    confidence: Confidence,
    caveat: String,
    changes: Vec<String>,
    command: String,
    risks: Vec<Risk>,
    /// Identifies the fix in a later answer; `None` if it is advice, or the user may not apply it.
    pub key: Option<String>,
}

impl ShownFix {
    pub fn of(fix: &Fix) -> Self {
        let objects: Vec<String> = fix
            .requests
            .iter()
            .map(|request| request.object.arguments())
            .collect();
        let key = (!objects.is_empty()).then(|| format!("{objects:?} {}", fix.summary));
        let Fix {
            summary,
            confidence,
            caveat,
            changes,
            command,
            risks,
            ..
        } = fix.clone();
        Self {
            summary,
            confidence,
            caveat,
            changes,
            command,
            risks,
            key,
        }
    }
}

impl Overview {
    pub fn of(observation: &Observation, report: &Report) -> Self {
        let shown = |mut problem: Problem| {
            let mut fixes: Vec<_> = std::mem::take(&mut problem.cause.fixes)
                .iter()
                .map(ShownFix::of)
                .collect();
            fixes.sort_by_key(|fix| fix.key.is_none());
            ShownProblem { problem, fixes }
        };
        let problems = observation
            .problems
            .as_ref()
            .map_or(&[][..], |answer| &answer.problems);
        Self {
            state: state(observation, report, problems),
            problems: problems.iter().cloned().map(shown).collect(),
            sections: report.sections.iter().map(section).collect(),
            servers: servers(observation, report),
        }
    }
}

fn state(observation: &Observation, report: &Report, problems: &[Problem]) -> State {
    let health = report.health();
    let broken = problems
        .iter()
        .filter(|problem| problem.verdict == Verdict::Broken)
        .count();
    let worst = report.sections.iter().flat_map(|named| {
        named
            .section
            .findings
            .iter()
            .map(move |finding| (named, finding))
    });
    let worst = worst
        .filter(|(_, finding)| finding.health == health)
        .min_by_key(|(_, finding)| finding.reason != "NoQuorum");
    let selected = observation.namespace.as_deref();
    if let Some(name) = selected.filter(|name| observation.get(NAMESPACES, "", name) == Ok(None)) {
        return State {
            health: Health::Unknown,
            sentence: format!("There is no namespace {name}."),
        };
    }
    let place = selected
        .map(|name| format!(" in {name}"))
        .unwrap_or_default();
    let sentence = match (health, worst) {
        (Health::Problem, Some((named, finding)))
            if broken == 0 || matches!(named.key, "apiServer" | "servers") =>
        {
            let subject = if finding.name.is_empty() {
                named.title.to_owned()
            } else {
                format!("{} {}", finding.kind, finding.name)
            };
            let separator = if finding.name.is_empty() { ":" } else { "" };
            format!(
                "{subject}{separator} {}.",
                finding.message.trim_end_matches('.')
            )
        }
        (Health::Problem, _) => {
            let is_cut = observation
                .problems
                .as_ref()
                .is_ok_and(|answer| answer.omitted_problems > 0);
            let noun = if broken == 1 {
                "problem needs"
            } else {
                "problems need"
            };
            format!(
                "{}{broken} {noun} your attention{place}.",
                if is_cut { "At least " } else { "" }
            )
        }
        (Health::Unknown, _) if observation.awaits_problems() => "Looking for problems…".to_owned(),
        (Health::Unknown, _) if observation.objects(PODS).is_err() => {
            format!("The state{place} is unknown.")
        }
        (Health::Unknown, _) => {
            format!("No problem was found{place}, but not everything could be checked.")
        }
        (Health::Progressing, _) => {
            format!("Nothing is broken{place}, but some parts are not ready yet.")
        }
        (Health::Warning, Some((_, finding))) if finding.reason == "NotChecked" => {
            format!("Everything is running{place}, but some observations are missing.")
        }
        (Health::Warning, _) => format!("Everything is running{place}, with warnings."),
        (Health::Healthy, _) => format!("Everything is running{place}."),
    };
    State { health, sentence }
}

fn section(
    NamedSection {
        key,
        title,
        section,
    }: &NamedSection,
) -> Value {
    let mut seen = BTreeSet::new();
    // Root causes are shown with their fixes; only what could not be checked remains here.
    let is_shown = |finding: &&Finding| {
        !section.summary.contains(&finding.message)
            && (*key != "problems" || finding.kind.is_empty())
    };
    let findings = section.findings.iter().filter(is_shown);
    let findings: Vec<&Finding> = findings
        .filter(|finding| seen.insert((&finding.namespace, &finding.name, &finding.message)))
        .collect();
    json!({
        "key": key,
        "title": title,
        "health": section.mark(),
        "notes": if matches!(*key, "backups" | "certificates" | "replicas") { &section.table[..] } else { &[] },
        "summary": section.summary,
        "counts": section.counts,
        "isForbidden": section.counts.is_empty() && section.findings.first().is_some_and(|finding| finding.reason == "Forbidden"),
        "findings": findings[..findings.len().min(MAX_FINDINGS)],
        "omitted": findings.len().saturating_sub(MAX_FINDINGS),
    })
}

fn servers(observation: &Observation, report: &Report) -> Vec<Value> {
    let findings = || {
        report
            .sections
            .iter()
            .flat_map(|named| &named.section.findings)
    };
    let members = observation
        .server
        .members
        .iter()
        .flat_map(|members| &members.list);
    members
        .map(|member| {
            let own = findings()
                .filter(|finding| finding.kind == "Server" && finding.name == member.name);
            let health = own
                .map(|finding| finding.health)
                .max()
                .unwrap_or(Health::Healthy);
            let role = if member.leader && member.applied_index.is_some() {
                "leader"
            } else {
                &member.role
            };
            json!({"name": member.name, "role": role, "health": health})
        })
        .collect()
}
