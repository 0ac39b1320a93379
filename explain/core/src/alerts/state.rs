//! Stored state of alerts, and how the problems of the cluster change it.

use std::collections::BTreeSet;
use std::time::Duration;

use explain_types::alerts::TestResult;
use explain_types::alerts::config::Config;
use explain_types::fix::Fix;
use explain_types::render::{fix_lines, printable, problem_line};
use explain_types::replica::PROTECTION_REASONS;
use explain_types::review::{Answer, Problem};
use explain_types::{ObjectId, Verdict};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::kinds::app::is_way_back;
use crate::kinds::backups::RESTORE_VOLUMES;

/// Maximum number of alerts. With the limits below, they fit into one Secret.
const MAX_ALERTS: usize = 80;
/// Maximum number of alerts of one namespace, so that it cannot displace the others.
const MAX_ALERTS_PER_NAMESPACE: usize = 20;
/// Maximum number of affected objects that an alert remembers.
const MAX_AFFECTED: usize = 5;
/// Maximum number of lines of evidence in a message.
const MAX_EVIDENCE: usize = 5;
/// Maximum size of the text of an alert. ntfy turns messages above 4,096 bytes into attachments.
const MAX_TEXT_BYTES: usize = 3000;
/// Maximum number of characters of a field.
const MAX_FIELD_CHARS: usize = 150;

/// Everything that outlasts a change of the leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct State {
    /// Oldest first.
    pub(super) alerts: Vec<Alert>,
    next_number: u64,
    pub(super) test: TestResult,
}

/// One occurrence of a root cause. The view Alerts of the web page reads its JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Alert {
    pub number: u64,
    /// With reason and field, the identity of the root cause.
    pub source: ObjectId,
    pub reason: String,
    pub field: String,
    pub phase: Phase,
    /// While pending, the time for which it was broken less the time for which it was not. While firing, the time for
    /// which it has been gone.
    pub progress: Duration,
    pub started: Timestamp,
    pub ended: Option<Timestamp>,
    pub affected: Vec<ObjectId>,
    /// Host names of the routes that were broken when it fired.
    pub sites: Vec<String>,
    /// Sites, cause and effects in the first line, then the fix. It is set once, so that a lasting alert causes no writes.
    pub text: String,
    /// Receivers that have the message of this phase.
    pub delivered: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    #[default]
    Pending,
    Firing,
    Resolved,
}

// === impl State ===

impl State {
    /// Advances all alerts. Returns the number of root causes for which there is no room.
    pub(super) fn observe(
        &mut self,
        config: &Config,
        answer: &Answer,
        elapsed: Duration,
        now: Timestamp,
    ) -> usize {
        let problems = answer
            .problems
            .iter()
            .filter(|problem| !problem.is_tolerated);
        let broken = || {
            problems
                .clone()
                .filter(|problem| problem.verdict == Verdict::Broken)
        };
        self.alerts.retain_mut(|alert| {
            let problem = broken().find(|problem| alert.is_about(problem));
            match (alert.phase, problem) {
                (Phase::Resolved, _) => {}
                (Phase::Pending, Some(problem)) => alert.persist(config, problem, elapsed, now),
                (Phase::Firing, Some(_)) => alert.progress = Duration::ZERO,
                (_, None) if alert.is_unknown_in(answer) => {}
                (Phase::Pending, None) => {
                    // Not a reset: a container in a crash loop runs now and then.
                    alert.progress = alert.progress.saturating_sub(elapsed);
                    return !alert.progress.is_zero();
                }
                (Phase::Firing, None) => alert.recover(config, elapsed, now),
            }
            true
        });
        let mut omitted = if is_cut_at(answer, Verdict::Broken) {
            answer.omitted_problems
        } else {
            0
        };
        for problem in broken() {
            if self
                .alerts
                .iter()
                .any(|alert| alert.phase != Phase::Resolved && alert.is_about(problem))
            {
                continue;
            }
            if !self.make_room(&problem.source.namespace) {
                omitted += 1;
                continue;
            }
            self.next_number += 1;
            let mut alert = Alert {
                number: self.next_number,
                source: problem.source.clone(),
                reason: problem.cause.reason.clone(),
                field: printable(&problem.cause.field, MAX_FIELD_CHARS),
                started: now,
                ..Alert::default()
            };
            alert.persist(config, problem, Duration::ZERO, now);
            self.alerts.push(alert);
        }
        omitted
    }

    /// Forgets the alerts whose end all receivers know, and the receivers that were removed.
    pub(super) fn remove_delivered(&mut self, config: &Config) {
        self.alerts.retain_mut(|alert| {
            alert.delivered.retain(|name| {
                config
                    .message_receivers()
                    .any(|receiver| receiver.name == *name)
            });
            alert.phase != Phase::Resolved
                || alert.delivered.len() < config.message_receivers().count()
        });
    }

    /// Returns whether a further alert fits. Ended alerts that wait for a failing receiver do not block the others.
    fn make_room(&mut self, namespace: &str) -> bool {
        let active = self
            .alerts
            .iter()
            .filter(|alert| alert.phase != Phase::Resolved);
        let neighbours = active
            .filter(|alert| alert.source.namespace == namespace)
            .count();
        if !namespace.is_empty() && neighbours >= MAX_ALERTS_PER_NAMESPACE {
            return false;
        }
        let ended = self
            .alerts
            .iter()
            .position(|alert| alert.phase == Phase::Resolved);
        if self.alerts.len() >= MAX_ALERTS
            && let Some(oldest) = ended
        {
            self.alerts.remove(oldest);
        }
        self.alerts.len() < MAX_ALERTS
    }
}

