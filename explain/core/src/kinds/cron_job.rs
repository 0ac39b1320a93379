//! CronJobs: runs that do not start, and the state of the latest ones.

use std::sync::Arc;

use api::component::cron_job::SCHEDULE_CHANGED_AT;
use api::cron::{Schedule, time_zone};
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use explain_types::fix::{Fix, Write};
use explain_types::{Finding, ObjectId, Verdict};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{CronJob, Job};

use super::{refusal, warnings};
use crate::context::{Context, ExplainResult};

/// Time in which the controller is expected to start a run.
const START_DELAY: SignedDuration = SignedDuration::from_secs(30);
/// Maximum number of unfinished Jobs that are explained.
const MAX_JOBS: usize = 3;
const DEADLINE: &str = "spec.jobTemplate.spec.activeDeadlineSeconds";

pub fn explain(cx: &Context<'_>, cron_job: &CronJob) -> ExplainResult {
    let id = ObjectId::of(cron_job);
    let spec = &cron_job.spec;
    if spec.suspend == Some(true) && cron_job.annotation(api_typed::app::STOPPED).is_some() {
        return Ok(vec![Finding::healthy(
            "Stopped",
            id,
            "was stopped with orlop compose stop",
        )]);
    }
    if spec.suspend == Some(true) {
        let finding = Finding::notice("Suspended", id, "is suspended, and starts no Jobs");
        return Ok(vec![
            finding
                .field("spec.suspend")
                .fix_field(Fix::guess("resume it"), false),
        ]);
    }

    let zone_name = spec.time_zone.as_deref().unwrap_or("UTC");
    let Some(zone) = time_zone(zone_name) else {
        let message = format!("has the unknown time zone {zone_name}");
        return Ok(vec![
            Finding::broken("UnknownTimeZone", id, message).field("spec.timeZone"),
        ]);
    };
    let last = start_of_wait(cron_job);
    let Some(due) = Schedule::parse(&spec.schedule)
        .ok()
        .and_then(|schedule| schedule.next(last, &zone))
    else {
        let message = format!("never runs: no date matches {:?}", spec.schedule);
        return Ok(vec![
            Finding::broken("InvalidSchedule", id, message).field("spec.schedule"),
        ]);
    };

    let mut jobs = cx.controlled_by::<Job>(cron_job)?;
    jobs.sort_by_key(|job| job.creation_timestamp());
    let (finished, running): (Vec<&Arc<Job>>, Vec<&Arc<Job>>) = jobs.iter().partition(|job| {
        job.true_condition("Complete")
            .or(job.true_condition("Failed"))
            .is_some()
    });

    let mut findings = Vec::new();
    let forbids = spec.concurrency_policy.as_deref() == Some("Forbid");
    if let Some(job) = running
        .first()
        .filter(|job| forbids && due <= cx.now() && job.creation_timestamp() < due)
    {
        findings.push(blocked(cx, &id, job, &finished, due.duration_since(last)));
    } else {
        if cx.age(due) > START_DELAY {
            findings.push(missed(cx, cron_job, due));
        }
        for job in running.iter().take(MAX_JOBS) {
            findings.extend(of_job(
                cx,
                &id,
                job,
                "RunNotFinished",
                "has a run that has not finished",
            ));
        }
    }
    if let Some(job) = finished.last() {
        // The history may keep a failed Job, and none of the successful ones after it.
        let success = cron_job
            .status
            .as_ref()
            .and_then(|status| status.last_successful_time.as_ref());
        if success.is_none_or(|time| time.0 <= job.creation_timestamp()) {
            findings.extend(of_job(
                cx,
                &id,
                job,
                "LastRunFailed",
                "has failed in its last finished run",
            ));
        }
    }
    findings.extend(lost_run(cx, cron_job, &jobs));
    warnings::add(
        cx,
        &id,
        cron_job,
        &["FailedDelete", "TooManyMissedTimes"],
        &mut findings,
    );
    if findings.is_empty() {
        let message = format!(
            "runs next at {due}; its schedule {:?} is in the time zone {zone_name}",
            spec.schedule
        );
        findings.push(Finding::healthy("Scheduled", id, message));
    }
    Ok(findings)
}

/// Returns the time after which the next run is due: the last run or the creation of the CronJob,
/// or a later change of its schedule.
fn start_of_wait(cron_job: &CronJob) -> Timestamp {
    let status = cron_job.status.as_ref();
    let last_run = match status.and_then(|status| status.last_schedule_time.as_ref()) {
        Some(time) => time.0,
        None => cron_job.creation_timestamp(),
    };

    let changed_at: Option<Timestamp> = cron_job
        .annotation(SCHEDULE_CHANGED_AT)
        .and_then(|time| time.parse().ok());
    changed_at.map_or(last_run, |time| time.max(last_run))
}

