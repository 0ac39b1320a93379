//! Tests of the history of a node.

use api::history::{DAY, HOUR};
use serde_json::json;

use super::*;

fn pod(name: &str, kind: &str, owner: &str) -> Arc<Pod> {
    let pod = json!({"metadata": {"name": name, "namespace": "shop", "uid": name,
        "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"pod-template-hash": "abc"},
        "ownerReferences": [{"apiVersion": "v1", "kind": kind, "name": owner, "uid": "1", "controller": true}]}});
    Arc::new(serde_json::from_value(pod).unwrap())
}

/// Returns a sample with containers, each given by its pod, attempt and CPU seconds.
fn sample(containers: &[(Arc<Pod>, u32, u64)]) -> Sample {
    let mut sample = Sample::default();
    for (pod, attempt, cpu) in containers {
        let id = ContainerId(format!("{}-{attempt}", pod.name()));
        sample.stats.containers.push(ContainerStats {
            id: id.clone(),
            cpu_usage: Duration::from_secs(*cpu),
            cpu_throttled: Duration::from_secs(*cpu),
            cpu_periods: Default::default(),
            memory_working_set_bytes: 100,
            memory_usage_bytes: 200,
            memory_rss_bytes: 50,
        });
        sample.instances.push(Instance {
            pod: pod.clone(),
            container: "c".into(),
            id,
            attempt: *attempt,
        });
    }
    sample
}

/// Returns the values of the first series of a metric, the newest first.
fn values(recorder: &Recorder, now: u64, scope: Scope, metric: Metric) -> Vec<Option<f32>> {
    let query = Query {
        scope: Some(scope),
        histogram: true,
        seconds: HOUR,
        ..Query::default()
    };
    let report = recorder.query(Duration::from_secs(now), &query);
    let points = report
        .series
        .into_iter()
        .find(|series| series.1 == metric)
        .map(|series| series.2)
        .unwrap_or_default();
    points.into_iter().map(|point| Some(point?.0)).collect()
}

#[test]
fn restart_is_counted_and_causes_no_spike() {
    let mut recorder = Recorder::default();
    let web = pod("web-abc-1", "ReplicaSet", "web-abc");
    for (now, attempt, cpu) in [
        (0, 0, 900),
        (10, 0, 905),
        (15, 0, 906),
        (20, 0, 0),
        (30, 1, 10),
    ] {
        recorder.record(
            Duration::from_secs(now),
            &sample(&[(web.clone(), attempt, cpu)]),
        );
    }
    recorder.record(Duration::from_secs(40), &sample(&[]));
    for scope in [Scope::Pod, Scope::Workload] {
        assert_eq!(
            values(&recorder, 40, scope, Metric::CpuCores),
            [None, Some(1.0), None, Some(0.5)]
        );
        assert_eq!(
            values(&recorder, 40, scope, Metric::Restarts),
            [None, Some(1.0)]
        );
    }
}

#[test]
fn workloads_are_derived_from_names() {
    for (kind, owner, expected) in [
        ("ReplicaSet", "web-abc", ("Deployment", "web")),
        ("ReplicaSet", "web-other", ("ReplicaSet", "web-other")),
        ("Job", "report-29453760", ("CronJob", "report")),
        ("Job", "report-20260101", ("Job", "report-20260101")),
    ] {
        assert_eq!(workload(&pod("p", kind, owner)), expected);
    }
}

#[test]
fn ten_thousand_short_pods_stay_within_8_mib() {
    let mut recorder = Recorder::default();
    let database = pod("db-0", "StatefulSet", "db");
    for round in 0..100 {
        let name = |index: u64| format!("{:x>60}", round * 100 + index);
        let mut containers: Vec<_> = (0..100)
            .map(|number| (pod(&name(number), "Job", &name(number)), 1, 1))
            .collect();
        containers.push((database.clone(), 0, round));
        recorder.record(Duration::from_secs(round * 10), &sample(&containers));
        assert!(recorder.history.bytes() <= MAX_BYTES);
    }
    assert_eq!(
        (recorder.containers.len(), recorder.attempts.len()),
        (101, 101)
    );
    let query = Query {
        scope: Some(Scope::Pod),
        name: "db-0".into(),
        seconds: DAY,
        ..Query::default()
    };
    let report = recorder.query(Duration::from_secs(990), &query);
    assert!(report.evicted);
    assert_eq!(report.series[1].2, [Some((100.0, 100.0)); 100]);
}

#[test]
fn requests_survive_a_restart_of_the_gateway() {
    let mut recorder = Recorder::default();
    for (now, requests) in [(0, Some(500)), (10, Some(510)), (20, None), (30, Some(4))] {
        let gateway = requests.map(|requests: u32| {
            let prefix = "orlop_gateway_request";
            let route = r#"route="Ingress/shop/web""#;
            format!(
                "{prefix}s_total{{{route},code=\"5xx\"}} {}\n{prefix}_duration_seconds_count{{{route}}} {requests}\n\
                 {prefix}_duration_seconds_bucket{{le=\"0.025\",{route}}} {}\n\
                 {prefix}_duration_seconds_bucket{{le=\"1.0\",{route}}} {}\n",
                requests / 2,
                requests - 3,
                requests - 1
            )
        });
        recorder.record(
            Duration::from_secs(now),
            &Sample {
                gateway,
                ..Sample::default()
            },
        );
    }
    assert_eq!(
        values(&recorder, 30, Scope::Route, Metric::Requests),
        [Some(4.0), None, Some(10.0)]
    );
    assert_eq!(
        values(&recorder, 30, Scope::Route, Metric::Errors),
        [Some(2.0), None, Some(5.0)]
    );
    assert_eq!(
        values(&recorder, 30, Scope::Route, Metric::SlowRequests),
        [Some(1.0)]
    );
    assert_eq!(
        values(&recorder, 30, Scope::Route, Metric::Over25ms),
        [Some(3.0)]
    );
}
