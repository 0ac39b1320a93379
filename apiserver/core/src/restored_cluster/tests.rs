//! Tests of the identity and the first state of restored clusters.

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;

const OBJECTS: [(&str, &str); 6] = [
    (
        "/batch/cronjobs/shop/mail",
        r#"{"spec": {"suspend": false}}"#,
    ),
    (
        "/batch/jobs/shop/done",
        r#"{"status": {"conditions": [{"type": "Complete", "status": "True"}]}}"#,
    ),
    (
        "/batch/jobs/shop/running",
        r#"{"spec": {"suspend": false}}"#,
    ),
    ("/core/secrets/kube-system/orlop-alerts", "{}"),
    (
        "/orlop.dev/images/shop/web",
        r#"{"status": {"conditions": [{"type": "Available", "status": "True"}]}}"#,
    ),
    (
        "/core/nodes/a",
        r#"{"status": {"conditions": [{"type": "Ready", "status": "True"}], "addresses": [
            {"type": "InternalIP", "address": "10.243.0.1"}, {"type": "InternalIP", "address": "10.0.0.1"},
            {"type": "ExternalIP", "address": "192.0.2.1"}]}}"#,
    ),
];

fn restored(
    backup: &Snapshot,
    source: Option<&RestoredCluster>,
    mode: RestoreMode,
    second: i64,
) -> (RestoredCluster, Snapshot) {
    let now = Timestamp::from_second(second).unwrap();
    restore(backup, source, mode, now, &mut StdRng::seed_from_u64(1))
}

fn read(snapshot: &Snapshot, key: &str) -> Value {
    snapshot
        .get(key.as_bytes())
        .map_or(Value::Null, |entry| object::parse(&entry.value()).unwrap())
}

#[test]
fn restore_has_one_identity_and_forgets_what_was_observed() {
    let (cluster, state) = restored(
        &Snapshot::for_tests(OBJECTS),
        None,
        RestoreMode::Separate,
        100,
    );
    assert_eq!(
        read(&state, "/core/configmaps/kube-system/orlop-cluster-id-1")["metadata"]["uid"],
        cluster.id
    );
    assert_eq!(
        read(&state, "/orlop.dev/images/shop/web")["status"]["conditions"],
        json!([])
    );

    let node = read(&state, "/core/nodes/a");
    let addresses = items(&node["status"]["addresses"])
        .iter()
        .map(|address| text(&address["address"]));
    assert_eq!(Vec::from_iter(addresses), ["10.243.0.1", "192.0.2.1"]);
    assert_eq!(node["status"]["conditions"][0]["status"], "Unknown");
}

#[test]
fn only_a_test_suspends_jobs_and_loses_the_receivers() {
    for mode in [
        RestoreMode::Separate,
        RestoreMode::TakeOver,
        RestoreMode::Test,
        RestoreMode::TestWithEgress,
    ] {
        let (_, state) = restored(&Snapshot::for_tests(OBJECTS), None, mode, 100);
        let is_suspended = |key: &str| read(&state, key)["spec"]["suspend"] == true;

        assert_eq!(is_suspended("/batch/cronjobs/shop/mail"), mode.is_test());
        assert_eq!(is_suspended("/batch/jobs/shop/running"), mode.is_test());
        assert!(!is_suspended("/batch/jobs/shop/done"));
        assert_eq!(
            read(&state, "/core/secrets/kube-system/orlop-alerts").is_null(),
            mode.is_test()
        );
    }
}

#[test]
fn take_over_counts_only_for_its_own_cluster_and_never_for_a_test() {
    let (first, state) = restored(&Snapshot::default(), None, RestoreMode::TakeOver, 100);
    assert!(takes_over(
        &state,
        &RestoredCluster {
            mode: RestoreMode::Separate,
            ..first.clone()
        }
    ));
    assert!(!takes_over(
        &state,
        &RestoredCluster {
            mode: RestoreMode::Test,
            ..first.clone()
        }
    ));

    let (second, copy) = restored(&state, Some(&first), RestoreMode::Separate, 200);
    assert!(!takes_over(&copy, &second) && !takes_over(&state, &second));
}

#[test]
fn nodes_move_only_to_later_restores_and_servers_never() {
    let backup = Snapshot::default();
    let (first, _) = restored(&backup, None, RestoreMode::Separate, 100);
    let (repeated, _) = restored(&backup, None, RestoreMode::Separate, 1_800_000_000);
    let (with_wrong_clock, _) = restored(&backup, Some(&repeated), RestoreMode::Separate, 0);
    let clusters = [
        None,
        Some(&*first.id),
        Some(&*repeated.id),
        Some(&*with_wrong_clock.id),
    ];

    for pair in clusters.windows(2) {
        assert_eq!(Origin::of_host(pair[0], pair[0], true), Origin::Own);
        assert_eq!(Origin::of_host(pair[0], pair[1], true), Origin::EarlierNode);
        assert_eq!(Origin::of_host(pair[1], pair[0], true), Origin::Other);
        assert_eq!(Origin::of_host(pair[0], pair[1], false), Origin::Other);
    }
}
