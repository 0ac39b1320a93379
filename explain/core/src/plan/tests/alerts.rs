//! Alerts while the scenario of a plan runs: the controllers change the state, and the explanations find its problems.

use std::time::Duration;

use api_typed::pod::{is_ready, node_name};
use apiserver_core::{ClusterState, StateIndexes, User};
use explain_types::Verdict;
use explain_types::alerts::config::Config;
use explain_types::review::{Answer, Question};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use super::{Fixture, admin, app, apply, node, yaml};
use crate::alerts::state::State;
use crate::alerts::{Alerter, INTERVAL};
use crate::answer::{self, Input, Step};
use crate::observation::Observations;
use crate::simulation::Cluster;
use crate::view::View;

/// Time of a round of alerts, and the problems in it.
type Round = (Timestamp, Answer);

#[test]
fn a_failed_node_with_fifty_pods_is_one_alert_whenever_the_leader_changes() {
    let mut fixture = empty_cluster();
    fixture.apply([vec![node("a", "5")], fifty_pods()].concat());
    fixture.apply(vec![node("b", "2"), node("c", "2")]);
    let mut rounds = Vec::new();
    run(&fixture, |cluster| {
        let running = cluster
            .nodes
            .pods
            .values()
            .filter(|pod| node_name(pod) == Some("a") && is_ready(pod));
        assert_eq!(running.count(), 50);
        cluster.lose_node("a");
        // This outlasts the toleration of the pods, and then the delay of an alert.
        for _ in 0..20 {
            cluster.run_for(INTERVAL).unwrap();
            rounds.push(round(cluster));
        }
    });
    // The evicted pods of the StatefulSet keep their successors from being created.
    let affected = &rounds[rounds.len() - 1].1.problems[0].affected;
    assert!(
        affected.iter().any(|id| id.kind == "StatefulSet"),
        "{affected:?}"
    );
    for change in 0..rounds.len() {
        let sent = messages(&rounds, "120", change);
        let texts: Vec<&Value> = sent.iter().map(|message| &message["text"]).collect();
        assert_eq!(sent.len(), 1, "{texts:#?}");
        assert_eq!(sent[0]["title"], "[orlop] FIRING: Unreachable node/a");
    }
}

