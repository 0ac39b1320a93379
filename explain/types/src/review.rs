//! Question and answer: `spec` and `status` of an `Explanation` in the API group `orlop.dev`.

use serde::{Deserialize, Serialize};

use crate::finding::{Finding, Verdict};
use crate::fix::Fix;
use crate::object_id::ObjectId;
use crate::permission::Permission;

/// Path to which an `Explanation` is posted.
pub const PATH: &str = "/apis/orlop.dev/v1/explanations";

/// What a user wants to know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Question {
    /// Resource of the object as kubectl accepts it: `deploy`, `deployments.apps`. Empty to list the problems.
    pub resource: String,
    /// Name of the object.
    pub name: String,
    /// Namespace of the object, or of the problems. Empty for the problems of all namespaces.
    pub namespace: String,
    /// Destination of a connection to follow: `HOST:PORT` or a URL. May be empty.
    pub to: String,
    /// Whether to answer without reading logs.
    pub without_logs: bool,
}

/// Answer to a [`Question`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Answer {
    /// Worst verdict of the findings or problems.
    pub verdict: Verdict,
    /// Object that was asked about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<ObjectId>,
    /// Findings about the subject, worst first.
    pub findings: Vec<Finding>,
    /// Problems, if there is no subject. The worst is first.
    pub problems: Vec<Problem>,
    /// Number of further problems, which were left out.
    pub omitted_problems: usize,
    /// Namespaces whose objects needed too much work, so that only some were checked. An empty name stands for the
    /// cluster-scoped objects.
    pub unchecked_namespaces: Vec<String>,
    /// Permissions without which something could not be checked.
    pub missing_permissions: Vec<Permission>,
    /// Observations that could not be made, one line each.
    pub missing_observations: Vec<String>,
}

/// Root cause with its effects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Problem {
    /// Worst verdict of the affected objects.
    pub verdict: Verdict,
    /// Root cause, with the fixes of its whole chain.
    pub cause: Finding,
    /// Object of the root cause, or the workload of a pod. With the reason and field, it identifies the problem.
    pub source: ObjectId,
    /// Objects that do not work because of it.
    pub affected: Vec<ObjectId>,
    /// Number of further affected objects, which were left out.
    pub omitted_affected: usize,
}

// === impl Answer ===

impl Answer {
    /// Returns the fix to recommend for each root cause of the findings, without duplicates.
    ///
    /// It is the first one with requests, from the root cause upwards, or else the first advice.
    pub fn recommended_fixes(&self) -> Vec<&Fix> {
        let mut recommended: Vec<&Fix> = Vec::new();
        for chain in self.findings.iter().flat_map(Finding::chains) {
            let fixes = || chain.iter().rev().copied().flat_map(|finding| &finding.fixes);
            let best = fixes().find(|fix| !fix.requests.is_empty()).or_else(|| fixes().next());
            let is_same =
                |a: &Fix, b: &Fix| a.writes == b.writes && (!a.writes.is_empty() || a.summary == b.summary);
            if let Some(fix) = best.filter(|fix| !recommended.iter().any(|known| is_same(known, fix))) {
                recommended.push(fix);
            }
        }
        recommended
    }
}
