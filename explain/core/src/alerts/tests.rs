//! Tests of alerts in simulated time. A round takes 30 seconds.

use std::time::Duration;

use explain_types::alerts::TestResult;
use explain_types::alerts::config::Config;
use explain_types::alerts::silence::Silence;
use explain_types::review::{Answer, Problem};
use explain_types::{Finding, Fix, ObjectId, Verdict};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use super::state::State;
use super::{Alerter, Delivery, INTERVAL};

const WEBHOOK: (&str, &str) = ("webhook", "https://example.com/hook");
const HEARTBEAT: (&str, &str) = ("heartbeat", "https://example.com/ping");

struct Cluster {
    alerter: Alerter,
    now: Timestamp,
    elapsed: Duration,
    failing: Option<&'static str>,
    failures: usize,
    sent: Vec<Delivery>,
}

fn config(keys: &[(&str, &str)]) -> Config {
    let data = keys
        .iter()
        .map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().to_vec())));
    Config::of(&Secret {
        data: Some(data.collect()),
        ..Secret::default()
    })
}

fn deployment(name: &str) -> ObjectId {
    ObjectId::new("apps", "Deployment", "shop", name)
}

/// Returns a problem of the Deployment `web`, whose pod has another name each time.
fn crash(verdict: Verdict, reason: &str, pod: usize) -> Problem {
    let pod = ObjectId::new("", "Pod", "shop", &format!("web-{pod}"));
    let cause =
        Finding::new(verdict, reason, pod, "crashes <!channel>").evidence("log: password=1");
    let source = deployment("web");
    let affected = vec![deployment("web")];
    Problem {
        verdict,
        cause,
        source,
        affected,
        ..Problem::default()
    }
}

fn dead_node(workloads: usize) -> Problem {
    let source = ObjectId::new("", "Node", "", "a");
    let fix = Fix::guess("start the host").command("orlop drain a");
    let cause = Finding::broken("Unreachable", source.clone(), "is unreachable").fix(fix);
    let affected = (0..workloads)
        .map(|number| deployment(&format!("app-{number}")))
        .collect();
    Problem {
        verdict: Verdict::Broken,
        cause,
        source,
        affected,
        ..Problem::default()
    }
}

impl Cluster {
    fn new(keys: &[(&str, &str)]) -> Self {
        let alerter = Alerter::new(config(keys), State::default());
        let now = Timestamp::UNIX_EPOCH;
        let elapsed = Duration::ZERO;
        Self {
            alerter,
            now,
            elapsed,
            failing: None,
            failures: 0,
            sent: Vec::new(),
        }
    }

    fn observe(&mut self, answer: Result<&Answer, &str>) {
        self.now += INTERVAL;
        self.alerter.observe(
            answer,
            std::mem::replace(&mut self.elapsed, INTERVAL),
            self.now,
        );
    }

    fn send(&mut self, lists: Vec<Vec<Delivery>>) {
        for list in lists {
            for delivery in list {
                let error = (self.failing == Some(delivery.receiver.as_str()))
                    .then(|| "status 500".to_owned());
                self.alerter.handle_result(&delivery, error.clone());
                if error.is_some() {
                    self.failures += 1;
                    break;
                }
                self.sent.push(delivery);
            }
        }
    }

    fn run(&mut self, rounds: usize, problems: &[Problem]) {
        for _ in 0..rounds {
            self.observe(Ok(&Answer {
                problems: problems.to_vec(),
                ..Answer::default()
            }));
            self.send(self.alerter.deliveries(self.now));
            self.send(self.alerter.heartbeats());
        }
    }

    fn change_leader(&mut self) {
        let state =
            serde_json::from_str(&serde_json::to_string(self.alerter.state()).unwrap()).unwrap();
        self.alerter = Alerter::new(self.alerter.config.clone(), state);
        self.elapsed = Duration::ZERO;
    }

    fn bodies(&self, receiver: &str) -> Vec<String> {
        let own = self
            .sent
            .iter()
            .filter(|delivery| delivery.receiver == receiver);
        own.map(|delivery| delivery.request.body.clone().unwrap_or_default().1)
            .collect()
    }

