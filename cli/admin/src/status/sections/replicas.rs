//! Section about replicated volumes: their nodes, and how far each replica is behind.

use explain_types::review::Count;

use crate::status::observation::{Observation, Reading};
use crate::status::report::Section;

/// Key of the section.
pub const KEY: &str = "replicas";
/// Maximum number of volumes to list. The worst come first.
const MAX_ROWS: usize = 10;

/// Lists the replicated volumes.
pub fn section(observation: &Observation) -> Reading<Section> {
    // Other sections say why the server has not answered. Most clusters have no replica.
    let Ok(summary) = observation.summary() else {
        return Ok(Section::counting(Count::default(), "", Vec::new()));
    };

    let all = &summary.replicas;
    let ready = all.iter().filter(|replica| replica.is_protected()).count();
    let count = Count {
        total: all.len(),
        ready,
    };
    let mut section = Section::counting(count, "current", super::findings(observation, KEY));

    section.table = all
        .iter()
        .take(MAX_ROWS)
        .map(|replica| vec![replica.line()])
        .collect();
    if all.len() > MAX_ROWS {
        section.table.push(vec![format!(
            "and {} more; -o json lists all",
            all.len() - MAX_ROWS
        )]);
    }
    Ok(Section {
        volumes: Some(all.clone()),
        is_neutral: ready < all.len(),
        ..section
    })
}