#[test]
fn a_hundred_good_rollouts_are_no_alert() {
    let strategies = [
        json!({}),
        json!({"type": "Recreate"}),
        json!({"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}),
        json!({"rollingUpdate": {"maxSurge": "100%", "maxUnavailable": 0}}),
    ];
    let mut workloads = vec![stateful_set("db", 1)];
    for (number, strategy) in strategies.into_iter().enumerate() {
        let mut objects = app(
            &format!("app-{number}"),
            if number == 0 { 2 } else { 1 },
            "100m",
        );
        objects[0]["spec"]["strategy"] = strategy;
        objects[0]["spec"]["revisionHistoryLimit"] = 1.into();
        workloads.push(objects);
    }
    let mut fixture = empty_cluster();
    fixture.apply(
        [
            vec![node("a", "4"), node("b", "4"), budget("app-0")],
            workloads.concat(),
        ]
        .concat(),
    );
    let mut rounds = Vec::new();
    run(&fixture, |cluster| {
        for version in 0..100 / workloads.len() {
            let image = format!("next:{version}");
            for [workload, _] in &workloads {
                let mut patch = workload.clone();
                patch["patch"] = true.into();
                patch["spec"]["template"]["spec"]["containers"][0]["image"] = image.as_str().into();
                cluster.write(&apply(patch)).unwrap();
            }
            // A pod starts or stops in two seconds, so each step of a rollout is seen.
            for _ in 0..4 {
                rounds.push(round(cluster));
                cluster.run_for(Duration::from_millis(2100)).unwrap();
            }
            assert_eq!(cluster.nodes.pods.len(), 6);
            assert!(
                cluster
                    .nodes
                    .pods
                    .values()
                    .all(|pod| is_ready(pod) && json!(**pod).to_string().contains(&image))
            );
        }
    });
    assert!(
        rounds
            .iter()
            .any(|(_, answer)| answer.verdict != Verdict::Healthy)
    );
    // Without a delay, it does not matter how long a step takes.
    assert_eq!(messages(&rounds, "0", 0).first(), None);
}

#[test]
fn an_alert_has_a_fix_that_its_sender_may_not_apply() {
    let mut fixture = empty_cluster();
    let [deployment, mut service] = app("shop", 1, "1");
    service["spec"]["selector"]["app"] = "shpo".into();
    fixture.apply(vec![node("a", "4"), deployment, service]);
    run(&fixture, |cluster| {
        cluster.run_for(INTERVAL * 4).unwrap();
        let text = messages(&[round(cluster)], "0", 0)[0]["text"].to_string();
        assert!(
            text.contains("shpo -> shop") && text.contains(" --fix"),
            "{text}"
        );
        assert!(!text.contains("may not"), "{text}");
    });
}

/// Returns a cluster with the endpoint that a running server publishes.
fn empty_cluster() -> Fixture {
    let mut fixture = Fixture::new();
    let slice = "{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
        metadata: {name: server, labels: {kubernetes.io/service-name: kubernetes}}, \
        endpoints: [{addresses: [192.0.2.1]}], ports: [{name: https, port: 6443}]}";
    fixture.step("apply", slice);
    fixture
}

/// Returns workloads whose pods move to other nodes, wait for their own node, or find no room elsewhere.
fn fifty_pods() -> Vec<Value> {
    let mut objects: Vec<Value> = (0..4)
        .flat_map(|number| app(&format!("app-{number}"), 10, "10m"))
        .collect();
    let mut pinned = app("pinned", 2, "10m");
    pinned[0]["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "a"});
    let [mut daemon_set, _] = app("daemon", 1, "10m");
    daemon_set["kind"] = "DaemonSet".into();
    daemon_set["spec"]
        .as_object_mut()
        .unwrap()
        .remove("replicas");
    let pod = yaml(
        "{apiVersion: v1, kind: Pod, metadata: {name: bare}, spec: {containers: [{name: a, image: a}]}}",
    );
    objects.extend(
        [
            pinned,
            app("large", 3, "1500m"),
            stateful_set("db", 3),
            [daemon_set, pod],
        ]
        .concat(),
    );
    objects.extend([budget("app-0"), budget("db")]);
    objects
}

fn stateful_set(name: &str, replicas: u32) -> [Value; 2] {
    let [mut set, mut service] = app(name, replicas, "10m");
    set["kind"] = "StatefulSet".into();
    set["spec"]["serviceName"] = name.into();
    service["spec"]["clusterIP"] = "None".into();
    [set, service]
}

fn budget(name: &str) -> Value {
    let spec = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": name}}});
    json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": name}, "spec": spec})
}

fn run(fixture: &Fixture, scenario: impl FnOnce(&mut Cluster<'_>)) {
    let derived = StateIndexes::build(&fixture.snapshot);
    let user = admin();
    let state = ClusterState {
        snapshot: &fixture.snapshot,
        derived: &derived,
        config: &fixture.config,
    };
    let view = View::new(state, &user);
    let mut cluster = Cluster::start(&view, &[], fixture.now).unwrap();
    // New objects are never broken.
    cluster.run_for(Duration::from_secs(3600)).unwrap();
    scenario(&mut cluster);
}

/// Lists the problems with the permissions of the sender.
fn round(cluster: &Cluster<'_>) -> Round {
    let user = &User::authenticated(apiserver_core::user::ALERTS, &[]);
    let now = cluster.api.now.wall;
    let input = Input {
        state: cluster.api.state(),
        user,
        now,
        observations: &Observations::new(),
        can_observe: false,
        cache: &Default::default(),
    };
    let Ok(Step::Done(answer)) = answer::answer(input, &Question::default()) else {
        panic!("no answer")
    };
    assert_eq!(answer.missing_permissions, []);
    (now, *answer)
}

/// Returns what a webhook gets if a new leader begins with the round `change`.
fn messages(rounds: &[Round], delay_seconds: &str, change: usize) -> Vec<Value> {
    let keys = [
        ("webhook", "https://example.com"),
        ("delay-seconds", delay_seconds),
    ];
    let data = Some(
        keys.map(|(key, value)| (key.to_owned(), ByteString(value.into())))
            .into(),
    );
    let config = Config::of(&Secret {
        data,
        ..Secret::default()
    });
    let mut alerter = Alerter::new(config.clone(), State::default());
    let mut sent = Vec::new();
    for (index, (now, answer)) in rounds.iter().enumerate() {
        if index == change {
            alerter = Alerter::new(
                config.clone(),
                serde_json::from_value(json!(alerter.state())).unwrap(),
            );
        }
        alerter.observe(
            Ok(answer),
            if index == change {
                Duration::ZERO
            } else {
                INTERVAL
            },
            *now,
        );
        for delivery in alerter.deliveries(*now).concat() {
            alerter.handle_result(&delivery, None);
            sent.push(serde_json::from_str(&delivery.request.body.unwrap().1).unwrap());
        }
    }
    sent
}
