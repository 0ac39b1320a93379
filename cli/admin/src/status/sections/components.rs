//! Section about the scheduler and the controller manager.

use explain_types::{Finding, Verdict};

use crate::status::observation::{Observation, Reading};
use crate::status::report::Section;

/// Shows where the components run.
pub fn section(observation: &Observation) -> Reading<Section> {
    let state = |finding: &Finding| match finding.verdict {
        Verdict::Healthy => format!("{} {}", finding.object.name, finding.message),
        Verdict::Broken => format!("{} is not running", finding.object.name),
        _ => format!("{} is unknown", finding.object.name),
    };
    let states: Vec<String> = super::found(observation, "components")?
        .into_iter()
        .map(state)
        .collect();
    if states.is_empty() {
        return Err(super::forbidden("the components"));
    }

    Ok(Section::new(
        states.join(", "),
        super::findings(observation, "components"),
    ))
}
