//! CronJob controller: creates a Job at each time of a schedule.
//!
//! The name of a Job follows from its scheduled time, so it cannot be created twice.
//! `status.lastScheduleTime` only advances when the Job exists, so no run is lost if the controller
//! stops in between.

#[cfg(test)]
mod tests;

use api::component::cron_job::SCHEDULE_CHANGED_AT;
use api::cron::{Schedule, time_zone};
use api::rbac::{READ, Rule};
use api_typed::object::{Object as _, Resource as _, controller_reference};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::diff_field;
use crate::framework::plan::{
    EventInfo, InvolvedObject, Plan, PlannedWrite, create, delete_with, status_patch,
};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;
use crate::framework::write::Propagation;
use crate::workloads::blocker::{Blocker, ReportedBlockers};
use crate::workloads::job::finished_condition;
use crate::workloads::quota_wait;

/// Annotation of a Job with the time for which it was scheduled (KEP-4026).
const SCHEDULED_TIMESTAMP: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Number of missed times above which a warning is recorded. Only the latest one gets a Job in any
/// case.
const MAX_MISSED: usize = 100;
/// Seconds by which a time may be in the future before it counts as taken from a wrong clock. After
/// a smaller step back, the controller waits instead of repeating runs.
const MAX_FUTURE_SECONDS: i64 = 300;
/// How many seconds to look back for a due run when the time of the last run is unusable, because
/// it was taken from a wrong clock.
const LOOKBACK_SECONDS: i64 = 30;

/// CronJob controller.
#[derive(Default)]
pub struct CronJobController {
    blockers: ReportedBlockers,
}

impl Controller for CronJobController {
    const NAME: &'static str = "cronjob-controller";
    const RULES: &'static [Rule] = &[
        rule("batch", &["cronjobs"], READ),
        rule("batch", &["cronjobs/status"], &["patch", "update"]),
        rule("batch", &["cronjobs/finalizers"], &["update"]),
        rule(
            "batch",
            &["jobs"],
            &["create", "delete", "get", "list", "watch"],
        ),
        quota_wait::RULE,
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<CronJob>().owns::<Job>().when(|change| {
            change.differs(|job| {
                (
                    job.uid(),
                    &job.metadata.owner_references,
                    finished_condition(job),
                )
            })
        });
        quota_wait::watch::<Self, CronJob>(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(cron_job) = cache.get::<CronJob>(key).map(AsRef::as_ref) else {
            self.blockers.forget(key);
            return plan;
        };

        let subject = InvolvedObject::new(cron_job);
        let jobs = cache.owned_by::<Job>(cron_job.uid()).map(AsRef::as_ref);
        let jobs: Vec<&Job> = jobs
            .filter(|job| job.namespace() == cron_job.namespace())
            .collect();

        let stored = cron_job.status.clone().unwrap_or_default();
        let mut status = updated_status(cron_job, &stored, &jobs, cx.now, &mut plan);
        let run = due_run(cache, cron_job, &status, cx.now, &mut plan);
        self.blockers
            .report(&subject, run.as_ref().err().cloned(), &mut plan);
        let run = run.ok().flatten();

        if run.is_some() && cron_job.spec.concurrency_policy.as_deref() == Some("Replace") {
            let active = status.active.take().unwrap_or_default();
            let replaced = jobs.iter().filter(|job| {
                active
                    .iter()
                    .any(|reference| reference.uid == job.metadata.uid)
            });
            plan.push_parallel(replaced.map(|job| delete_job(job, &subject)).collect());
        }

        let expired = beyond_history_limits(cron_job, &jobs, cx.now);
        if let Some(body) = diff_field("status", &stored, &status) {
            let write = status_patch::<CronJob>(&cron_job.metadata, body);
            // A Job that is deleted before the status has its time would be created again.
            if run.is_some() || !expired.is_empty() {
                plan.push_sequential(write)
            } else {
                plan.push_finally(write)
            }
        }

        let mut writes: Vec<_> = expired
            .iter()
            .map(|job| delete_job(job, &subject))
            .collect();
        if let Some(creation) = run {
            writes.push(creation);
        }
        plan.push_parallel(writes);
        plan
    }
}

