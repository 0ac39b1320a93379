//! Findings: statements about objects, each with its evidence, causes and fixes.

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::fix::Fix;
use crate::object_id::ObjectId;

/// Start of evidence that quotes the output of a build. A question that excludes logs excludes it too.
pub const OUTPUT_PREFIX: &str = "output: ";
/// Maximum number of different causes of one finding.
const MAX_CAUSES: usize = 8;

/// State of an object. A greater verdict is worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Verdict {
    /// It does what its spec says.
    Healthy,
    /// It does not work yet, and nothing suggests that it will not.
    Starting,
    /// It works, but probably not as its owner expects: a paused rollout, a throttled container.
    Notice,
    /// Something that is needed for a verdict cannot be read or observed.
    #[default]
    Unknown,
    /// It does not work, and will not without a change.
    Broken,
}

/// Statement about an object. With its causes it is a tree, whose leaves are the root causes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Finding {
    /// How bad it is.
    pub verdict: Verdict,
    /// Identifier in UpperCamelCase, like the reason of a condition. It contains no names or numbers.
    pub reason: String,
    /// Object that the statement is about.
    pub object: ObjectId,
    /// Path of the responsible field, such as `spec.ports[0].targetPort`; may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub field: String,
    /// Rest of a sentence that starts with the object, without a full stop: `has no ready endpoints`.
    pub message: String,
    /// Facts that support the statement, one line each. The most important is first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub evidence: Vec<String>,
    /// Findings that lead to this one. The worst is first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Finding>,
    /// Alternative fixes. The cheapest is first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fixes: Vec<Fix>,
    /// Number of other pods with the same finding.
    pub similar: usize,
    /// Number of further causes, which were left out.
    pub omitted_causes: usize,
}

// === impl Verdict ===

impl Verdict {
    /// Returns the worst verdict of the findings; `Healthy` if there are none.
    pub fn of(findings: &[Finding]) -> Self {
        findings
            .iter()
            .map(|finding| finding.verdict)
            .max()
            .unwrap_or(Self::Healthy)
    }
}

// === impl Finding ===

impl Finding {
    /// Returns a finding without evidence, causes and fixes.
    pub fn new(
        verdict: Verdict,
        reason: &str,
        object: ObjectId,
        message: impl Into<String>,
    ) -> Self {
        Self {
            verdict,
            reason: reason.into(),
            object,
            message: message.into(),
            ..Self::default()
        }
    }

    /// Returns a finding with [`Verdict::Healthy`].
    pub fn healthy(reason: &str, object: ObjectId, message: impl Into<String>) -> Self {
        Self::new(Verdict::Healthy, reason, object, message)
    }

    /// Returns a finding with [`Verdict::Starting`].
    pub fn starting(reason: &str, object: ObjectId, message: impl Into<String>) -> Self {
        Self::new(Verdict::Starting, reason, object, message)
    }

    /// Returns a finding with [`Verdict::Notice`].
    pub fn notice(reason: &str, object: ObjectId, message: impl Into<String>) -> Self {
        Self::new(Verdict::Notice, reason, object, message)
    }

    /// Returns a finding with [`Verdict::Unknown`]. The message says what is missing.
    pub fn unknown(reason: &str, object: ObjectId, message: impl Into<String>) -> Self {
        Self::new(Verdict::Unknown, reason, object, message)
    }

    /// Returns a finding with [`Verdict::Broken`].
    pub fn broken(reason: &str, object: ObjectId, message: impl Into<String>) -> Self {
        Self::new(Verdict::Broken, reason, object, message)
    }

    /// Returns a finding that is as bad as its worst cause, and [`Verdict::Starting`] without any.
    pub fn waiting(
        reason: &str,
        object: ObjectId,
        message: impl Into<String>,
        causes: Vec<Finding>,
    ) -> Self {
        Self::new(
            Verdict::of(&causes).max(Verdict::Starting),
            reason,
            object,
            message,
        )
        .because(causes)
    }

    /// Names the responsible field.
    #[must_use]
    pub fn field(mut self, path: impl Into<String>) -> Self {
        self.field = path.into();
        self
    }

