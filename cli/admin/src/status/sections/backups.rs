//! Section about scheduled backups, and the last good backup of each claim.

use admin_types::leader_records::BackupRecord;
use api::time::human_duration;
use backup_core::{condition, selection};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde::Deserialize as _;

use crate::status::fields::text_at;
use crate::status::observation::{BACKUPS, CLAIMS, Cause, Observation, ReadFailure, Reading};
use crate::status::report::Section;

/// Maximum number of claims to list. Those with the oldest backups come first.
const MAX_ROWS: usize = 20;

/// Shows the schedule, and the age of the last good backup of each claim.
pub fn section(observation: &Observation) -> Reading<Section> {
    let record = observation.record::<BackupRecord>(BACKUPS)?;
    let summary = record
        .as_ref()
        .map_or("none configured".to_owned(), |record| {
            let last = match record.last_success {
                Some(time) => format!("last success {} ago", age(observation, time)),
                None => "none has succeeded yet".to_owned(),
            };
            let running = if record.running_since.is_some() {
                ", one is in progress"
            } else {
                ""
            };
            let verified = match record.verification.last_success {
                Some(time) => format!("last verified {} ago", age(observation, time)),
                None => "not verified yet".to_owned(),
            };
            format!(
                "schedule {:?}, {last}, {verified}{running}",
                record.schedule
            )
        });

    let mut section = Section::new(summary, super::findings(observation, "backups"));
    section.counts.insert("schedules", record.iter().count());
    match table(observation, record.is_some()) {
        Ok(table) => section.table = table,
        Err(failure) => section.findings.push(failure.into()),
    }
    Ok(section)
}

fn table(observation: &Observation, is_scheduled: bool) -> Reading<Vec<Vec<String>>> {
    let mut claims = Vec::new();
    for ((namespace, name), object) in observation.objects(CLAIMS)? {
        let name = format!("{namespace}/{name}");
        let invalid = |error| {
            ReadFailure::new(
                Cause::ReadFailed,
                format!("cannot decode the claim {name}: {error}"),
            )
        };
        let claim = PersistentVolumeClaim::deserialize(object).map_err(invalid)?;

        let state = condition::state_of(&claim);
        let is_expected = is_scheduled && !selection::is_excluded(&claim);
        if text_at(object, "/status/phase") == "Bound" && (state.is_some() || is_expected) {
            claims.push((state.and_then(|state| state.last_good), name));
        }
    }
    claims.sort();

    let row = |(time, name): &(Option<Timestamp>, String)| match time {
        Some(time) => vec![
            name.clone(),
            format!("last good backup {} ago", age(observation, *time)),
        ],
        None => vec![name.clone(), "no backup".to_owned()],
    };
    let more =
        (claims.len() > MAX_ROWS).then(|| vec![format!("and {} more", claims.len() - MAX_ROWS)]);
    Ok(claims.iter().take(MAX_ROWS).map(row).chain(more).collect())
}

fn age(observation: &Observation, time: Timestamp) -> String {
    human_duration(observation.age(Some(time)))
}
