//! List of what a restore does with each object and volume of a backup.

use std::collections::BTreeMap;

/// Result for an object or a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// It is not restored, on purpose.
    LeftOut,
    /// The cluster has it.
    Kept,
    /// It comes from the backup.
    Restored,
    /// It must be restored, but is not.
    Failed,
}

/// Plan or result of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Outcome and reason, by the name for users.
    entries: BTreeMap<String, (Outcome, String)>,
}

impl Outcome {
    /// Returns the words for a plan, or for a result.
    fn text(self, is_plan: bool) -> &'static str {
        let (planned, done) = match self {
            Self::LeftOut => ("leave out", "left out"),
            Self::Kept => ("keep", "kept"),
            Self::Restored => ("restore", "restored"),
            Self::Failed => ("fail", "failed"),
        };
        if is_plan { planned } else { done }
    }
}

impl Report {
    /// Records an outcome, instead of an earlier one with the same name.
    pub fn set(&mut self, name: impl Into<String>, outcome: Outcome, reason: impl Into<String>) {
        self.entries.insert(name.into(), (outcome, reason.into()));
    }

    /// Returns whether a name has an outcome.
    pub fn contains(&self, name: &str) -> bool {
        self.entries.contains_key(name)
    }

    /// Returns the names and reasons of the failures.
    pub fn failures(&self) -> impl Iterator<Item = (&str, &str)> {
        let failed = self.entries.iter().filter(|(_, (outcome, _))| *outcome == Outcome::Failed);
        failed.map(|(name, (_, reason))| (name.as_str(), reason.as_str()))
    }

    /// Leaves out everything that was planned to be restored, for this reason.
    pub fn cancel(&mut self, reason: &str) {
        for entry in self.entries.values_mut().filter(|(outcome, _)| *outcome == Outcome::Restored) {
            *entry = (Outcome::LeftOut, reason.to_owned());
        }
    }

    /// Returns name, outcome and reason of all entries. Failures are last.
    pub fn rows(&self, is_plan: bool) -> Vec<[&str; 3]> {
        let mut entries: Vec<_> = self.entries.iter().collect();
        entries.sort_by_key(|(_, (outcome, _))| *outcome);
        entries
            .into_iter()
            .map(|(name, (outcome, reason))| [name.as_str(), outcome.text(is_plan), reason.as_str()])
            .collect()
    }

    /// Returns the number of entries with each outcome, as text.
    pub fn totals(&self, is_plan: bool) -> String {
        let total = |outcome: Outcome| {
            let count = self.entries.values().filter(|(each, _)| *each == outcome).count();
            format!("{} {count}", outcome.text(is_plan))
        };
        [Outcome::Restored, Outcome::Kept, Outcome::LeftOut, Outcome::Failed].map(total).join(", ")
    }
}