    /// Adds a line of evidence.
    #[must_use]
    pub fn evidence(mut self, line: impl Into<String>) -> Self {
        self.evidence.push(line.into());
        self
    }

    /// Adds lines of evidence.
    #[must_use]
    pub fn with_evidence(mut self, lines: impl IntoIterator<Item = String>) -> Self {
        self.evidence.extend(lines);
        self
    }

    /// Adds an alternative fix.
    #[must_use]
    pub fn fix(mut self, fix: Fix) -> Self {
        self.fixes.push(fix);
        self
    }

    /// Adds an alternative fix, if there is one.
    #[must_use]
    pub fn optional_fix(mut self, fix: Option<Fix>) -> Self {
        self.fixes.extend(fix);
        self
    }

    /// Adds an alternative fix, with a write that sets the responsible [field](Finding::field) to `value`.
    #[must_use]
    pub fn fix_field(self, fix: Fix, value: impl Into<Value>) -> Self {
        let fix = fix.set(self.object.clone(), self.field.as_str(), value);
        self.fix(fix)
    }

    /// Adds a [`Fix::guess`] without writes.
    #[must_use]
    pub fn advice(self, summary: impl Into<String>) -> Self {
        self.fix(Fix::guess(summary))
    }

    /// Adds causes. Healthy findings are ignored, and equal findings about several pods become one.
    #[must_use]
    pub fn because(mut self, causes: impl IntoIterator<Item = Finding>) -> Self {
        for cause in causes
            .into_iter()
            .filter(|cause| cause.verdict != Verdict::Healthy)
        {
            self.add_cause(cause);
        }
        self
    }

    /// Returns each path from this finding to a root cause.
    pub fn chains(&self) -> Vec<Vec<&Finding>> {
        if self.causes.is_empty() {
            return vec![vec![self]];
        }
        let tails = self.causes.iter().flat_map(Finding::chains);
        tails
            .map(|tail| std::iter::once(self).chain(tail).collect())
            .collect()
    }

    /// Returns this finding and all its causes, each before its own causes.
    pub fn all(&self) -> Vec<&Finding> {
        std::iter::once(self)
            .chain(self.causes.iter().flat_map(Finding::all))
            .collect()
    }

    /// Calls `change` with this finding and all its causes.
    pub fn visit_mut(&mut self, change: &mut dyn FnMut(&mut Finding)) {
        change(self);
        for cause in &mut self.causes {
            cause.visit_mut(change);
        }
    }

    fn add_cause(&mut self, cause: Finding) {
        if let Some(known) = self.causes.iter_mut().find(|known| known.is_like(&cause)) {
            if known.object != cause.object {
                known.similar += 1 + cause.similar;
            }
            return;
        }
        let position = self
            .causes
            .partition_point(|known| known.verdict >= cause.verdict);
        self.causes.insert(position, cause);
        if self.causes.len() > MAX_CAUSES {
            self.causes.pop();
            self.omitted_causes += 1;
        }
    }

    fn is_like(&self, other: &Finding) -> bool {
        let same_subject = if self.object == other.object {
            self.message == other.message
        } else {
            self.object.is::<Pod>() && other.object.is::<Pod>()
        };
        same_subject
            && (self.verdict, &self.reason, &self.field)
                == (other.verdict, &other.reason, &other.field)
            && self.causes.len() == other.causes.len()
            && self
                .causes
                .iter()
                .zip(&other.causes)
                .all(|(own, other)| own.is_like(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_findings_about_pods_become_one_and_the_worst_is_first() {
        let pod = |name| ObjectId::named::<Pod>("shop", name);
        let finding = Finding::broken("Unavailable", ObjectId::default(), "is down").because([
            Finding::healthy("Ready", pod("a"), "is ready"),
            Finding::starting("Pulling", pod("b"), "pulls"),
            Finding::broken("Crashes", pod("c"), "has crashed 3 times"),
            Finding::broken("Crashes", pod("d"), "has crashed 4 times"),
        ]);
        let causes: Vec<_> = finding
            .causes
            .iter()
            .map(|cause| (&*cause.object.name, cause.similar))
            .collect();
        assert_eq!(causes, [("c", 1), ("b", 0)]);
    }
}
