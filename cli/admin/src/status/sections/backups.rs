//! Section about scheduled backups.

use api::cron::Schedule;
use api::time::{self, human_duration};
use jiff::SignedDuration;
use jiff::tz::TimeZone;

use crate::leader_records::{self, BackupRecord};
use crate::status::observation::{BACKUPS, Observation, Reading};
use crate::status::report::{Finding, Health, Section};

/// Time in which a backup is expected to start.
const START_TIME: SignedDuration = SignedDuration::from_secs(60);
/// Time for which a backup may run before it makes the next one overdue.
const LONG_RUN_TIME: SignedDuration = SignedDuration::from_hours(1);

/// Checks that the last scheduled backup has succeeded, and that the next one is not overdue.
pub fn check(observation: &Observation) -> Reading<Section> {
    let Some(record) = observation.record::<BackupRecord>(BACKUPS)? else {
        let counts = [("schedules", 0)].into();
        return Ok(Section { counts, ..Section::new("none configured", Vec::new()) });
    };
    let age = record.last_success.map(|time| observation.age(Some(time)));
    let last = age.map_or("none has succeeded yet".to_owned(), |age| {
        format!("last success {} ago", human_duration(age))
    });
    let running = if record.running_since.is_some() { ", one is in progress" } else { "" };
    let mut section = Section::new(format!("schedule {:?}, {last}{running}", record.schedule), Vec::new());
    section.counts.insert("schedules", 1);
    section.findings.extend(match &record.error {
        Some(error) => {
            Some(Health::Problem.finding("Failed", format!("the last backup has failed: {error}")))
        }
        None => check_schedule(observation, &record),
    });
    Ok(section)
}

fn check_schedule(observation: &Observation, record: &BackupRecord) -> Option<Finding> {
    let last = record.running_since.max(record.last_success).map_or(record.since, |it| it.max(record.since));
    if observation.age(Some(last)) < -START_TIME {
        let message = format!("the last backup has a time in the future, {}", time::format(last));
        return Some(Health::Unknown.finding("ClockChanged", message));
    }
    let Some(due) = Schedule::parse(&record.schedule).ok().and_then(|it| it.next(last, &TimeZone::UTC))
    else {
        return Some(Health::Problem.finding("NeverDue", "no time matches the schedule"));
    };
    let is_waiting = record.running_since.is_some() && observation.age(record.running_since) <= LONG_RUN_TIME;
    if observation.age(Some(due)) <= START_TIME || is_waiting {
        return None;
    }
    let advice = if record.running_since.is_some() {
        "the previous one is still in progress".to_owned()
    } else {
        format!(
            "check that all servers have --backup-repository, or delete the ConfigMap {} in {} if backups were turned off",
            leader_records::BACKUPS,
            leader_records::NAMESPACE
        )
    };
    Some(
        Health::Problem
            .finding("Overdue", format!("the backup of {} is overdue; {advice}", time::format(due))),
    )
}
