//! Section about the receivers of alerts.

use explain_types::alerts::Record;

use crate::status::observation::{ALERTS, Observation, Reading};
use crate::status::report::Section;

/// Shows how many alerts fire, and where they go.
pub fn section(observation: &Observation) -> Reading<Section> {
    let Some(record) = observation.record::<Record>(ALERTS)? else {
        return Ok(Section::new("none configured", Vec::new()));
    };

    let summary = match (record.receivers.join(", "), record.silences) {
        (receivers, _) if receivers.is_empty() => "no receiver".to_owned(),
        (receivers, 0) => format!("{} firing, to {receivers}", record.firing),
        (receivers, silences) => format!(
            "{} firing, to {receivers}; silences: {silences}",
            record.firing
        ),
    };
    let is_neutral = record.firing > 0 || record.silences > 0;
    Ok(Section {
        is_neutral,
        ..Section::new(summary, super::findings(observation, "alerts"))
    })
}
