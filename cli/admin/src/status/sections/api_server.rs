//! Section about the API server that has answered.

use api::time::human_duration;
use jiff::SignedDuration;

use crate::status::observation::{Observation, Reading};
use crate::status::report::{Health, Section};

/// Difference between the clocks of this host and the server above which it is reported.
const MAX_CLOCK_OFFSET: SignedDuration = SignedDuration::from_secs(60);

/// Checks that the server is ready.
pub fn section(observation: &Observation) -> Reading<Section> {
    let server = &observation.server;
    let (state, finding) = match server.version.as_ref().and(server.failed_checks.as_ref()) {
        Ok(failed) if failed.is_empty() => ("ready".to_owned(), None),
        Ok(failed) => {
            let state = format!("not ready, failed checks: {}", failed.join(", "));
            (
                state.clone(),
                Some(Health::Problem.finding("NotReady", state)),
            )
        }
        Err(failure) => (
            format!("unknown: {}", failure.message),
            Some(failure.clone().into()),
        ),
    };
    let mut findings = Vec::from_iter(finding);
    if server.clock_offset.abs() > MAX_CLOCK_OFFSET {
        let direction = if server.clock_offset.is_positive() {
            "ahead of"
        } else {
            "behind"
        };
        let offset = human_duration(server.clock_offset.abs());
        let message = format!(
            "the clock of this host is {offset} {direction} the server's, which is used here"
        );
        findings.push(Health::Warning.finding("ClockOffset", message));
    }
    let version = server
        .version
        .as_ref()
        .map(|version| format!(" {version}"))
        .unwrap_or_default();
    Ok(Section::new(
        format!("{}{version}  {state}", observation.url),
        findings,
    ))
}
