//! The sender of alerts: what keeps its messages from their receivers. Those that work are told about the others.

use explain_types::alerts::{NAME, Record};
use explain_types::{Finding, Fix, ObjectId};

use crate::context::Context;

pub fn check(cx: &Context<'_>) -> Vec<Finding> {
    let id = ObjectId::part("Alerting", "receivers");
    let record = match cx.record::<Record>(NAME) {
        Ok(Some(record)) => record,
        Ok(None) => return Vec::new(),
        Err(error) => return vec![error.finding(id)],
    };

    let mut findings = Vec::new();
    if let Some((first, others)) = record.errors.split_first() {
        let fix =
            Fix::guess("remove the cause, and test the receivers").command("orlop alerts test");
        let finding = Finding::broken(
            "AlertsFailing",
            id.clone(),
            format!("may miss alerts: {first}"),
        )
        .fix(fix);
        findings.push(Finding {
            evidence: others.to_vec(),
            ..finding
        });
    }
    if record.omitted > 0 {
        let message = format!(
            "is not told of {} root causes, because there are too many",
            record.omitted
        );
        findings.push(Finding::notice("TooManyAlerts", id, message));
    }
    findings
}
