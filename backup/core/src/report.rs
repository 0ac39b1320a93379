//! List of what a restore does with each object and volume of a backup.

use std::collections::BTreeMap;

use command_plan::{Action, Impact, Object, Plan, Step};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

/// Result for an object or a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The subject is deliberately not restored.
    LeftOut,
    /// The subject exists in the cluster, and stays as it is.
    Kept,
    /// The subject is restored from the backup.
    Restored,
    /// The subject should be restored, but cannot be.
    Failed,
}

/// Object, image or data of a volume that a report has an entry for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    /// Name for users, which is unique in a report.
    pub name: String,
    object: Object,
    /// For the data of a volume: its claim, if it has one.
    claim: Option<Object>,
}

/// Plan or result of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Entries, by the names of their subjects.
    entries: BTreeMap<String, Entry>,
    /// Remarks on the restore as a whole.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    subject: Subject,
    outcome: Outcome,
    reason: String,
}

// === impl Outcome ===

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

    fn action(self) -> Action {
        match self {
            Self::LeftOut => Action::Skip,
            Self::Kept => Action::Keep,
            Self::Restored => Action::Restore,
            Self::Failed => Action::Fail,
        }
    }
}

// === impl Subject ===

impl Subject {
    /// Returns the subject for an object, given its name for users.
    pub fn object(name: String, object: Object) -> Self {
        Self {
            name,
            object,
            claim: None,
        }
    }

    /// Returns the subject for the data of a volume. `claim` is `NAMESPACE/NAME`, or the volume's
    /// name if it has none.
    pub fn data(volume: &str, claim: &str) -> Self {
        let claim_object = if claim.contains('/') {
            Some(Object::with_key(PersistentVolumeClaim::KIND, claim))
        } else {
            None
        };
        Self {
            name: format!("volume {volume} of {claim}"),
            object: Object::new(PersistentVolume::KIND, "", volume),
            claim: claim_object,
        }
    }

    /// Returns the subject for the content of the image `NAMESPACE/NAME`.
    pub fn image(path: &str) -> Self {
        Self::object(format!("image {path}"), Object::with_key("Image", path))
    }

    /// Returns the subject for the pods that a restore waits for.
    pub fn pods(namespace: &str) -> Self {
        Self::object("the pods".to_owned(), Object::new("Pod", namespace, ""))
    }

    /// Returns the subject for all images together.
    pub fn images() -> Self {
        Self::object("images".to_owned(), Object::new("Image", "", ""))
    }
}

// === impl Report ===

impl Report {
    /// Records the outcome for a subject, and replaces any earlier outcome.
    pub fn set(&mut self, subject: Subject, outcome: Outcome, reason: impl Into<String>) {
        self.entries.insert(
            subject.name.clone(),
            Entry {
                subject,
                outcome,
                reason: reason.into(),
            },
        );
    }

    /// Returns whether a subject has an outcome.
    pub fn contains(&self, subject: &Subject) -> bool {
        self.entries.contains_key(&subject.name)
    }

    /// Returns the names and reasons of the failures.
    pub fn failures(&self) -> impl Iterator<Item = (&str, &str)> {
        let failed = self
            .entries
            .values()
            .filter(|entry| entry.outcome == Outcome::Failed);
        failed.map(|entry| (entry.subject.name.as_str(), entry.reason.as_str()))
    }

    /// Leaves out everything that was planned to be restored, for this reason.
    pub fn cancel(&mut self, reason: &str) {
        for entry in self
            .entries
            .values_mut()
            .filter(|entry| entry.outcome == Outcome::Restored)
        {
            entry.outcome = Outcome::LeftOut;
            entry.reason = reason.to_owned();
        }
    }

    /// Returns name, outcome and reason of all entries. Failures are last.
    pub fn rows(&self, is_plan: bool) -> Vec<[&str; 3]> {
        let entries = self.by_outcome().into_iter();
        entries
            .map(|entry| {
                [
                    &entry.subject.name,
                    entry.outcome.text(is_plan),
                    &entry.reason,
                ]
            })
            .collect()
    }

    /// Returns the report of a dry run as a plan, with one step for each of its [rows](Self::rows).
    pub fn plan(&self) -> Plan {
        let mut plan = Plan {
            warnings: self.warnings.clone(),
            ..Plan::default()
        };
        for entry in self.by_outcome() {
            let Entry {
                subject,
                outcome,
                reason,
            } = entry;
            let mut message = format!("{} {}", outcome.text(true), subject.name);
            if !reason.is_empty() {
                message.push_str(&format!(": {reason}"));
            }
            plan.steps
                .push(Step::new(outcome.action(), subject.object.clone(), message));

            // Restoring a volume stops its pods, and replaces its present data.
            if let (Outcome::Restored, Some(claim)) = (outcome, &subject.claim) {
                let impact = Impact::new(claim, &format!("it is restored {reason}"));
                plan.interruptions.push(impact.clone());
                plan.data_loss.push(impact);
            }
        }
        plan
    }

    /// Returns the number of entries with each outcome: `restored 3, kept 1, left out 0, failed 0`.
    pub fn totals(&self, is_plan: bool) -> String {
        let total = |outcome: Outcome| {
            let count = self
                .entries
                .values()
                .filter(|entry| entry.outcome == outcome)
                .count();
            format!("{} {count}", outcome.text(is_plan))
        };
        [
            Outcome::Restored,
            Outcome::Kept,
            Outcome::LeftOut,
            Outcome::Failed,
        ]
        .map(total)
        .join(", ")
    }

    fn by_outcome(&self) -> Vec<&Entry> {
        let mut entries: Vec<_> = self.entries.values().collect();
        entries.sort_by_key(|entry| entry.outcome);
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_claims_that_get_the_data_of_the_backup_lose_theirs() {
        let mut report = Report::default();
        let claim = Object::new("PersistentVolumeClaim", "shop", "new");
        report.set(
            Subject::object("persistentvolumeclaims/new".to_owned(), claim),
            Outcome::Restored,
            "",
        );
        report.set(
            Subject::data("a", "shop/db"),
            Outcome::Restored,
            "on node n",
        );
        report.set(
            Subject::data("b", "shop/files"),
            Outcome::Kept,
            "node n has its file",
        );
        report.set(Subject::data("c", "c"), Outcome::Restored, "on node n");
        report.set(
            Subject::data("d", "shop/logs"),
            Outcome::Failed,
            "it does not fit",
        );
        report.set(
            Subject::image("shop/web"),
            Outcome::LeftOut,
            "it no longer exists",
        );

        let plan = report.plan();
        let expected = [
            "leave out image shop/web: it no longer exists",
            "keep volume b of shop/files: node n has its file",
            "restore persistentvolumeclaims/new",
            "restore volume a of shop/db: on node n",
            "restore volume c of c: on node n",
            "fail volume d of shop/logs: it does not fit",
            "interruption: PersistentVolumeClaim/db in namespace shop: it is restored on node n",
            "data loss: PersistentVolumeClaim/db in namespace shop: it is restored on node n",
        ];
        assert_eq!(plan.lines(), expected);
        assert_eq!(plan.steps[0].action, Action::Skip);
        assert_eq!(plan.steps[0].object, Object::new("Image", "shop", "web"));
        assert_eq!(
            report.rows(true)[3],
            ["volume a of shop/db", "restore", "on node n"]
        );
    }
}
