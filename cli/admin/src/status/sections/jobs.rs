//! Section about Jobs and CronJobs. A CronJob stands for its Jobs.

use api::component::json;
use api::cron::{self, Schedule};
use api::json::fields::{items, number_at};
use api::time::{self, human_duration};
use api_typed::app::App;
use explain_types::apps::active_workloads;
use jiff::SignedDuration;
use jiff::tz::TimeZone;
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::Job;
use serde_json::Value;

use crate::status::fields::{self, condition_text, condition_with, is_controlled_by, text_at, time_at};
use crate::status::observation::{CRON_JOBS, JOBS, Observation, PODS, Reading};
use crate::status::pod_health::{self, NOT_READY, START_DEADLINE, STARTING};
use crate::status::report::{Finding, Health, Section};

/// Time in which a Job is expected to be created, and to create a pod.
const START_TIME: SignedDuration = SignedDuration::from_secs(60);
/// Longest delay before a failed pod of a Job is replaced.
const MAX_BACKOFF: SignedDuration = SignedDuration::from_secs(600);

/// Checks that no Job has failed or is stuck, and that the CronJobs run.
pub fn check(observation: &Observation) -> Reading<Section> {
    let mut results = Vec::new();
    for job in observation.objects(JOBS)?.values() {
        let cron_jobs = observation.in_namespace(CRON_JOBS, fields::namespace(job))?;
        if !cron_jobs.iter().any(|cron_job| is_controlled_by(job, cron_job))
            && !is_earlier_run(observation, job)
        {
            results.push(check_job(observation, job)?.map(|it| it.about("Job", job)));
        }
    }
    for cron_job in observation.objects(CRON_JOBS)?.values() {
        results.push(check_cron_job(observation, cron_job)?.map(|it| it.about("CronJob", cron_job)));
    }
    Ok(Section::counting(results, "ok"))
}

/// Whether a Job has failed in another revision than the one that its App runs. The App says whether that matters.
fn is_earlier_run(observation: &Observation, job: &Value) -> bool {
    let is_active =
        |app: &App| active_workloads(app).any(|it| it.kind == Job::KIND && it.name == fields::name(job));
    failure(job).is_some() && super::apps::owner(observation, job).is_some_and(|app| !is_active(&app))
}

fn failure(job: &Value) -> Option<&Value> {
    condition_with(job, "Failed", "True").or_else(|| condition_with(job, "FailureTarget", "True"))
}

fn is_complete(job: &Value) -> bool {
    condition_with(job, "Complete", "True").is_some()
}

fn check_job(observation: &Observation, job: &Value) -> Reading<Option<Finding>> {
    if let Some(condition) = failure(job) {
        return Ok(Some(Health::Problem.finding("Failed", format!("failed: {}", condition_text(condition)))));
    }
    if is_complete(job) || job["spec"]["suspend"] == true || job["spec"]["parallelism"] == 0 {
        return Ok(None);
    }
    let mut pods = observation.in_namespace(PODS, fields::namespace(job))?;
    pods.retain(|pod| is_controlled_by(pod, job));
    let has_had_pods = ["succeeded", "failed"].iter().any(|field| job["status"][field].as_i64() > Some(0));
    if pods.is_empty() && !has_had_pods {
        let is_overdue = observation.age(fields::spec_changed(job)) > START_TIME;
        return Ok(Some(Health::problem_if(is_overdue).finding("NoPods", "has created no pod")));
    }
    let last_change = pods.iter().filter_map(|pod| fields::transition_time(pod, "Ready")).max();
    if last_change.is_some()
        && pods.iter().all(|pod| json::is_terminal(pod))
        && observation.age(last_change.max(fields::spec_changed(job))) > MAX_BACKOFF + START_TIME
    {
        return Ok(Some(Health::Problem.finding("NoPods", "is not finished, but creates no pod")));
    }
    let check_pod = |pod: &Value| {
        let finding = pod_health::check(observation, pod, START_DEADLINE)?;
        // The pods of a Job need not be ready.
        let is_running =
            pod["status"]["phase"] == "Running" && [STARTING, NOT_READY].contains(&&*finding.reason);
        (!is_running).then_some(finding)
    };
    let failed = number_at(job, "/status/failed");
    let retrying =
        (failed > 0).then(|| Health::Warning.finding("Retrying", format!("failed pods so far: {failed}")));
    let findings = pods.into_iter().filter(|pod| !json::is_terminal(pod)).filter_map(check_pod);
    Ok(findings.chain(retrying).max_by_key(|it| it.health))
}

fn check_cron_job(observation: &Observation, cron_job: &Value) -> Reading<Option<Finding>> {
    let mut jobs = observation.in_namespace(JOBS, fields::namespace(cron_job))?;
    jobs.retain(|job| is_controlled_by(job, cron_job));
    let completed =
        jobs.iter().filter(|job| is_complete(job)).filter_map(|job| time_at(job, "/status/completionTime"));
    let succeeded = completed.max().max(time_at(cron_job, "/status/lastSuccessfulTime"));
    let mut findings = Vec::new();
    for job in &jobs {
        let failed = fields::transition_time(job, "Failed").or(fields::created(job));
        if failure(job).is_some() && succeeded >= failed {
            continue;
        }
        let name = fields::name(job);
        findings.extend(
            check_job(observation, job)?
                .map(|it| Finding { message: format!("job {name}: {}", it.message), ..it }),
        );
    }
    let scheduled = time_at(cron_job, "/status/lastScheduleTime");
    let is_active = !items(&cron_job["status"]["active"]).is_empty();
    let has_job = jobs.iter().any(|job| fields::created(job) >= scheduled);
    if scheduled > succeeded
        && !is_active
        && !has_job
        && observation.age(scheduled) > pod_health::REACTION_TIME
    {
        // The controller can miss the success of a Job that is deleted at once.
        let is_uncertain = cron_job["spec"]["jobTemplate"]["spec"]["ttlSecondsAfterFinished"] == 0;
        let health = if is_uncertain { Health::Warning } else { Health::Problem };
        let ago = human_duration(observation.age(scheduled));
        findings.push(
            health.finding(
                "Failed",
                format!("its last Job, {ago} ago, was deleted without a recorded success"),
            ),
        );
    }
    findings.extend(check_schedule(observation, cron_job, is_active));
    Ok(findings.into_iter().max_by_key(|finding| finding.health))
}

/// Reports a CronJob that has not started a Job when it was due.
fn check_schedule(observation: &Observation, cron_job: &Value, is_active: bool) -> Option<Finding> {
    if cron_job["spec"]["suspend"] == true {
        return Some(Health::Warning.finding("Suspended", "suspended"));
    }
    let schedule = Schedule::parse(text_at(cron_job, "/spec/schedule")).ok()?;
    let zone = cron::time_zone(text_at(cron_job, "/spec/timeZone")).unwrap_or(TimeZone::UTC);
    let since = time_at(cron_job, "/status/lastScheduleTime").max(fields::spec_changed(cron_job))?;
    let due = schedule.next(since, &zone).filter(|due| observation.age(Some(*due)) > START_TIME)?;
    let due = time::format(due);
    Some(if is_active && cron_job["spec"]["concurrencyPolicy"] == "Forbid" {
        Health::Warning.finding("StillRunning", format!("the run of {due} waits for the previous Job"))
    } else {
        Health::Problem.finding("MissedSchedule", format!("the run of {due} has not started"))
    })
}