// === impl Alert ===

impl Alert {
    fn is_about(&self, problem: &Problem) -> bool {
        // A claim that stays unprotected has one alert, also if the reason changes.
        let is_still_unprotected = [&self.reason, &problem.cause.reason]
            .iter()
            .all(|reason| PROTECTION_REASONS.contains(&reason.as_str()));
        self.source == problem.source
            && (self.reason == problem.cause.reason || is_still_unprotected)
            && self.field == printable(&problem.cause.field, MAX_FIELD_CHARS)
    }

    /// Whether an answer without this root cause is no proof that it is gone.
    fn is_unknown_in(&self, answer: &Answer) -> bool {
        let is_own = |id: &ObjectId| *id == self.source || self.affected.contains(id);
        // An object can be broken for a reason that is unknown.
        let hides = |problem: &Problem| {
            (problem.verdict == Verdict::Unknown || problem.cause.verdict == Verdict::Unknown)
                && (is_own(&problem.source) || problem.affected.iter().any(is_own))
        };
        let is_unchecked = |id: &ObjectId| answer.unchecked_namespaces.contains(&id.namespace);
        !answer.missing_permissions.is_empty()
            || is_unchecked(&self.source)
            || self.affected.iter().any(is_unchecked)
            || is_cut_at(answer, Verdict::Unknown)
            || answer.problems.iter().any(hides)
    }

    /// Counts a round in which the root cause of a pending alert exists.
    fn persist(&mut self, config: &Config, problem: &Problem, elapsed: Duration, now: Timestamp) {
        // The limit keeps a silenced alert from causing a write in each round.
        self.progress = self.progress.saturating_add(elapsed).min(config.delay);
        self.affected = problem
            .affected
            .iter()
            .take(MAX_AFFECTED)
            .cloned()
            .collect();

        let is_silenced = config
            .silences
            .iter()
            .any(|silence| silence.covers(&problem.source, &problem.affected, now));
        if self.progress >= config.delay && !is_silenced {
            self.phase = Phase::Firing;
            self.progress = Duration::ZERO;
            self.sites.clone_from(&problem.sites);
            self.text = text(problem, config.includes_logs);
        }
    }

    /// Counts a round in which the root cause of a firing alert is gone.
    fn recover(&mut self, config: &Config, elapsed: Duration, now: Timestamp) {
        self.progress = self.progress.saturating_add(elapsed);
        if self.progress >= config.delay {
            (self.phase, self.ended) = (Phase::Resolved, Some(now.max(self.started)));
            self.delivered.clear();
        }
    }
}

/// Whether problems that are at least as bad as `verdict` may be missing in an answer.
fn is_cut_at(answer: &Answer, verdict: Verdict) -> bool {
    answer.omitted_problems > 0
        && answer
            .problems
            .last()
            .is_none_or(|last| last.verdict >= verdict)
}

fn text(problem: &Problem, has_evidence: bool) -> String {
    let cause = &problem.cause;
    let mut text = problem_line(problem);
    if !problem.sites.is_empty() {
        text = format!("Affected sites: {}. {text}", problem.sites.join(", "));
    }

    let fix = cause
        .fixes
        .iter()
        .find(|fix| !fix.writes.is_empty())
        .or(cause.fixes.first());
    // Only the reader knows whether a host is lost or will return.
    let restore = cause
        .fixes
        .iter()
        .skip(1)
        .find(|fix| fix.command.starts_with(RESTORE_VOLUMES));
    // Only the reader can decide to give up the data that was written since a release.
    let way_back = cause
        .fixes
        .iter()
        .find(|other| is_way_back(other) && fix.is_none_or(|fix| fix.command != other.command));
    let subject = problem
        .affected
        .first()
        .map(|id| format!(" {}", id.arguments()))
        .unwrap_or_default();
    let details = printable(&format!("Details: orlop why{subject}"), MAX_TEXT_BYTES);
    let silence = format!(
        "Silence: orlop alerts silence {} --for 4h",
        problem.source.arguments()
    );
    let silence = printable(&silence, MAX_TEXT_BYTES);
    // Evidence can quote a termination message, which is often the end of a log.
    let evidence = cause
        .evidence
        .iter()
        .take(if has_evidence { MAX_EVIDENCE } else { 0 });
    let evidence = evidence.map(|line| format!("- {}", printable(line, MAX_TEXT_BYTES)));
    // The caveat is about the sender, which may apply no fix, and not about the reader.
    let lines = |fix: &Fix| {
        fix_lines(&Fix {
            caveat: String::new(),
            ..fix.clone()
        })
        .join("\n")
    };
    let fixes = way_back.into_iter().chain(fix).chain(restore).map(lines);
    for line in fixes.chain([details, silence]).chain(evidence) {
        // A command is never cut, nor separated from its risks.
        if text.len() + line.len() < MAX_TEXT_BYTES {
            text.push('\n');
            text.push_str(&line);
        }
    }
    text
}

#[test]
fn stored_state_has_the_fields_that_the_web_page_reads() {
    let alert = Alert {
        phase: Phase::Firing,
        ..Alert::default()
    };
    let state = serde_json::json!(State {
        alerts: vec![alert],
        ..State::default()
    });
    let alert = &state["alerts"][0];

    assert_eq!(alert["phase"], "Firing");
    assert_eq!(serde_json::json!(Phase::Resolved), "Resolved");
    assert!(alert["source"]["kind"].is_string());
    for field in ["reason", "started", "text"] {
        assert!(alert[field].is_string(), "{field}");
    }
}