/// Returns the status with the Jobs that were created, have finished or were deleted since it was
/// stored.
fn updated_status(
    cron_job: &CronJob,
    stored: &CronJobStatus,
    jobs: &[&Job],
    now: Timestamp,
    plan: &mut Plan,
) -> CronJobStatus {
    let mut status = stored.clone();
    let mut active = status.active.take().unwrap_or_default();

    // A stored time from a wrong clock counts as a few minutes ago, so that the time of the next
    // Job replaces it, even if that Job is observed late.
    let plausible = |time: &Option<Time>| match time {
        Some(time) if is_from_wrong_clock(time.0, now) => {
            Some(Time(add_seconds(now, -MAX_FUTURE_SECONDS)))
        }
        time => time.clone(),
    };
    for job in jobs {
        let scheduled = scheduled_time(cron_job, job)
            .filter(|time| *time <= now)
            .map(Time);
        if scheduled > plausible(&stored.last_schedule_time)
            && active
                .iter()
                .all(|reference| reference.uid != job.metadata.uid)
        {
            let resource_version = job.metadata.resource_version.clone();
            active.push(ObjectReference {
                resource_version,
                ..job.object_ref(&())
            });
        }
        if scheduled > plausible(&status.last_schedule_time) {
            status.last_schedule_time = scheduled;
        }

        let completion = job
            .status
            .as_ref()
            .and_then(|status| status.completion_time.clone());
        let completion = completion.filter(|time| !is_from_wrong_clock(time.0, now));
        if completion > plausible(&status.last_successful_time) {
            status.last_successful_time = completion;
        }
    }

    // Remove the Jobs that finished or disappeared from the list of active Jobs.
    active.retain(|reference| {
        let job_name = reference.name.as_deref().unwrap_or_default();
        let job = jobs.iter().find(|job| job.metadata.uid == reference.uid);
        let (reason, message) = if let Some(job) = job {
            let Some(end) = finished_condition(job) else {
                return true;
            };
            let message = format!("Saw completed job: {job_name}, condition: {}", end.type_);
            ("SawCompletedJob", message)
        } else {
            ("MissingJob", format!("Active job went missing: {job_name}"))
        };
        plan.events
            .push(EventInfo::normal(cron_job, reason, message));
        false
    });
    if !active.is_empty() {
        status.active = Some(active);
    }
    status
}

/// Whether a time of the past was taken while a clock was ahead.
fn is_from_wrong_clock(time: Timestamp, now: Timestamp) -> bool {
    time > add_seconds(now, MAX_FUTURE_SECONDS)
}

/// Returns the time for which the controller has created a Job; `None` if a user has created it.
fn scheduled_time(cron_job: &CronJob, job: &Job) -> Option<Timestamp> {
    let time = job.annotation(SCHEDULED_TIMESTAMP)?.parse().ok()?;
    (job.name() == job_name(cron_job, time)).then_some(time)
}

fn job_name(cron_job: &CronJob, time: Timestamp) -> String {
    format!("{}-{}", cron_job.name(), time.as_second() / 60)
}

/// Returns the write that creates the Job of the latest due time, or `None` if no run is due.
/// Returns a blocker if the schedule is invalid or the due run cannot start. Also requeues the plan
/// for the next time of the schedule.
fn due_run(
    cache: &Cache,
    cron_job: &CronJob,
    status: &CronJobStatus,
    now: Timestamp,
    plan: &mut Plan,
) -> Result<Option<PlannedWrite>, Blocker> {
    let spec = &cron_job.spec;
    if spec.suspend == Some(true) || cron_job.is_terminating() {
        return Ok(None);
    }

    let text = &spec.schedule;
    let zone = spec.time_zone.as_deref().unwrap_or("UTC");
    let zone = time_zone(zone).ok_or_else(|| {
        Blocker::warning("UnknownTimeZone", format!("invalid timeZone: {zone:?}"))
    })?;
    let schedule = Schedule::parse(text).map_err(|error| {
        Blocker::warning(
            "UnparseableSchedule",
            format!("unparseable schedule: {text:?} : {error}"),
        )
    })?;

    let last = due_since(cron_job, status, &schedule, now, &zone);

    let due = schedule.latest(last, now, &zone);
    let never_matches = || {
        Blocker::warning(
            "InvalidSchedule",
            format!("invalid schedule: {text} : no date matches it"),
        )
    };
    plan.requeue_at(
        schedule
            .next(due.unwrap_or(last), &zone)
            .ok_or_else(never_matches)?,
    );
    let Some(due) = due else { return Ok(None) };

    let earliest = match spec.starting_deadline_seconds {
        Some(seconds) => last.max(add_seconds(now, seconds.saturating_neg())),
        None => last,
    };
    if due < earliest {
        let time = due.strftime("%a, %d %b %Y %T %z");
        return Err(Blocker::warning(
            "MissSchedule",
            format!("Missed scheduled time to start a job: {time}"),
        ));
    }

    if let Some(existing) = cache.named::<Job>(cron_job.namespace(), &job_name(cron_job, due)) {
        let message = format!(
            "Not starting job because job {} exists already",
            existing.name()
        );
        return Err(Blocker::normal("JobAlreadyExists", message));
    }
    if spec.concurrency_policy.as_deref() == Some("Forbid")
        && let Some(running) = status
            .active
            .iter()
            .flatten()
            .find_map(|job| job.name.as_deref())
    {
        let message = format!(
            "Not starting job because prior execution is running and concurrency policy is \
             Forbid: {running}"
        );
        return Err(Blocker::normal("JobAlreadyActive", message));
    }

    if schedule
        .times(earliest, now, &zone)
        .nth(MAX_MISSED)
        .is_some()
    {
        let message = "too many missed start times. Set or decrease \
            .spec.startingDeadlineSeconds or check clock skew";
        plan.events
            .push(EventInfo::warning(cron_job, "TooManyMissedTimes", message));
    }
    Ok(Some(create_job(cron_job, due, &zone)))
}