    fn json(&self, receiver: &str) -> Vec<Value> {
        self.bodies(receiver)
            .iter()
            .map(|body| serde_json::from_str(body).unwrap())
            .collect()
    }

    fn statuses(&self) -> Vec<String> {
        self.json("webhook")
            .iter()
            .map(|body| body["status"].as_str().unwrap().to_owned())
            .collect()
    }
}

#[test]
fn a_failed_node_is_one_message_whenever_the_leader_changes() {
    for (change, is_before_sending) in (0..30).flat_map(|round| [(round, false), (round, true)]) {
        let mut cluster = Cluster::new(&[WEBHOOK]);
        for round in 0..30 {
            // Its pods are replaced one after the other.
            let problems = if round < 20 {
                vec![dead_node(50 - round)]
            } else {
                Vec::new()
            };
            cluster.observe(Ok(&Answer {
                problems,
                ..Answer::default()
            }));
            if round == change && is_before_sending {
                cluster.change_leader();
            }
            cluster.send(cluster.alerter.deliveries(cluster.now));
            if round == change && !is_before_sending {
                cluster.change_leader();
            }
            assert!(
                round >= 4 || cluster.sent.is_empty(),
                "sent before two minutes"
            );
        }
        assert_eq!(
            cluster.statuses(),
            ["firing", "resolved"],
            "change in round {change}"
        );
        let messages = cluster.json("webhook");
        assert_eq!(messages[0]["id"], messages[1]["id"]);
        let text = messages[0]["text"].as_str().unwrap();
        assert!(
            text.contains("Affects deployment/app-0") && text.contains("orlop drain a"),
            "{text}"
        );
        assert!(cluster.alerter.state().alerts.is_empty());
    }
}

#[test]
fn a_hundred_rollouts_with_short_failures_send_nothing() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    for rollout in 0..100 {
        cluster.run(
            1 + rollout % 2,
            &[crash(Verdict::Broken, "NotReady", rollout)],
        );
        cluster.run(1, &[crash(Verdict::Notice, "NotReady", rollout)]);
        cluster.run(rollout % 3, &[]);
    }
    assert!(cluster.sent.is_empty());
}

#[test]
fn a_flapping_cause_is_one_alert_and_then_causes_no_writes() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    for pod in 0..50 {
        cluster.run(3, &[crash(Verdict::Broken, "Crashes", pod)]);
        cluster.run(1, &[]);
    }
    cluster.run(1, &[crash(Verdict::Broken, "Crashes", 50)]);
    let state = cluster.alerter.state().clone();
    cluster.run(9, &[crash(Verdict::Broken, "Crashes", 51)]);
    assert_eq!(cluster.statuses(), ["firing"]);
    assert_eq!(cluster.alerter.state(), &state);
}

#[test]
fn unknown_neither_fires_nor_resolves() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    let unknown = [crash(Verdict::Unknown, "NotObserved", 0)];
    cluster.run(3, &[crash(Verdict::Broken, "Crashes", 0)]);
    cluster.run(20, &unknown);
    assert!(cluster.sent.is_empty());
    cluster.run(2, &[crash(Verdict::Broken, "Crashes", 0)]);
    cluster.run(20, &unknown);
    for _ in 0..20 {
        cluster.observe(Err("no quorum"));
        cluster.observe(Ok(&Answer {
            omitted_problems: 1,
            ..Answer::default()
        }));
    }
    cluster.run(1, &[]);
    assert_eq!(cluster.statuses(), ["firing"]);
    // The verdict Unknown for another object does not affect this alert.
    cluster.run(
        3,
        &[Problem {
            verdict: Verdict::Unknown,
            ..dead_node(1)
        }],
    );
    assert_eq!(cluster.statuses(), ["firing", "resolved"]);
}

