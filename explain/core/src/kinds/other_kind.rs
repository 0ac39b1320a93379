//! Kinds without an explanation of their own, such as custom resources: what their conditions say.

use explain_types::{Finding, ObjectId, Verdict};
use serde_json::Value;

use crate::context::{Context, ExplainResult};

/// Types of conditions that are true if an object works.
const SUMMARY_CONDITIONS: [&str; 6] = [
    "Ready",
    "Available",
    "Established",
    "Programmed",
    "Accepted",
    "ResolvedRefs",
];

pub fn explain(cx: &Context<'_>, id: &ObjectId, object: &Value) -> ExplainResult {
    // Policies of Gateway API have conditions for each Gateway (GEP-713).
    let ancestors = object["status"]["ancestors"]
        .as_array()
        .into_iter()
        .flatten();
    let statuses = std::iter::once(&object["status"]).chain(ancestors);
    let conditions = statuses
        .filter_map(|status| status["conditions"].as_array())
        .flatten();
    let conditions = conditions.filter(|condition| {
        SUMMARY_CONDITIONS
            .iter()
            .any(|name| condition["type"] == *name)
    });
    let mut findings: Vec<Finding> = conditions
        .map(|condition| of_condition(id, object, condition))
        .collect();
    if findings.is_empty() {
        let has_status = cx
            .resource(&id.group, &id.kind)
            .is_some_and(|resource| resource.has_status());
        findings.push(if has_status {
            let message = "exists, but has no condition that says whether it works";
            Finding::unknown("NoConditions", id.clone(), message)
        } else {
            Finding::healthy(
                "Exists",
                id.clone(),
                "exists; objects of its kind have no status",
            )
        });
    }
    Ok(findings)
}

fn of_condition(id: &ObjectId, object: &Value, condition: &Value) -> Finding {
    let text = |field: &str| condition[field].as_str().unwrap_or_default();
    let generations = condition["observedGeneration"]
        .as_i64()
        .zip(object["metadata"]["generation"].as_i64());
    if generations.is_some_and(|(observed, current)| observed < current) {
        let message = "has a change that its controller has not processed";
        return Finding::unknown("NotObserved", id.clone(), message);
    }
    let (verdict, reason) = match text("status") {
        "True" => (Verdict::Healthy, "ConditionTrue"),
        "False" => (Verdict::Broken, "ConditionFalse"),
        _ => (Verdict::Unknown, "ConditionUnknown"),
    };
    // Alerts leave out the evidence, because the text of an operator can quote anything. The reason is one word.
    let why = if text("reason").is_empty() {
        String::new()
    } else {
        format!(" ({})", text("reason"))
    };
    let message = format!("has the condition {}={}{why}", text("type"), text("status"));
    let details: Vec<&str> = [text("reason"), text("message")]
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect();
    let evidence = (!details.is_empty()).then(|| details.join(": "));
    Finding::new(verdict, reason, id.clone(), message).with_evidence(evidence)
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/other_kind.txt"));
}
