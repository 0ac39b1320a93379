//! Section about recent events of the type Warning. They explain other findings, and do not affect the health.

use std::cmp::Reverse;

use jiff::SignedDuration;
use kubectl::describe::event;
use serde_json::Value;

use crate::status::fields::text_at;
use crate::status::observation::{Observation, Reading, WARNINGS};
use crate::status::report::Section;

/// Maximum age of the events to show.
const MAX_AGE: SignedDuration = SignedDuration::from_mins(15);
/// Maximum number of events to show.
const MAX_EVENTS: usize = 10;

/// Lists the latest warnings.
pub fn section(observation: &Observation) -> Reading<Section> {
    let is_recent =
        |warning: &&Value| observation.age(event::last_seen(warning).parse().ok()) < MAX_AGE;
    let mut recent: Vec<&Value> = observation
        .objects(WARNINGS)?
        .values()
        .filter(is_recent)
        .collect();
    recent.sort_by_key(|warning| Reverse(event::last_seen(warning)));
    let mut table = Vec::new();
    for warning in recent.iter().take(MAX_EVENTS) {
        let kind = text_at(warning, "/involvedObject/kind").to_lowercase();
        table.push(vec![
            event::age(warning, observation.server.now),
            format!("{kind}/{}", text_at(warning, "/involvedObject/name")),
            text_at(warning, "/reason").to_owned(),
            text_at(warning, "/message").trim().to_owned(),
        ]);
    }
    let mut count = "none".to_owned();
    if !recent.is_empty() {
        table.insert(
            0,
            ["AGE", "OBJECT", "REASON", "MESSAGE"]
                .map(str::to_owned)
                .to_vec(),
        );
        count = recent.len().to_string();
    }
    let counts = [("total", recent.len())].into();
    Ok(Section {
        counts,
        table,
        is_neutral: true,
        ..Section::new(format!("{count} in the last 15 minutes"), Vec::new())
    })
}