#[test]
fn a_failing_receiver_is_retried_with_backoff_is_reported_and_stops_the_heartbeat() {
    let mut cluster = Cluster::new(&[WEBHOOK, HEARTBEAT, ("slack", "https://example.com/slack")]);
    cluster.failing = Some("webhook");
    cluster.run(20, &[dead_node(1)]);
    assert_eq!(cluster.failures, 5);
    assert_eq!(
        (
            cluster.bodies("slack").len(),
            cluster.bodies("heartbeat").len()
        ),
        (1, 2)
    );
    assert_eq!(
        cluster.alerter.record().errors,
        ["cannot send to webhook, will retry: status 500"]
    );
    cluster.run(10, &[]);
    cluster.failing = None;
    cluster.run(10, &[]);
    assert_eq!(cluster.statuses(), ["resolved"]);
    assert!(cluster.bodies("webhook")[0].contains("is unreachable"));
    assert!(cluster.alerter.record().errors.is_empty() && cluster.bodies("heartbeat").len() > 2);
}

#[test]
fn no_heartbeat_while_the_problems_are_unknown() {
    let mut cluster = Cluster::new(&[HEARTBEAT]);
    cluster.observe(Err("no quorum"));
    assert!(cluster.alerter.heartbeats().is_empty());
    assert_eq!(
        cluster.alerter.record().errors,
        ["cannot list the problems: no quorum"]
    );
    cluster.run(10, &[]);
    assert_eq!(cluster.bodies("heartbeat").len(), 5);
}

#[test]
fn the_heartbeat_stops_while_an_alert_has_no_receiver() {
    let mut cluster = Cluster::new(&[HEARTBEAT]);
    cluster.run(20, &[dead_node(1)]);
    assert_eq!(cluster.bodies("heartbeat").len(), 2);
    cluster.run(5, &[]);
    assert_eq!(cluster.bodies("heartbeat").len(), 3);
}

#[test]
fn a_silence_delays_the_alerts_of_its_object_until_it_ends() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    for name in ["web", "app-0"] {
        cluster.alerter.config.silences.push(Silence {
            object: Some(deployment(name)),
            until: cluster.now + INTERVAL * 20,
        });
    }
    let problems = [crash(Verdict::Broken, "Crashes", 0), dead_node(1)];

    cluster.run(10, &problems);
    let state = cluster.alerter.state().clone();
    cluster.run(9, &problems);
    assert_eq!(cluster.alerter.state(), &state);
    assert_eq!(cluster.alerter.record().silences, 2);
    assert_eq!(
        Vec::from_iter(
            cluster
                .json("webhook")
                .iter()
                .map(|it| it["reason"].clone())
        ),
        ["Unreachable"]
    );

    cluster.run(1, &problems);
    assert_eq!(cluster.json("webhook")[1]["reason"], "Crashes");
    assert_eq!(cluster.alerter.record().silences, 0);
}

#[test]
fn a_message_names_the_sites_then_the_cause_then_the_command() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    cluster.run(
        5,
        &[Problem {
            sites: vec!["shop.example.com".to_owned()],
            ..dead_node(1)
        }],
    );

    let message = &cluster.json("webhook")[0];
    assert_eq!(
        message["title"],
        "[orlop] FIRING: shop.example.com: Unreachable node/a"
    );
    let expected = "Affected sites: shop.example.com. Broken: node/a is unreachable. Affects deployment/app-0 in namespace shop.\n\
        Fix (a guess): start the host.\n  orlop drain a\n\
        Details: orlop why deployment/app-0 -n shop\n\
        Silence: orlop alerts silence node/a --for 4h";
    assert_eq!(message["text"], expected);
}

#[test]
fn a_message_also_has_the_restore_of_lost_data() {
    let mut problem = dead_node(1);
    let restore = "orlop backup restore-volumes --from-node a";
    problem
        .cause
        .fixes
        .push(Fix::guess("if the host is lost, restore").command(restore));
    let mut cluster = Cluster::new(&[WEBHOOK]);
    cluster.run(5, &[problem]);

    let text = cluster.json("webhook")[0]["text"].to_string();
    assert!(
        text.contains("orlop drain a") && text.contains(restore),
        "{text}"
    );
}