/// Returns the finding that the last Job is gone without a success, as with a `failedJobsHistoryLimit` of 0.
fn lost_run(cx: &Context<'_>, cron_job: &CronJob, jobs: &[Arc<Job>]) -> Option<Finding> {
    let status = cron_job.status.as_ref()?;
    let scheduled = status.last_schedule_time.as_ref()?.0;
    let has_succeeded = status
        .last_successful_time
        .as_ref()
        .is_some_and(|time| time.0 >= scheduled);
    let is_active = status
        .active
        .as_ref()
        .is_some_and(|active| !active.is_empty());
    let has_job = jobs.iter().any(|job| job.creation_timestamp() >= scheduled);
    if has_succeeded || is_active || has_job || cx.age(scheduled) <= START_DELAY {
        return None;
    }

    // The controller can miss the success of a Job that is deleted at once.
    let lifetime = cron_job
        .spec
        .job_template
        .spec
        .as_ref()
        .and_then(|spec| spec.ttl_seconds_after_finished);
    if lifetime.is_none() && cron_job.spec.failed_jobs_history_limit != Some(0) {
        // Failed Jobs are kept, so a person has deleted this one.
        return None;
    }

    let verdict = if lifetime == Some(0) {
        Verdict::Notice
    } else {
        Verdict::Broken
    };
    let message = format!("has no success for its run of {scheduled}, whose Job was deleted");
    let fix =
        Fix::guess("keep failed Jobs with failedJobsHistoryLimit, to see why the next run fails");
    Some(Finding::new(verdict, "RunNotSucceeded", ObjectId::of(cron_job), message).fix(fix))
}

fn of_job(
    cx: &Context<'_>,
    id: &ObjectId,
    job: &Job,
    reason: &str,
    message: &str,
) -> Option<Finding> {
    let causes = cx.explain(&ObjectId::of(job));
    let verdict = Verdict::of(&causes);
    (verdict != Verdict::Healthy)
        .then(|| Finding::new(verdict, reason, id.clone(), message).because(causes))
}

/// Returns the finding that a Job keeps later runs from starting. That is the purpose of `Forbid`, as long as the
/// Job takes about as long as earlier ones, or has a deadline.
fn blocked(
    cx: &Context<'_>,
    id: &ObjectId,
    job: &Job,
    finished: &[&Arc<Job>],
    interval: SignedDuration,
) -> Finding {
    let durations = finished.iter().filter_map(|job| {
        let end = job.status.as_ref()?.completion_time.as_ref()?.0;
        Some(end.duration_since(job.creation_timestamp()).as_secs())
    });
    let usual = durations.max();
    let age = cx.age(job.creation_timestamp()).as_secs();
    let allowed = usual.map(|seconds| seconds.saturating_mul(2));
    let has_deadline = job
        .spec
        .as_ref()
        .is_some_and(|spec| spec.active_deadline_seconds.is_some());
    let is_expected = has_deadline || allowed.is_some_and(|allowed| age <= allowed);
    let job_id = ObjectId::of(job);
    let mut causes = cx.explain(&job_id);
    // A change of the template does not reach the Job that blocks the next one.
    for cause in &mut causes {
        cause.visit_mut(&mut |finding| {
            for fix in &mut finding.fixes {
                if fix.command.is_empty() && fix.writes.iter().any(|write| write.object == *id) {
                    fix.writes.push(Write::delete(job_id.clone()));
                }
            }
        });
    }
    let verdict = if is_expected {
        Verdict::of(&causes).max(Verdict::Notice)
    } else {
        Verdict::Broken
    };
    let message = format!(
        "skips its runs: concurrencyPolicy is Forbid, and {job_id} has been running for {age} s"
    );
    let mut finding = Finding::new(verdict, "RunsSkipped", id.clone(), message).because(causes);
    finding.evidence.push(match usual {
        Some(seconds) => format!("earlier runs took at most {seconds} s"),
        None => "no earlier run is known to have succeeded".to_owned(),
    });
    // With a deadline, each run would fail for the same cause.
    let has_cause = finding
        .causes
        .iter()
        .any(|cause| cause.verdict == Verdict::Broken || cause.reason == "ContainerKeepsRunning");
    if is_expected || has_cause {
        return finding;
    }
    let seconds = allowed.unwrap_or(0).max(interval.as_secs()).max(1);
    let fix = Fix::guess(format!(
        "end each run after {seconds} s, and delete {job_id}"
    ))
    .set(id.clone(), DEADLINE, seconds)
    .write(Write::delete(job_id));
    finding
        .field(DEADLINE)
        .evidence("no deadline ends a run that hangs")
        .fix(fix)
}

fn missed(cx: &Context<'_>, cron_job: &CronJob, due: Timestamp) -> Finding {
    let id = ObjectId::of(cron_job);
    let failure = refusal::last_failure(cx, cron_job);
    if let Some(finding) =
        failure.and_then(|message| refusal::of_message(cx, &id, "a Job", &message))
    {
        return finding;
    }
    let message = format!("has not started its run of {due}");
    match cron_job
        .spec
        .starting_deadline_seconds
        .filter(|seconds| cx.age(due).as_secs() > *seconds)
    {
        Some(seconds) => Finding::notice(
            "RunMissed",
            id,
            format!("{message}, which may be at most {seconds} s late"),
        )
        .field("spec.startingDeadlineSeconds")
        .advice("allow a later start"),
        None => Finding::broken(
            "RunOverdue",
            id,
            format!("{message}, and no cause was found"),
        ),
    }
}
