//! Bounds the findings about one object. They are copied into the findings about each object that depends on it.

use explain_types::Finding;
use serde_json::json;

/// Maximum number of findings, with all causes, about one object. Shared causes could multiply without a limit.
const MAX_FINDINGS: usize = 200;
/// Maximum number of findings above a root cause. Remembered findings can form a chain of any length, and functions
/// on findings are recursive. Clients decode only 128 levels of JSON.
const MAX_LEVELS: usize = 24;
/// Maximum size of a text. An answer shows less.
const MAX_TEXT_BYTES: usize = 4096;
/// Maximum size of the writes of a fix as JSON.
const MAX_WRITE_BYTES: usize = 32 * 1024;
/// Work of a byte that is kept until the answer is complete. So the limit of the work also limits the memory.
const WORK_PER_BYTE: usize = 16;

/// Cuts the findings to their limits, and charges for their memory. Root causes stay.
pub(super) fn apply(findings: &mut Vec<Finding>) {
    findings.truncate(MAX_FINDINGS);
    let mut left = MAX_FINDINGS;
    for finding in findings {
        limit_levels(finding, MAX_LEVELS);
        finding.visit_mut(&mut |finding| {
            left = left.saturating_sub(1);
            // One cause always stays, so that no effect looks like a root cause.
            if left == 0 && finding.causes.len() > 1 {
                finding.omitted_causes += finding.causes.len() - 1;
                finding.causes.truncate(1);
            }
            api::work::charge(limit_size(finding) * WORK_PER_BYTE);
        });
    }
}

/// Leaves out the findings between the first `levels` and the root causes.
fn limit_levels(finding: &mut Finding, levels: usize) {
    if levels > 1 {
        finding
            .causes
            .iter_mut()
            .for_each(|cause| limit_levels(cause, levels - 1));
    } else {
        let all = finding.causes.iter().flat_map(Finding::all);
        let roots: Vec<Finding> = all
            .filter(|cause| cause.causes.is_empty())
            .cloned()
            .collect();
        finding.causes = roots;
    }
}

/// Returns the size that remains, without the causes.
fn limit_size(finding: &mut Finding) -> usize {
    let mut bytes = size_of::<Finding>();
    for fix in &mut finding.fixes {
        let size = json!(fix.writes).to_string().len();
        if size > MAX_WRITE_BYTES {
            fix.writes = Vec::new();
            fix.caveat = "the change is too large to be shown".to_owned();
        }
        bytes += size.min(MAX_WRITE_BYTES) + fix.command.len();
        bytes += fix.changes.iter().map(String::len).sum::<usize>();
    }
    let summaries = finding.fixes.iter_mut().map(|fix| &mut fix.summary);
    let texts = [
        &mut finding.message,
        &mut finding.field,
        &mut finding.object.name,
    ];
    for text in texts
        .into_iter()
        .chain(&mut finding.evidence)
        .chain(summaries)
    {
        if text.len() > MAX_TEXT_BYTES {
            *text = text.chars().take(MAX_TEXT_BYTES / 4).collect();
        }
        bytes += text.len();
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use explain_types::ObjectId;
    use explain_types::fix::Fix;

    #[test]
    fn a_chain_of_any_length_stays_short_and_keeps_its_root_cause() {
        let mut findings = vec![Finding::broken("Root", ObjectId::default(), "is wrong")];
        for _ in 0..1000 {
            findings =
                vec![Finding::broken("Effect", ObjectId::default(), "fails").because(findings)];
            apply(&mut findings);
        }
        let chain = findings[0].all();
        assert_eq!(
            (chain.len(), chain[MAX_LEVELS].reason.as_str()),
            (MAX_LEVELS + 1, "Root")
        );
    }

    #[test]
    fn large_values_are_not_kept() {
        let large = "ä".repeat(MAX_WRITE_BYTES);
        let fix = Fix::guess("copy it").set(ObjectId::default(), "data.a", large.as_str());
        let mut findings = vec![Finding::broken("Wrong", ObjectId::default(), large).fix(fix)];
        apply(&mut findings);
        assert!(
            findings[0].message.len() <= MAX_TEXT_BYTES && findings[0].fixes[0].writes.is_empty()
        );
    }
}