/// Returns the time after which runs are due. Usually this is the time of the last run.
fn due_since(
    cron_job: &CronJob,
    status: &CronJobStatus,
    schedule: &Schedule,
    now: Timestamp,
    zone: &TimeZone,
) -> Timestamp {
    let mut since = match &status.last_schedule_time {
        Some(time) => time.0,
        None => cron_job.creation_timestamp(),
    };
    if is_from_wrong_clock(since, now) {
        since = restart_time(schedule, now, zone);
    }

    // Times before a change of the schedule were not missed: another schedule applied then.
    let changed_at = cron_job
        .annotation(SCHEDULE_CHANGED_AT)
        .and_then(|time| time.parse().ok());
    if let Some(changed_at) = changed_at
        && !is_from_wrong_clock(changed_at, now)
    {
        since = since.max(changed_at);
    }
    since
}

/// Returns the time after which runs are due, while the time of the last run is from a wrong clock.
fn restart_time(schedule: &Schedule, now: Timestamp, zone: &TimeZone) -> Timestamp {
    // With `@every`, the next run moves along with the start, so waiting for it would never end.
    // Go back by one interval, which makes a run due now.
    if let Some(next) = schedule.next(now, zone)
        && schedule.next(add_seconds(now, 1), zone) == Some(add_seconds(next, 1))
    {
        let interval = next.as_second() - now.as_second();
        return add_seconds(now, -interval);
    }
    add_seconds(now, -LOOKBACK_SECONDS)
}

fn create_job(cron_job: &CronJob, time: Timestamp, zone: &TimeZone) -> PlannedWrite {
    let template = &cron_job.spec.job_template;
    let meta = template.metadata.clone().unwrap_or_default();
    let offset = zone.to_offset(time);
    let local_time = if offset.is_zero() {
        time.to_string()
    } else {
        time.display_with_offset(offset).to_string()
    };
    let mut annotations = meta.annotations.unwrap_or_default();
    annotations.insert(SCHEDULED_TIMESTAMP.into(), local_time);

    let job_name = job_name(cron_job, time);
    let mut document = json!({
        "metadata": {
            "name": job_name,
            "namespace": cron_job.namespace(),
            "annotations": annotations,
            "ownerReferences": [controller_reference(cron_job)],
        },
        "spec": template.spec,
    });
    if let Some(labels) = meta.labels {
        document["metadata"]["labels"] = json!(labels);
    }

    create::<Job>(Some(cron_job.namespace()), document)
        .on_success(EventInfo::normal(
            cron_job,
            "SuccessfulCreate",
            format!("Created job {job_name}"),
        ))
        .on_failure(EventInfo::warning(
            cron_job,
            "FailedCreate",
            "Error creating job: ",
        ))
}

fn delete_job(job: &Job, subject: &InvolvedObject) -> PlannedWrite {
    delete_with::<Job>(&job.metadata, None, Some(Propagation::Background))
        .on_success(EventInfo::normal(
            subject,
            "SuccessfulDelete",
            format!("Deleted job {}", job.name()),
        ))
        .on_failure(EventInfo::warning(
            subject,
            "FailedDelete",
            format!("Error deleting job {}: ", job.name()),
        ))
}

/// Returns the oldest finished Jobs, for which the history has no room.
fn beyond_history_limits<'a>(cron_job: &CronJob, jobs: &[&'a Job], now: Timestamp) -> Vec<&'a Job> {
    let spec = &cron_job.spec;
    let mut expired = Vec::new();
    for (kind, limit) in [
        ("Complete", spec.successful_jobs_history_limit),
        ("Failed", spec.failed_jobs_history_limit),
    ] {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else {
            continue;
        };

        let mut finished = jobs.to_vec();
        finished.retain(|job| {
            !job.is_terminating() && finished_condition(job).is_some_and(|end| end.type_ == kind)
        });
        finished.sort_by_key(|job| {
            let start = job
                .status
                .as_ref()
                .and_then(|status| status.start_time.as_ref());
            match start {
                Some(time) if is_from_wrong_clock(time.0, now) => Timestamp::MIN,
                Some(time) => time.0,
                None => Timestamp::MAX,
            }
        });
        finished.truncate(finished.len().saturating_sub(limit));
        expired.append(&mut finished);
    }
    expired
}
