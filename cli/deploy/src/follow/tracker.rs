//! Finds the revision of a deployment in the status of its App, without I/O.

use std::collections::BTreeMap;

use api_typed::app::{App, AppStatus, Phase, READY, Revision, WorkloadState};
use api_typed::object::Object as _;

/// How far the revision has come.
#[derive(Clone, Debug, PartialEq)]
pub enum Stage {
    /// The controller has not seen the write.
    Unseen,
    /// Not all workloads are ready.
    Progressing,
    /// The revision with this number is ready, and can still fail.
    Observing(i64),
    /// The revision with this number has succeeded, maybe with a warning.
    Succeeded(i64, Option<String>),
    /// It has succeeded, but the App is not ready now.
    NotReady(String),
    /// It has failed.
    Failed(Box<Failure>),
    /// It will have no result, because the App was changed or deleted.
    Replaced(String),
}

/// A revision that has failed.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// Its record.
    pub revision: Revision,
    /// Cause, and what has become of the App.
    pub message: String,
    /// Whether the rollback is still running.
    pub is_rolling_back: bool,
}

/// The revision of one write of an App.
pub struct Tracker {
    uid: String,
    generation: i64,
    digest: String,
    /// Number of the last revision at the time of the write.
    earlier: i64,
    /// Number of the revision, once it is found.
    number: Option<i64>,
    /// Last line about each workload and the revision.
    shown: BTreeMap<String, String>,
}

fn stage_of(status: &AppStatus, revision: &Revision) -> Stage {
    let number = revision.number;
    let is_last = status.revisions.last() == Some(revision);
    let ready = status
        .conditions
        .iter()
        .find(|condition| condition.type_ == READY);
    match revision.phase {
        Phase::Progressing => Stage::Progressing,
        // A workload that the revision does not change can be down.
        Phase::Observing if ready.is_none_or(|ready| ready.status != "True") => Stage::Progressing,
        Phase::Observing => Stage::Observing(number),
        Phase::Succeeded if is_last && ready.is_none_or(|ready| ready.status != "True") => {
            let cause = ready.map_or("it has no condition Ready", |ready| &ready.message);
            Stage::NotReady(format!(
                "revision {number} was rolled out, but the App is not ready: {cause}"
            ))
        }
        Phase::Succeeded => Stage::Succeeded(number, revision.message.clone()),
        Phase::Superseded => Stage::Replaced(format!(
            "revision {number} was replaced before it had succeeded"
        )),
        Phase::RollingBack | Phase::RolledBack | Phase::Failed => {
            let replaced = || {
                let cause = revision.message.as_deref().unwrap_or_default();
                format!("revision {number} has failed, and was replaced: {cause}")
            };
            Stage::Failed(Box::new(Failure {
                revision: revision.clone(),
                message: match status.failure() {
                    Some(failure) if is_last => failure,
                    _ => replaced(),
                },
                is_rolling_back: is_last && revision.phase == Phase::RollingBack,
            }))
        }
    }
}

// === impl Tracker ===

impl Tracker {
    /// Returns the tracker for an App as it was written.
    pub fn new(app: &App) -> Self {
        let last = app
            .status
            .as_ref()
            .and_then(|status| status.revisions.last());
        Self {
            uid: app.uid().to_owned(),
            generation: app.metadata.generation.unwrap_or(0),
            digest: app.spec.digest(),
            earlier: last.map_or(0, |last| last.number),
            number: None,
            shown: BTreeMap::new(),
        }
    }

    /// Returns the stage in a later state of the App, and lines about what has changed.
    pub fn handle(&mut self, app: Option<&App>) -> (Stage, Vec<String>) {
        let Some(app) = app.filter(|app| app.uid() == self.uid && !app.is_terminating()) else {
            return (
                Stage::Replaced("the App was deleted".to_owned()),
                Vec::new(),
            );
        };
        let Some(status) = app
            .status
            .as_ref()
            .filter(|status| status.observed_generation >= self.generation)
        else {
            return (Stage::Unseen, Vec::new());
        };
        // An older revision can have the same content.
        let last = status.revisions.last().map_or(0, |last| last.number);
        let is_own = |revision: &&Revision| {
            revision.digest == self.digest
                && (revision.number > self.earlier || revision.number == last)
        };
        self.number = self
            .number
            .or_else(|| status.revisions.iter().find(is_own).map(|own| own.number));
        let Some(revision) = self.number.and_then(|number| status.revision(number)) else {
            return (
                Stage::Replaced("the App was changed again before the rollout had a result".into()),
                Vec::new(),
            );
        };
        let is_news = revision.number == last
            && (revision.number > self.earlier || revision.phase != Phase::Succeeded);
        (
            stage_of(status, revision),
            if is_news {
                self.changes(status, revision)
            } else {
                Vec::new()
            },
        )
    }

