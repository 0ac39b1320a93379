//! Tests of the decisions about crashes and errors at the gateway.

use std::net::IpAddr;

use gateway_core::error_counts::{BASELINE_SECONDS, ErrorLog, Query};
use k8s_openapi::api::core::v1::Pod;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};

use super::*;

/// Second at which a release begins, and at which it is ready.
const BEGAN: u64 = 600;
const READY: u64 = 610;
const ROUTE: &str = "Ingress/web";

fn at(second: u64) -> Timestamp {
    Timestamp::from_second(second.cast_signed()).unwrap()
}

/// Requests of a group of clients. Pairs are the values before the release, and from its start.
#[derive(Clone, Copy, Default)]
struct Load {
    /// First client, and number of clients.
    clients: (u32, u32),
    per_second: (f64, f64),
    error_share: (f64, f64),
    /// Whether they request the path that is probed.
    is_probed_path: bool,
}

fn users(per_second: f64, error_share: (f64, f64)) -> Load {
    Load {
        clients: (100, 50),
        per_second: (per_second, per_second),
        error_share,
        is_probed_path: false,
    }
}

fn one_client(per_second: (f64, f64), error_share: (f64, f64)) -> Load {
    Load {
        clients: (1, 1),
        per_second,
        error_share,
        is_probed_path: false,
    }
}

/// Observes a release through the gateway's log. Probes fail with the probability `probes`; `None`:
/// they are impossible. Returns the verdict, its time after the release was ready, and the number
/// of probes.
fn observe(seed: u64, loads: &[Load], probes: Option<f64>) -> (RouteVerdict, u64, u64) {
    observe_after(None, seed, loads, probes)
}

fn observe_after(
    last_rollback: Option<Timestamp>,
    seed: u64,
    loads: &[Load],
    probes: Option<f64>,
) -> (RouteVerdict, u64, u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut log = ErrorLog::default();
    let mut sent = 0;
    let routes = &[ROUTE.to_owned()];
    let release = Release {
        namespace: "a",
        routes,
        began: at(BEGAN),
        observed_from: at(READY),
        observed_until: at(READY + 60),
        last_rollback,
    };
    let mut due = at(READY);
    for now in 0..READY + 100 {
        let pick = |pair: (f64, f64)| if now < BEGAN { pair.0 } else { pair.1 };
        for load in loads {
            for _ in 0..(pick(load.per_second) + rng.random::<f64>()) as u64 {
                let address = IpAddr::from(
                    (load.clients.0 + rng.random_range(0..load.clients.1)).to_be_bytes(),
                );
                // The pods are recreated.
                let is_error =
                    (BEGAN..READY).contains(&now) || rng.random_bool(pick(load.error_share));
                log.record(now, address.into(), is_error, load.is_probed_path);
            }
        }
        let mut reads = LiveReadResults::new();
        while at(now) >= due {
            match check_routes(&release, at(now), &reads) {
                RouteVerdict::Observing(next) => due = next,
                RouteVerdict::Read(read) => {
                    let LiveRead::Path(path) = &read else {
                        panic!("{read:?}")
                    };
                    if let Some(share) = probes
                        && path.contains(PROBES_RESOURCE)
                    {
                        for _ in 0..PROBES_PER_ROUND {
                            log.record_probe(now, rng.random_bool(share));
                            sent += 1;
                        }
                    }
                    let summary = Summary {
                        routes: [(ROUTE.into(), log.query(now, &query(path)))].into(),
                        ..Summary::default()
                    };
                    assert!(
                        reads
                            .insert(read, LiveReadResult::Document(Box::new(json!(summary))))
                            .is_none()
                    );
                }
                verdict => return (verdict, now - READY, sent),
            }
        }
    }
    panic!("the observation does not end");
}

fn query(path: &str) -> Query {
    let seconds = |name: &str| {
        path.split('&')
            .find_map(|pair| pair.strip_prefix(name))
            .unwrap()
            .parse()
            .unwrap()
    };
    let baseline_end: u64 = seconds("releaseSeconds=");
    let observed: u64 = seconds("sinceSeconds=");
    Query {
        baseline_start: baseline_end + BASELINE_SECONDS,
        baseline_end,
        observed,
        ..Query::default()
    }
}

#[track_caller]
fn assert_fails(loads: &[Load], probes: Option<f64>, part: &str) {
    for seed in 0..3 {
        let result = observe(seed, loads, probes);
        assert!(
            matches!(&result, (RouteVerdict::Failed { message: text, .. }, ..=30, _) if text.contains(part)),
            "{result:?}"
        );
    }
}

