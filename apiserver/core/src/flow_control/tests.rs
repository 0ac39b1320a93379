//! Tests of classification, queuing and borrowing.

use serde_json::{Value, json};

use super::config::Queuing;
use super::*;
use crate::request::RequestInfo;
use crate::storage_keys::{FLOW_SCHEMAS, PRIORITY_LEVELS};
use crate::user::{MASTERS, User};

fn put(config: &mut FlowConfig, prefix: &[u8], name: &str, spec: Value) {
    let object = json!({"metadata": {"name": name, "uid": name}, "spec": spec}).to_string();
    let revision = config.revision() + 1;
    config.put(
        &[prefix, name.as_bytes()].concat(),
        object.as_bytes(),
        revision,
    );
}

fn put_schema(config: &mut FlowConfig, name: &str, precedence: u32, level: &str, rule: Value) {
    let spec = json!({"matchingPrecedence": precedence, "priorityLevelConfiguration": {"name": level},
        "distinguisherMethod": {"type": "ByUser"}, "rules": [rule]});
    put(config, FLOW_SCHEMAS, name, spec);
}

fn info(path: &str) -> RequestInfo {
    RequestInfo::parse(&http::Method::GET, path, "").unwrap_or_else(|_| panic!("parsed"))
}

/// Returns levels with one seat for each share. The path `/NAME` belongs to the level `NAME`.
fn with_levels(levels: &[(&str, Value)]) -> (FlowConfig, Dispatcher) {
    let mut config = FlowConfig::default();
    let mut rest = 600;
    for (name, limited) in levels {
        rest -= limited["nominalConcurrencyShares"]
            .as_u64()
            .expect("shares");
        put(
            &mut config,
            PRIORITY_LEVELS,
            name,
            json!({"type": "Limited", "limited": limited}),
        );
        let rule = json!({"subjects": [{"user": {"name": "*"}}],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": [format!("/{name}")]}]});
        put_schema(&mut config, name, 100, name, rule);
    }
    put(
        &mut config,
        PRIORITY_LEVELS,
        "catch-all",
        json!({"limited": {"nominalConcurrencyShares": rest}}),
    );
    let mut dispatcher = Dispatcher::default();
    assert!(dispatcher.configure(&config));
    (config, dispatcher)
}

fn queued(seats: u32) -> Value {
    json!({"nominalConcurrencyShares": seats,
        "limitResponse": {"queuing": {"queues": 128, "handSize": 2, "queueLengthLimit": 3}}})
}

/// Sends requests until one is rejected. Returns those that execute, those that wait, and the
/// reason.
fn flood(
    (config, dispatcher): &mut (FlowConfig, Dispatcher),
    user: &str,
    path: &str,
) -> (Vec<Ticket>, Vec<Ticket>, Rejection) {
    let request = config.classify(&User::authenticated(user, &[]), &info(path));
    let mut executing = Vec::new();
    let mut waiting = Vec::new();
    loop {
        match dispatcher.arrive(&request) {
            Admission::Execute(ticket) => executing.push(ticket),
            Admission::Wait(ticket) => waiting.push(ticket),
            Admission::Reject(reason) => return (executing, waiting, reason),
        }
    }
}

#[test]
fn first_matching_schema_with_a_level_classifies() {
    let (mut config, _) = with_levels(&[("a", queued(1))]);
    let accounts = json!([{"serviceAccount": {"namespace": "ci", "name": "*"}}]);
    let rule = json!({"subjects": accounts, "resourceRules": [
        {"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "nodes/status"], "namespaces": ["*"]}]});
    put_schema(&mut config, "second", 5, "a", rule.clone());
    put_schema(&mut config, "first", 5, "a", rule.clone());
    put_schema(&mut config, "dangling", 2, "missing", rule);
    let robot = User::service_account("ci", "robot");
    let other = User::service_account("ci2", "robot");
    for (user, path, expected) in [
        (&robot, "/api/v1/namespaces/x/pods/p", "first"),
        (&other, "/api/v1/namespaces/x/pods/p", "catch-all"),
        (&robot, "/api/v1/namespaces/x/pods", "catch-all"),
        (&robot, "/api/v1/namespaces/x/pods/p/status", "catch-all"),
        (&robot, "/api/v1/nodes/n/status", "catch-all"),
        (&robot, "/a", "a"),
        (&robot, "/a/b", "a"),
        (&robot, "/ab", "catch-all"),
    ] {
        assert_eq!(
            config.classify(user, &info(path)).schema,
            expected,
            "{path}"
        );
    }
}

#[test]
fn administrators_and_streams_need_no_seat_without_any_objects() {
    let config = FlowConfig::default();
    let user = User::anonymous();
    assert!(config.classify(&user, &info("/api")).needs_seat);
    assert!(
        !config
            .classify(&user, &info("/api/v1/namespaces/x/pods/p/exec"))
            .needs_seat
    );
    assert!(
        !config
            .classify(
                &User::authenticated("ada", &[MASTERS.to_owned()]),
                &info("/api")
            )
            .needs_seat
    );
}

#[test]
fn one_flow_leaves_seats_to_others() {
    let mut server = with_levels(&[("a", queued(10))]);
    let (executing, waiting, reason) = flood(&mut server, "greedy", "/a");
    assert_eq!(
        (executing.len(), waiting.len(), reason),
        (8, 6, Rejection::QueueFull)
    );
    assert_eq!(flood(&mut server, "modest", "/a").0.len(), 2);
}

#[test]
fn free_seat_goes_to_the_flow_with_the_fewest() {
    let mut server = with_levels(&[("a", queued(2))]);
    let (executing, _, _) = flood(&mut server, "greedy", "/a");
    let (_, modest, _) = flood(&mut server, "modest", "/a");
    let dispatcher = &mut server.1;
    // A request that gives up frees no seat, and does not get one.
    dispatcher.finish(&modest[0]);
    assert_eq!(dispatcher.poll_dispatch(), None);
    dispatcher.finish(&executing[0]);
    let next = dispatcher.poll_dispatch().expect("a request");
    assert!(modest[1..].iter().any(|ticket| ticket.id == next));
    assert_eq!(dispatcher.poll_dispatch(), None);
}

#[test]
fn unused_seats_are_lent_within_the_limits_and_stay_available_to_their_level() {
    let mut server = with_levels(&[
        (
            "lender",
            json!({"nominalConcurrencyShares": 10, "lendablePercent": 50}),
        ),
        (
            "limited",
            json!({"nominalConcurrencyShares": 2, "borrowingLimitPercent": 100}),
        ),
        ("unlimited", json!({"nominalConcurrencyShares": 2})),
    ]);
    let (limited, _, reason) = flood(&mut server, "u", "/limited");
    assert_eq!((limited.len(), reason), (4, Rejection::ConcurrencyLimit));
    assert_eq!(flood(&mut server, "u", "/unlimited").0.len(), 5);
    assert_eq!(flood(&mut server, "u", "/lender").0.len(), 10);
    limited.iter().for_each(|ticket| server.1.finish(ticket));
    assert_eq!(flood(&mut server, "u", "/limited").0.len(), 2);
}

#[test]
fn deleted_level_serves_its_queues_and_is_then_removed() {
    let mut server = with_levels(&[("a", queued(1))]);
    let (mut executing, mut waiting, _) = flood(&mut server, "u", "/a");
    let (config, dispatcher) = &mut server;
    let outdated = config.clone();
    config.remove(&[PRIORITY_LEVELS, "a".as_bytes()].concat(), 100);
    assert!(dispatcher.configure(config) && !dispatcher.configure(&outdated));
    while let Some(ticket) = executing.pop() {
        dispatcher.finish(&ticket);
        let next = dispatcher.poll_dispatch();
        executing.extend(waiting.extract_if(.., |ticket| Some(ticket.id) == next));
    }
    assert!(waiting.is_empty());
    assert_eq!(dispatcher.usage().len(), 1);
}

#[test]
fn hand_has_different_queues() {
    for flow in [0, 1, 23, 0x1234_5678_9abc, u64::MAX] {
        assert_eq!(
            dispatcher::hand(
                flow,
                Queuing {
                    queues: 4,
                    hand_size: 4,
                    length_limit: 1
                }
            ),
            [0, 1, 2, 3]
        );
    }
}