#[test]
fn alertmanager_gets_the_same_labels_every_minute_and_the_end_once() {
    let mut cluster = Cluster::new(&[("alertmanager", "http://example.com:9093/")]);
    for pod in 0..10 {
        cluster.run(1, &[crash(Verdict::Broken, "Crashes", pod)]);
    }
    assert_eq!(cluster.sent.len(), 3);
    cluster.run(20, &[]);
    assert_eq!(
        cluster.sent[0].request.url.as_str(),
        "http://example.com:9093/api/v2/alerts"
    );
    let messages = cluster.json("alertmanager");
    assert_eq!(messages.len(), 6);
    assert!(
        messages
            .iter()
            .all(|message| message[0]["labels"] == messages[0][0]["labels"])
    );
    assert_eq!(messages[5][0]["endsAt"], "1970-01-01T00:07:00Z");
}

#[test]
fn messages_have_no_logs_unless_requested_and_mention_no_channel() {
    for (includes_logs, value) in [(false, "false"), (true, "true\n")] {
        let url = "https://example.com/topic?auth=a";
        let mut cluster =
            Cluster::new(&[("slack.team", url), ("ntfy", url), ("include-logs", value)]);
        assert_eq!(cluster.alerter.question().without_logs, !includes_logs);
        cluster.run(5, &[crash(Verdict::Broken, "Crashes", 0)]);
        assert_eq!(
            cluster.bodies("ntfy")[0].contains("password"),
            includes_logs
        );
        assert!(cluster.bodies("slack.team")[0].contains("&lt;!channel&gt;"));
        assert!(
            cluster.sent[0]
                .request
                .url
                .as_str()
                .starts_with(&format!("{url}&title="))
        );
    }
}

#[test]
fn one_namespace_cannot_displace_the_others() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    let many = (0..150).map(|number| crash(Verdict::Broken, &format!("Reason{number}"), 0));
    cluster.run(20, &many.chain([dead_node(1)]).collect::<Vec<_>>());
    let record = cluster.alerter.record();
    assert_eq!(
        (record.firing, record.omitted, cluster.sent.len()),
        (21, 130, 21)
    );
}

#[test]
fn invalid_keys_are_reported_without_their_values() {
    let config = config(&[
        WEBHOOK,
        ("slak", "https://token"),
        ("ntfy", "token"),
        ("delay-seconds", "2m"),
    ]);
    assert_eq!((config.receivers.len(), config.errors.len()), (1, 3));
    assert!(!config.errors.concat().contains("token"));
}

#[test]
fn a_test_is_sent_once() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    cluster.send(cluster.alerter.tests("1", cluster.now).unwrap());
    cluster.alerter.handle_test(TestResult {
        id: "1".to_owned(),
        ..TestResult::default()
    });
    cluster.change_leader();
    assert!(cluster.alerter.tests("1", cluster.now).is_none());
    assert_eq!(cluster.statuses(), ["test"]);
}

#[test]
fn an_unchecked_namespace_keeps_its_alerts_and_is_reported_while_others_fire() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    cluster.run(10, &[crash(Verdict::Broken, "Crashes", 0)]);
    let problems = vec![dead_node(1)];
    let answer = Answer {
        problems,
        unchecked_namespaces: vec!["shop".into()],
        ..Answer::default()
    };
    for _ in 0..20 {
        cluster.observe(Ok(&answer));
        cluster.send(cluster.alerter.deliveries(cluster.now));
    }
    assert_eq!(cluster.statuses(), ["firing", "firing"]);
    assert!(cluster.alerter.record().errors[0].contains("namespace shop"));
}

#[test]
fn a_lack_of_protection_is_one_message_whatever_its_reasons_are() {
    let mut cluster = Cluster::new(&[WEBHOOK]);
    for reason in explain_types::replica::PROTECTION_REASONS {
        cluster.run(20, &[crash(Verdict::Broken, reason, 0)]);
    }
    assert_eq!(cluster.statuses(), ["firing"]);
}
