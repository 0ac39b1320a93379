//! Tests of the CronJob controller.

use rand::Rng;
use serde_json::Value;

use super::*;
use crate::fake_cluster::{FakeCluster, text};

const HOUR: i64 = 3600;

fn start(spec: Value) -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[CronJobController::NAME]);
    cluster.now = "2025-01-01T00:00:00Z".parse().unwrap();
    cluster.put(
        "cronjobs",
        json!({
            "metadata": {"name": "c"},
            "spec": {"schedule": "@hourly", "jobTemplate": {"spec": {}}},
        }),
    );
    cluster.patch("cronjobs", "c", json!({"spec": spec}));
    cluster.settle();
    cluster
}

/// Lets time pass, and returns the scheduled hours of all Jobs.
fn hours_after(cluster: &mut FakeCluster, seconds: i64) -> String {
    cluster.advance(seconds);
    cluster.settle();
    let hour =
        |job: &Value| text(&job["metadata"]["annotations"][SCHEDULED_TIMESTAMP])[11..13].to_owned();
    cluster
        .list("jobs")
        .iter()
        .map(hour)
        .collect::<Vec<_>>()
        .join(" ")
}

fn finish_jobs(cluster: &mut FakeCluster, kind: &str) {
    for mut job in cluster
        .list("jobs")
        .into_iter()
        .filter(|job| job["status"].is_null())
    {
        let completion = (kind == "Complete").then(|| cluster.now.to_string());
        job["status"] =
            json!({"conditions": [{"type": kind, "status": "True"}], "completionTime": completion});
        cluster.put("jobs", job);
    }
}

#[test]
fn concurrency_policy_decides_about_running_jobs() {
    for (policy, running, afterwards) in [
        ("Allow", "01 02", "01 02"),
        ("Forbid", "01", "01 02"),
        ("Replace", "02", "02"),
    ] {
        let mut cluster = start(json!({"concurrencyPolicy": policy}));
        assert_eq!(hours_after(&mut cluster, HOUR - 1), "");
        assert_eq!(hours_after(&mut cluster, 1), "01");
        assert_eq!(hours_after(&mut cluster, HOUR), running);
        assert_eq!(
            cluster.get("cronjobs", "c")["status"]["active"]
                .as_array()
                .unwrap()
                .len(),
            cluster.list("jobs").len()
        );
        assert_eq!(cluster.events.len(), usize::from(policy == "Forbid"));
        finish_jobs(&mut cluster, "Complete");
        assert_eq!(hours_after(&mut cluster, 1), afterwards);
    }
}

#[test]
fn schedule_goes_on_after_the_clock_was_years_ahead() {
    const YEARS: i64 = 1000 * 24 * HOUR;
    for (schedule, afterwards) in [("@hourly", "01 02 05"), ("@every 1h", "00 01 02 05")] {
        let mut cluster = start(json!({"schedule": schedule}));
        cluster.step_wall_clock(YEARS + 5 * HOUR);
        assert_eq!(
            hours_after(&mut cluster, 60),
            "05",
            "one run for all missed times"
        );
        finish_jobs(&mut cluster, "Complete");
        cluster.step_wall_clock(-YEARS - 5 * HOUR);
        for seconds in [0, HOUR - 60, 60] {
            hours_after(&mut cluster, seconds);
        }
        assert_eq!(hours_after(&mut cluster, HOUR), afterwards, "{schedule}");
    }
}

#[test]
fn only_the_latest_missed_time_runs() {
    let mut cluster = start(json!({"suspend": true, "timeZone": "Asia/Tokyo"}));
    assert_eq!(hours_after(&mut cluster, (3650 * 24 + 5) * HOUR), "");
    cluster.patch("cronjobs", "c", json!({"spec": {"suspend": false}}));
    assert_eq!(hours_after(&mut cluster, 60), "14");
    assert!(cluster.events[0].starts_with("TooManyMissedTimes"));
}