#[track_caller]
fn assert_warns(loads: &[Load], probes: Option<f64>, part: &str) {
    let result = observe(1, loads, probes);
    let is_expected = matches!(&result, (RouteVerdict::Passed(Some(text)), _, ..=MAX_PROBES) if text.contains(part));
    assert!(is_expected, "{result:?}");
}

#[test]
fn good_releases_with_steady_errors_pass_at_any_rate_and_with_any_baseline() {
    for (rate, baseline) in [
        (0.0, 0.0),
        (0.3, 0.3),
        (3.0, 0.0),
        (3.0, 0.02),
        (3.0, 3.0),
        (8.0, 0.3),
        (50.0, 0.0),
    ] {
        for seed in 0..100 {
            let clients = (100, if seed % 2 == 0 { 1 } else { 50 });
            let load = Load {
                clients,
                per_second: (baseline, rate),
                ..users(0.0, (0.02, 0.02))
            };
            assert_eq!(
                observe(seed, &[load], Some(0.02)),
                (RouteVerdict::Passed(None), 60, 0),
                "{rate} {baseline} {seed}"
            );
        }
    }
    for seed in 0..20 {
        let always_bad = Load {
            per_second: (0.1, 10.0),
            ..users(0.0, (0.4, 0.4))
        };
        assert_eq!(
            observe(seed, &[always_bad], None).0,
            RouteVerdict::Passed(None),
            "{seed}"
        );
    }
}

#[test]
fn rise_needs_ten_errors_and_five_points() {
    let tally = |requests: u64, errors| Tally {
        successes: requests - errors,
        errors,
    };
    let before = tally(1_000_000, 20_000);
    assert!(
        error_rate::is_higher(before, tally(10, 10)) && !error_rate::is_higher(before, tally(9, 9))
    );
    assert!(
        error_rate::is_higher(before, tally(10_000, 701))
            && !error_rate::is_higher(before, tally(10_000, 699))
    );
}

#[test]
fn broken_release_fails_without_probes_if_several_clients_see_it() {
    assert_fails(
        &[users(3.0, (0.02, 0.5))],
        None,
        "requests to Ingress/web failed (",
    );
    assert_fails(
        &[users(40.0, (0.02, 0.15))],
        None,
        "against 2% before the release",
    );
    assert_fails(
        &[Load {
            per_second: (0.0, 5.0),
            ..users(0.0, (0.0, 0.5))
        }],
        None,
        "no requests to compare",
    );
}

#[test]
fn second_broken_release_is_not_excused_by_the_probes_of_the_first() {
    let earlier_probes = Load {
        is_probed_path: true,
        ..one_client((0.1, 0.0), (1.0, 1.0))
    };
    let loads = [earlier_probes, one_client((5.0, 5.0), (0.1, 1.0))];
    let verdict = |rollback| observe_after(Some(rollback), 1, &loads, Some(1.0)).0;

    assert!(matches!(
        verdict(at(BEGAN - 60)),
        RouteVerdict::Failed { .. }
    ));
    assert!(matches!(
        verdict(add_seconds(at(BEGAN), -601)),
        RouteVerdict::Passed(Some(_))
    ));
}

#[test]
fn one_client_can_neither_force_nor_prevent_a_rollback() {
    let provokes = one_client((0.0, 100.0), (0.0, 1.0));
    assert_warns(
        &[users(10.0, (0.02, 0.02)), provokes],
        Some(0.02),
        "depends on one client, and only ",
    );
    assert_warns(&[provokes], None, "cannot request this route itself");
    let dilutes_baseline = one_client((50.0, 0.0), (0.0, 0.0));
    assert_warns(
        &[users(5.0, (0.2, 0.2)), dilutes_baseline],
        Some(0.0),
        "depends on one client",
    );
    let path_was_broken = Load {
        is_probed_path: true,
        ..users(0.02, (1.0, 1.0))
    };
    assert_warns(
        &[users(10.0, (0.0, 0.0)), path_was_broken, provokes],
        Some(1.0),
        "failed before the release too",
    );

    let broken = users(5.0, (0.02, 0.5));
    assert_fails(
        &[broken, one_client((0.0, 300.0), (0.0, 0.0))],
        None,
        "Ingress/web",
    );
    assert_fails(
        &[broken, one_client((20.0, 0.0), (1.0, 1.0))],
        None,
        "Ingress/web",
    );
}

