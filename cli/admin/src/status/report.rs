//! Result of `orlop status`: sections with findings, the exit status, and the JSON format.

use std::collections::BTreeMap;

use explain_types::network::Pair;
use explain_types::replica::Replica;
use explain_types::review::Count;
use explain_types::{ObjectId, Verdict};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::observation::ReadFailure;

/// Version of the JSON format. It changes only if a field is removed or gets another meaning.
const FORMAT_VERSION: u32 = 1;

/// Health of an object, a section or the cluster, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, derive_more::Display)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Health {
    /// Observed to work.
    Healthy,
    /// Works, but deserves attention.
    Warning,
    /// Not ready, but expected to become so without help.
    Progressing,
    /// Could not be observed.
    Unknown,
    /// Does not work, or is about to fail.
    Problem,
}

/// Something that is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Severity.
    pub health: Health,
    /// Cause in one word, for programs.
    pub reason: String,
    /// Explanation for the user.
    pub message: String,
    /// Kind of the affected object; empty if the finding is about the whole section.
    pub kind: String,
    /// Namespace of the object, or empty.
    pub namespace: String,
    /// Name of the object, or empty.
    pub name: String,
}

/// Health of one part of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Section {
    /// One line for the user.
    pub summary: String,
    /// Numbers for programs. What is unknown is missing.
    pub counts: BTreeMap<&'static str, usize>,
    /// Rows of details, which only the text format has.
    pub table: Vec<Vec<String>>,
    /// Everything that is not healthy.
    pub findings: Vec<Finding>,
    /// Paths between nodes, for programs. Only the section about the network has them.
    pub pairs: Option<Vec<Pair>>,
    /// Replicated volumes, for programs. Only the section about replicas has them.
    pub volumes: Option<Vec<Replica>>,
    /// Whether the summary is no good news even without a finding, such as the number of firing alerts.
    pub is_neutral: bool,
}

/// Section with its names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedSection {
    /// Key in the JSON format.
    pub key: &'static str,
    /// Title in the text format.
    pub title: &'static str,
    /// Contents.
    pub section: Section,
}

/// Health of the cluster.
#[derive(Clone, Debug)]
pub struct Report {
    /// Time of the observation, on the server's clock.
    pub time: Timestamp,
    /// Sections, in the order of the text format.
    pub sections: Vec<NamedSection>,
}

// === impl Health ===

impl Health {
    /// Returns the exit status. All commands use 1 for errors and 2 for invalid flags.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Healthy | Self::Warning | Self::Progressing => 0,
            Self::Unknown => 3,
            Self::Problem => 4,
        }
    }

    /// Returns a finding with this health, about the whole section.
    pub fn finding(self, reason: &str, message: impl Into<String>) -> Finding {
        let (kind, namespace, name) = Default::default();
        Finding {
            health: self,
            reason: reason.to_owned(),
            message: message.into(),
            kind,
            namespace,
            name,
        }
    }
}

impl From<Verdict> for Health {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Healthy => Self::Healthy,
            Verdict::Notice => Self::Warning,
            Verdict::Starting => Self::Progressing,
            Verdict::Unknown => Self::Unknown,
            Verdict::Broken => Self::Problem,
        }
    }
}

// === impl Finding ===

impl Finding {
    /// Returns the same finding about an object.
    pub fn about(self, id: &ObjectId) -> Self {
        Self {
            kind: id.kind.clone(),
            namespace: id.namespace.clone(),
            name: id.name.clone(),
            ..self
        }
    }
}

impl From<&explain_types::Finding> for Finding {
    /// Returns a finding of a summary as one line.
    fn from(found: &explain_types::Finding) -> Self {
        let message = match found.causes.first() {
            Some(cause) => format!("{}: {} {}", found.message, cause.object, cause.message),
            None => found.message.clone(),
        };
        Health::from(found.verdict)
            .finding(&found.reason, message)
            .about(&found.object)
    }
}

impl From<ReadFailure> for Finding {
    fn from(failure: ReadFailure) -> Self {
        Health::Unknown.finding(&format!("{:?}", failure.cause), failure.message)
    }
}

// === impl Section ===

impl Section {
    /// Returns a section without details.
    pub fn new(summary: impl Into<String>, findings: Vec<Finding>) -> Self {
        Self {
            summary: summary.into(),
            findings,
            ..Self::default()
        }
    }

    /// Returns a section whose input could not be read.
    pub fn unknown(failure: ReadFailure) -> Self {
        Self::new(
            format!("unknown: {}", failure.message),
            vec![failure.into()],
        )
    }

    /// Returns a section that counts objects, such as `2 of 3 ready`.
    pub fn counting(
        Count { ready, total }: Count,
        ready_word: &str,
        findings: Vec<Finding>,
    ) -> Self {
        let summary = if total == 0 {
            "none".to_owned()
        } else {
            format!("{ready} of {total} {ready_word}")
        };
        Self {
            counts: [("ready", ready), ("total", total)].into(),
            ..Self::new(summary, findings)
        }
    }

    /// Returns the health to mark it with; `None` if a green mark would mislead.
    pub fn mark(&self) -> Option<Health> {
        let is_neutral = self.is_neutral || self.summary.starts_with("none");
        (!is_neutral || !self.findings.is_empty()).then(|| self.health())
    }

    /// Returns the health of the worst finding.
    pub fn health(&self) -> Health {
        self.findings
            .iter()
            .map(|finding| finding.health)
            .max()
            .unwrap_or(Health::Healthy)
    }
}

// === impl Report ===

impl Report {
    /// Returns the health of the worst section.
    pub fn health(&self) -> Health {
        self.sections
            .iter()
            .map(|named| named.section.health())
            .max()
            .unwrap_or(Health::Unknown)
    }

    /// Returns the sections without the paths between nodes and the replicas, whose times change constantly.
    pub fn steady_sections(&self) -> Vec<NamedSection> {
        let mut sections = self.sections.clone();
        for NamedSection { section, .. } in &mut sections {
            if section.pairs.take().is_some() || section.volumes.take().is_some() {
                section.table.clear();
            }
        }
        sections
    }

    /// Returns the document of `-o json`.
    pub fn to_json(&self) -> Value {
        let section = |NamedSection { key, section, .. }: &NamedSection| {
            let mut value = json!({
                "health": section.health(),
                "summary": section.summary,
                "counts": section.counts,
                "findings": section.findings,
            });
            if let Some(pairs) = &section.pairs {
                value["pairs"] = json!(pairs);
            }
            if let Some(volumes) = &section.volumes {
                value["volumes"] = json!(volumes);
            }
            ((*key).to_owned(), value)
        };
        json!({
            "version": FORMAT_VERSION,
            "time": api::time::format(self.time),
            "health": self.health(),
            "sections": self.sections.iter().map(section).collect::<Map<_, _>>(),
        })
    }
}