#[test]
fn changed_schedule_starts_no_job_for_the_past() {
    let mut cluster = start(json!({"schedule": "0 1 * * *"}));
    assert_eq!(hours_after(&mut cluster, 7 * HOUR), "01");
    let annotations = json!({SCHEDULE_CHANGED_AT: cluster.now.to_string()});
    let change =
        json!({"metadata": {"annotations": annotations}, "spec": {"schedule": "0 3 * * *"}});
    cluster.patch("cronjobs", "c", change);
    cluster.restart();
    assert_eq!(hours_after(&mut cluster, 1), "01");
    assert_eq!(hours_after(&mut cluster, 20 * HOUR), "01 03");
}

#[test]
fn late_run_is_skipped() {
    let mut cluster = start(json!({"startingDeadlineSeconds": 60}));
    assert_eq!(hours_after(&mut cluster, HOUR + 61), "");
    assert_eq!(
        cluster.events,
        ["MissSchedule: Missed scheduled time to start a job: Wed, 01 Jan 2025 01:00:00 +0000"]
    );
    assert_eq!(hours_after(&mut cluster, HOUR - 2), "02");
}

#[test]
fn deleted_job_is_not_created_again() {
    let mut cluster = start(json!({}));
    hours_after(&mut cluster, HOUR);
    cluster.delete("jobs", &cluster.names("jobs"));
    assert_eq!(hours_after(&mut cluster, 1), "");
    assert!(cluster.events[0].starts_with("MissingJob"));
}

#[test]
fn history_keeps_the_latest_jobs() {
    let mut cluster = start(json!({"successfulJobsHistoryLimit": 2, "failedJobsHistoryLimit": 1}));
    for kind in ["Complete", "Complete", "Failed", "Complete", "Failed"] {
        hours_after(&mut cluster, HOUR);
        finish_jobs(&mut cluster, kind);
    }
    assert_eq!(hours_after(&mut cluster, 1), "02 04 05");
    assert_eq!(
        cluster.get("cronjobs", "c")["status"]["lastSuccessfulTime"],
        "2025-01-01T04:00:00Z"
    );
}

/// The clock jumps to the time that the controller asks for. In each zone, it restarts at 100
/// random points between its writes. Finished Jobs are deleted at once, so their names do not
/// prevent a second run.
#[test]
fn no_run_is_lost_or_doubled_in_a_year_with_restarts() {
    let key = Key::new("default", "c");
    // Clocks change in these hours: by 30 minutes on Lord Howe, at midnight in Santiago, and never
    // in Kathmandu.
    let zones = [
        ("Europe/Berlin", 2),
        ("America/New_York", 1),
        ("Australia/Lord_Howe", 1),
        ("America/Santiago", 0),
        ("Asia/Kathmandu", 23),
    ];
    let mut rng = FakeCluster::new(7, &[]).rng;
    for (zone, hour) in zones {
        let mut cluster = start(json!({
            "schedule": format!("30 {hour} * * *"),
            "timeZone": zone,
            "successfulJobsHistoryLimit": 0,
        }));
        let zone = time_zone(zone).unwrap();
        let end = add_seconds(cluster.now, 365 * 24 * HOUR);
        let expected: Vec<String> = (1..365 * 24 * 4)
            .map(|quarter| add_seconds(cluster.now, quarter * 900))
            .filter(|time| zone.to_datetime(*time).time() == jiff::civil::time(hour, 30, 0, 0))
            .map(|time| format!("SuccessfulCreate: Created job c-{}", time.as_second() / 60))
            .collect();
        let mut restarts = vec![0; expected.len()];
        (0..100).for_each(|_| restarts[rng.random_range(0..expected.len())] += 1);
        while let Some(due) = cluster
            .plan::<CronJobController>(&key)
            .requeue_at
            .filter(|due| *due < end)
        {
            cluster.now = due;
            for _ in 0..restarts.pop().unwrap() {
                cluster.restart_after::<CronJobController>(&key, rng.random_range(0..3));
                cluster.advance(rng.random_range(0..300));
                finish_jobs(&mut cluster, "Complete");
            }
            cluster.settle();
            finish_jobs(&mut cluster, "Complete");
        }
        cluster
            .log
            .retain(|line| line.starts_with("SuccessfulCreate"));
        assert_eq!(cluster.log, expected);
    }
}
