//! Collects the health of the single objects while the problems are listed.

use std::cmp::Reverse;

use explain_types::review::Summary;
use explain_types::{Finding, Fix, ObjectId, Verdict};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};

use crate::context::Context;
use crate::kinds::volumes::replicas;

/// Maximum number of findings about objects, of those about pods, and of replicas.
const MAX_FINDINGS: usize = 1000;

/// Adds the findings about an object that was checked.
pub(super) fn add(cx: &Context<'_>, summary: &mut Summary, id: &ObjectId, findings: &[Finding]) {
    if id.is::<PersistentVolumeClaim>() {
        summary.replicas.extend(replicas::state(cx, id));
    }

    let is_ready = findings
        .iter()
        .all(|finding| matches!(finding.verdict, Verdict::Healthy | Verdict::Notice));
    if let Some(count) = summary.counts.get_mut(&id.kind) {
        count.ready += usize::from(is_ready);
    }

    for finding in findings
        .iter()
        .filter(|finding| finding.verdict != Verdict::Healthy)
        .map(shortened)
    {
        // It can be about the object's template, or about what the object refers to.
        if finding.object == *id {
            summary.findings.push(finding);
        } else {
            let effect = Finding::new(finding.verdict, &finding.reason, id.clone(), "is affected");
            summary.findings.push(shortened(&effect.because([finding])));
        }
    }
}

/// Adds the pods, and applies the limits.
pub(super) fn finish(cx: &Context<'_>, mut summary: Summary) -> Summary {
    summary.pods = cx
        .worst_findings(|id| id.is::<Pod>() || id.is::<Job>())
        .iter()
        .map(shortened)
        .collect();

    for findings in [&mut summary.findings, &mut summary.pods] {
        findings.sort_by_key(|finding| Reverse(finding.verdict));
        summary.omitted += findings.len().saturating_sub(MAX_FINDINGS);
        findings.truncate(MAX_FINDINGS);
    }

    summary
        .replicas
        .sort_by_key(|replica| (replica.state, replica.is_protected()));
    summary.replicas.truncate(MAX_FINDINGS);
    summary
}

/// Returns a finding with only its first root cause, and the sentence of its first fix.
pub(super) fn shortened(finding: &Finding) -> Finding {
    let statement = |finding: &Finding| {
        Finding::new(
            finding.verdict,
            &finding.reason,
            finding.object.clone(),
            &finding.message,
        )
    };
    let root = std::iter::successors(finding.causes.first(), |cause| cause.causes.first()).last();

    Finding {
        causes: root.map(statement).into_iter().collect(),
        fixes: finding
            .fixes
            .first()
            .map(|fix| Fix::guess(&fix.summary))
            .into_iter()
            .collect(),
        ..statement(finding)
    }
}