    fn changes(&mut self, status: &AppStatus, revision: &Revision) -> Vec<String> {
        let heading = match revision.phase {
            Phase::Progressing | Phase::Observing | Phase::Succeeded => {
                format!("rolling out revision {}", revision.number)
            }
            Phase::RollingBack => status.failure().unwrap_or_default(),
            Phase::RolledBack | Phase::Failed | Phase::Superseded => return Vec::new(),
        };
        let workloads = status.workloads.iter().map(|workload| {
            let state = match workload.state {
                WorkloadState::Waiting => "waiting",
                WorkloadState::Progressing => "starting",
                WorkloadState::Ready => "ready",
                WorkloadState::Completed if workload.is_exited() => "exited",
                WorkloadState::Completed => "completed",
                WorkloadState::Failed => "failed",
            };
            let details = if workload.message.is_empty() {
                String::new()
            } else {
                format!(" ({})", workload.message)
            };
            (
                format!("{}/{}", workload.kind, workload.service),
                format!("{}: {state}{details}", workload.service),
            )
        });
        let all = [(String::new(), heading)].into_iter().chain(workloads);
        let is_new = |(key, line): &(String, String)| {
            self.shown.insert(key.clone(), line.clone()).as_ref() != Some(line)
        };
        all.filter(is_new).map(|(_, line)| line).collect()
    }
}

#[cfg(test)]
mod tests {
    use api_typed::app::AppSpec;
    use serde_json::{Value, json};

    use super::*;
    use crate::test_arguments::app;

    /// Returns the status with revisions from 1. The phases of those with the App's content start
    /// with `*`.
    fn status(generation: i64, phases: &str, ready: &str) -> Value {
        let revisions = phases.split(' ').zip(1..).map(|(phase, number)| {
            let digest = if phase.starts_with('*') {
                AppSpec::default().digest()
            } else {
                "other".into()
            };
            json!({"number": number, "digest": digest, "phase": phase.trim_start_matches('*')})
        });
        let time = "2026-01-01T00:00:00Z";
        json!({
            "observedGeneration": generation,
            "targetRevision": 1,
            "revisions": Vec::from_iter(revisions),
            "workloads": [{"kind": "Deployment", "service": "web", "state": "Ready"}],
            "conditions": [{"type": READY, "status": ready, "reason": "", "message": "web", "lastTransitionTime": time}],
        })
    }

    fn check(at_write: &str, later: Value) -> (String, Vec<String>) {
        let mut tracker = Tracker::new(&app(&AppSpec::default(), status(1, at_write, "True")));
        let later = app(&AppSpec::default(), later);
        let (stage, lines) = tracker.handle(Some(&later));
        assert!(
            tracker.handle(Some(&later)).1.is_empty(),
            "lines are not repeated"
        );
        assert!(matches!(tracker.handle(None).0, Stage::Replaced(_)));
        let stage = match stage {
            Stage::Failed(failure) => format!("{} {}", failure.is_rolling_back, failure.message),
            stage => format!("{stage:?}"),
        };
        (stage, lines)
    }

    #[test]
    fn only_the_own_revision_is_a_success() {
        let before = "*Succeeded Succeeded";
        for (generation, new, ready, expected) in [
            (1, "", "True", "Unseen"),
            (2, " *Observing", "True", "Observing(3)"),
            (2, " *Observing", "False", "Progressing"),
            (2, " *Succeeded", "True", "Succeeded(3, None)"),
            (2, " *Succeeded", "False", "NotReady("),
            (3, " *Succeeded Progressing", "False", "Succeeded(3, None)"),
            (3, " Succeeded", "True", "Replaced("),
            (4, " *Superseded Superseded *Succeeded", "True", "Replaced("),
            (
                2,
                " *RollingBack",
                "False",
                "true revision 3 has failed; rolling back to revision 1",
            ),
            (
                2,
                " *RolledBack",
                "True",
                "false revision 3 has failed; rolled back to revision 1",
            ),
            (
                3,
                " *RollingBack Succeeded",
                "True",
                "false revision 3 has failed, and was replaced",
            ),
        ] {
            let (stage, _) = check(before, status(generation, &format!("{before}{new}"), ready));
            assert!(stage.starts_with(expected), "{new}: {stage}");
        }
    }

    #[test]
    fn finished_revision_has_no_progress() {
        assert_eq!(
            check("*Succeeded", status(2, "*Succeeded", "True")),
            ("Succeeded(1, None)".into(), vec![])
        );
        let (_, lines) = check("Succeeded", status(2, "Succeeded *Observing", "True"));
        assert_eq!(lines, ["rolling out revision 2", "web: ready"]);
    }
}
