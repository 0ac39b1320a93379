//! Question and answer: `spec` and `status` of an `Explanation` in the API group `orlop.dev`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::finding::{Finding, Verdict};
use crate::fix::Fix;
use crate::object_id::ObjectId;
use crate::permission::Permission;
use crate::replica::{PROTECTION_REASONS, Replica};

/// Path to which an `Explanation` is posted.
pub const PATH: &str = "/apis/orlop.dev/v1/explanations";
/// Maximum number of fixes that are shown, and applied.
pub const MAX_FIXES: usize = 3;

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
    /// Whether a list of problems is to have a [`Summary`]. With a namespace, it then includes the nodes and the control
    /// plane, if the caller may list nodes.
    pub with_summary: bool,
    /// Number of a revision of an App or a Deployment, to ask why that has failed, and not how the object is now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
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
    /// Health of the single objects, if the question asks for it. Servers of earlier releases send none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub summary: Option<Summary>,
}

/// The findings from which the problems were derived, for `orlop status` and the web page.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Summary {
    /// Numbers of objects by their kind, without custom kinds and those that the caller may not list.
    pub counts: BTreeMap<String, Count>,
    /// Findings about the counted objects that are not healthy, and all about the parts of the cluster that are no objects.
    /// Each has only its first root cause, without evidence. The worst is first.
    pub findings: Vec<Finding>,
    /// The same about pods, including those for which a workload stands.
    pub pods: Vec<Finding>,
    /// Number of further findings, which were left out.
    pub omitted: usize,
    /// Whether nodes were asked about only some pods, because there are too many.
    pub is_sampled: bool,
    /// Replicated volumes of the claims that were checked. The worst is first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<Replica>,
}

/// Objects of one kind, without those for which their controller stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Count {
    /// Number of objects.
    pub total: usize,
    /// Number of those that were checked, and are healthy or have only notices.
    pub ready: usize,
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
    /// Host names of the first routes that are broken because of it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<String>,
    /// Whether its cause is in a preview, or is the planned absence of a host. It then sends no alert, and delays no reboot.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_tolerated: bool,
}

// === impl Answer ===

impl Answer {
    /// Whether the summary has a finding about an upgrade.
    pub fn has_upgrade(&self) -> bool {
        self.summary
            .iter()
            .flat_map(|summary| &summary.findings)
            .any(|finding| finding.object.kind == "Upgrade")
    }

    /// Whether all was checked, and nothing is broken, unknown or starting, apart from tolerated problems and those with
    /// the reason `except`.
    ///
    /// A claim that is not protected does not count: that can last, and a claim without a replica
    /// would not count either.
    pub fn is_settled(&self, except: &str) -> bool {
        let is_bad = |problem: &Problem| {
            problem.verdict >= Verdict::Unknown
                && !problem.is_tolerated
                && problem.cause.reason != except
                && !PROTECTION_REASONS.contains(&problem.cause.reason.as_str())
        };
        let is_quiet = |summary: &Summary| {
            summary.omitted == 0
                && summary
                    .findings
                    .iter()
                    .all(|finding| finding.verdict != Verdict::Starting)
        };
        let is_complete = self.omitted_problems == 0
            && self.unchecked_namespaces.is_empty()
            && self.missing_permissions.is_empty();
        is_complete
            && self.summary.as_ref().is_some_and(is_quiet)
            && !self.problems.iter().any(is_bad)
    }

    /// Returns the fix to recommend for each root cause of the findings, without duplicates.
    ///
    /// It is the first one with requests, from the root cause upwards, or else the first advice.
    pub fn recommended_fixes(&self) -> Vec<&Fix> {
        let mut recommended: Vec<&Fix> = Vec::new();
        for chain in self.findings.iter().flat_map(Finding::chains) {
            let fixes = || {
                chain
                    .iter()
                    .rev()
                    .copied()
                    .flat_map(|finding| &finding.fixes)
            };
            let best = fixes()
                .find(|fix| !fix.requests.is_empty())
                .or_else(|| fixes().next());
            let is_same = |a: &Fix, b: &Fix| {
                a.writes == b.writes && (!a.writes.is_empty() || a.summary == b.summary)
            };
            if let Some(fix) =
                best.filter(|fix| !recommended.iter().any(|known| is_same(known, fix)))
            {
                recommended.push(fix);
            }
        }
        recommended
    }

    /// Returns the fixes that `orlop why --fix` applies: the shown ones that have requests, and fit together.
    pub fn applicable_fixes(&self) -> Vec<&Fix> {
        let mut fixes: Vec<&Fix> = Vec::new();
        for fix in self.recommended_fixes().into_iter().take(MAX_FIXES) {
            let mut earlier = fixes.iter().flat_map(|fix| &fix.requests);
            let conflicts = earlier.any(|earlier| {
                fix.requests
                    .iter()
                    .any(|request| request.conflicts_with(earlier))
            });
            if !fix.requests.is_empty() && !conflicts {
                fixes.push(fix);
            }
        }
        fixes
    }
}

#[test]
fn unknown_and_starting_are_not_settled() {
    let answer = |verdict, is_tolerated| Answer {
        problems: vec![Problem {
            verdict,
            is_tolerated,
            ..Problem::default()
        }],
        summary: Some(Summary {
            findings: vec![Finding {
                verdict,
                ..Finding::default()
            }],
            ..Summary::default()
        }),
        ..Answer::default()
    };
    assert!(answer(Verdict::Notice, false).is_settled("A"));
    assert!(answer(Verdict::Broken, true).is_settled("A"));
    assert!(!answer(Verdict::Unknown, false).is_settled("A"));
    assert!(!answer(Verdict::Starting, false).is_settled("A"));
    assert!(!Answer::default().is_settled("A"));

    let mut broken = answer(Verdict::Broken, false);
    broken.problems[0].cause.reason = crate::replica::UNPROTECTED.to_owned();
    assert!(broken.is_settled("A"));
    broken.problems[0].cause.reason = crate::replica::DAMAGED.to_owned();
    assert!(!broken.is_settled("A"));
}