#[test]
fn broken_release_with_one_client_is_confirmed_by_probes() {
    for baseline in [0.0, 20.0] {
        let load = Load {
            is_probed_path: true,
            ..one_client((baseline, 20.0), (0.0, 0.5))
        };
        assert_fails(
            &[load],
            Some(0.5),
            "requests of the cluster itself failed too",
        );
    }
}

#[test]
fn incomplete_observation_is_extended_and_then_reported() {
    let routes = &[ROUTE.to_owned()];
    let release = Release {
        namespace: "a",
        routes,
        began: at(0),
        observed_from: at(10),
        observed_until: at(70),
        last_rollback: None,
    };
    let check = |now: u64, result: &LiveReadResult| {
        let read = release.read(ERRORS_RESOURCE, routes, at(now - 1));
        check_routes(&release, at(now), &[(read, result.clone())].into())
    };
    let document = |value: Value| LiveReadResult::Document(Box::new(value));
    for (result, part) in [
        (
            LiveReadResult::Failed("timeout".into()),
            "were not observed: timeout",
        ),
        (document(json!({})), "were not observed: missing field"),
        (
            document(json!({"incomplete": true, "silentNodes": ["n2"], "routes": {ROUTE: {}}})),
            "n2 did not answer",
        ),
        (
            document(json!({"incomplete": true, "silentNodes": [], "routes": {}})),
            "no gateway reports them",
        ),
    ] {
        assert_eq!(check(70, &result), RouteVerdict::Observing(at(73)));
        assert!(
            matches!(check(85, &result), RouteVerdict::Passed(Some(text)) if text.contains(part)),
            "{part}"
        );
    }
}

/// Returns a pod in the backoff after an exit.
fn crashed_pod(created: u64, restarts: i32, (finished, code, reason): (u64, i32, &str)) -> Value {
    let exit = json!({
        "containerID": restarts.to_string(),
        "exitCode": code,
        "reason": reason,
        "finishedAt": at(finished).to_string(),
    });
    let container = json!({
        "name": "c",
        "containerID": restarts.to_string(),
        "restartCount": restarts,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": exit},
    });
    json!({
        "metadata": {"name": "web", "uid": "u", "creationTimestamp": at(created).to_string()},
        "status": {"startTime": at(created).to_string(), "containerStatuses": [container]},
    })
}

/// Returns the index of the first state of a pod at which the release has failed.
fn first_failure(states: &[Value]) -> Option<usize> {
    let counter = CrashCounter::default();
    states.iter().position(|state| {
        let pod: Pod = serde_json::from_value(state.clone()).unwrap();
        counter.check([&pod], at(BEGAN), at(700)).is_some()
    })
}

#[test]
fn third_crash_since_the_release_fails_it() {
    let crashes = |created, restarts: std::ops::Range<i32>| -> Vec<Value> {
        restarts
            .map(|restarts| crashed_pod(created, restarts, (650, 1, "Error")))
            .collect()
    };
    assert_eq!(first_failure(&crashes(BEGAN, 0..5)), Some(2));
    assert_eq!(
        first_failure(&crashes(BEGAN, 2..5)),
        Some(0),
        "a new leader has not seen the first ones"
    );
    let earlier = crashed_pod(0, 7, (500, 1, "Error"));
    assert_eq!(
        first_failure(&[vec![earlier], crashes(0, 8..12)].concat()),
        Some(3)
    );
    let reboot = crashed_pod(BEGAN, 0, (640, 137, "ContainerStatusUnknown"));
    assert_eq!(
        first_failure(&[vec![reboot], crashes(BEGAN, 1..5)].concat()),
        Some(3)
    );

    let with_condition = |condition: Value| {
        let mut pod = crashed_pod(BEGAN, 2, (650, 1, "Error"));
        pod["status"]["conditions"] = json!([condition]);
        first_failure(&[pod])
    };
    let sandbox = |second| {
        json!({
            "type": "PodReadyToStartContainers",
            "status": "True",
            "lastTransitionTime": at(second).to_string(),
        })
    };
    assert_eq!(
        (with_condition(sandbox(601)), with_condition(sandbox(640))),
        (Some(0), None)
    );
    assert_eq!(
        with_condition(json!({"type": "DisruptionTarget", "status": "True"})),
        None
    );

    let mut running = crashed_pod(BEGAN, 2, (650, 1, "Error"));
    running["status"]["containerStatuses"][0]["state"] = json!({"running": {}});
    let mut completed = crashed_pod(BEGAN, 2, (650, 0, "Completed"));
    assert_eq!(first_failure(&[running, completed.clone()]), Some(1));
    completed["spec"] = json!({"restartPolicy": "OnFailure"});
    assert_eq!(first_failure(&[completed]), None);
}
