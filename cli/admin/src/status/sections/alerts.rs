//! Section about the receivers of alerts.

use explain_types::alerts::Record;

use crate::status::observation::{ALERTS, Observation, Reading};
use crate::status::report::{Finding, Health, Section};

/// Shows what keeps alerts from being sent.
pub fn check(observation: &Observation) -> Reading<Section> {
    let Some(record) = observation.record::<Record>(ALERTS)? else {
        return Ok(Section::new("none configured", Vec::new()));
    };
    let mut findings: Vec<Finding> =
        record.errors.iter().map(|error| Health::Problem.finding("AlertsFailing", error.as_str())).collect();
    if record.omitted > 0 {
        let message = format!("{} root causes get no alert, because there are too many", record.omitted);
        findings.push(Health::Warning.finding("TooManyAlerts", message));
    }
    let summary = if record.receivers.is_empty() {
        "no receiver".to_owned()
    } else {
        format!("{} firing, to {}", record.firing, record.receivers.join(", "))
    };
    Ok(Section::new(summary, findings))
}
