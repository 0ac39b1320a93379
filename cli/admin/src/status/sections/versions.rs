//! Section about the versions of the hosts, and an upgrade that is in progress.

use std::collections::BTreeSet;

use crate::status::observation::{Cause, Observation, Reading};
use crate::status::report::Section;

/// Maximum number of hosts to list.
const MAX_ROWS: usize = 20;

/// Shows the releases, and the hosts that an upgrade has not reached.
pub fn section(observation: &Observation) -> Reading<Section> {
    let cluster = match &observation.server.versions {
        Err(failure) if failure.cause == Cause::NotFound => {
            return Ok(Section::new("not reported", Vec::new()));
        }
        versions => versions.as_ref().map_err(Clone::clone)?,
    };
    let builds = || {
        cluster
            .hosts
            .values()
            .filter_map(|host| Some(&host.report.as_ref()?.build))
    };
    let releases: BTreeSet<&str> = builds().map(|build| build.release.as_str()).collect();
    if releases.is_empty() {
        return Ok(Section::new("not reported", Vec::new()));
    }

    let summary = format!(
        "{}, cluster version {}",
        Vec::from_iter(releases).join(" and "),
        cluster.version
    );
    let row = |(name, phase): (&str, _)| {
        vec![
            name.to_owned(),
            crate::upgrade::state(phase, cluster.has_failed()),
        ]
    };
    let table = cluster
        .pending()
        .into_iter()
        .take(MAX_ROWS)
        .map(row)
        .collect();
    Ok(Section {
        table,
        ..Section::new(summary, super::findings(observation, "versions"))
    })
}
