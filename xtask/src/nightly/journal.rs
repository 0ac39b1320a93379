//! Results of earlier runs of the stages, with which an interrupted run resumes.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::state_file;

const FILE: &str = "nightly.json";

/// Results by the name of the stage.
#[derive(Debug, Default)]
pub struct Journal(BTreeMap<String, Entry>);

#[derive(Debug, Default, Deserialize, Serialize)]
struct Entry {
    /// Commit at which the stage last passed.
    passed_at: Option<String>,
    /// Commit of the latest run, if that run failed.
    failed_at: Option<String>,
}

impl Journal {
    /// Reads the journal of this build directory.
    pub fn load() -> Result<Journal> {
        state_file::load(FILE).map(Journal)
    }

    /// Writes the journal.
    pub fn save(&self) -> Result<()> {
        state_file::save(FILE, &self.0)
    }

    /// Records the result of a stage.
    pub fn record(&mut self, stage: &str, commit: &str, has_passed: bool) {
        let entry = self.0.entry(stage.to_owned()).or_default();
        if has_passed {
            *entry = Entry {
                passed_at: Some(commit.to_owned()),
                failed_at: None,
            };
        } else {
            entry.failed_at = Some(commit.to_owned());
        }
    }

    /// Whether the latest run of the stage passed with the same sources.
    pub fn is_done(&self, stage: &str, commit: &str) -> bool {
        let Some(entry) = self.0.get(stage) else {
            return false;
        };
        // `HASH-dirty` and `unknown` can stand for any sources.
        let is_exact = commit.chars().all(|letter| letter.is_ascii_hexdigit());
        is_exact && entry.failed_at.is_none() && entry.passed_at.as_deref() == Some(commit)
    }

    /// Says at which commit the stage last passed, and whether it has failed since.
    pub fn describe(&self, stage: &str) -> String {
        let Some(entry) = self.0.get(stage) else {
            return "never ran".to_owned();
        };
        let passed = match &entry.passed_at {
            Some(commit) => format!("last passed at {commit}"),
            None => "never passed".to_owned(),
        };
        match &entry.failed_at {
            Some(commit) => format!("FAILED at {commit}; {passed}"),
            None => passed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stage_is_done_only_if_its_latest_run_passed_with_the_same_sources() {
        let mut journal = Journal::default();
        assert!(!journal.is_done("vm", "a1"));

        journal.record("vm", "a1", true);
        assert!(journal.is_done("vm", "a1"));
        assert!(!journal.is_done("vm", "b2"));

        journal.record("vm", "a1", false);
        assert!(!journal.is_done("vm", "a1"));
        assert_eq!(journal.describe("vm"), "FAILED at a1; last passed at a1");

        journal.record("vm", "a1-dirty", true);
        assert!(!journal.is_done("vm", "a1-dirty"));
    }
}
