//! Tests nodes that stop sending heartbeats and recover.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::heartbeat::{HeartbeatReach, NodeStall, REACH_ANNOTATION, SilenceReport};
use serde_json::json;

use super::NodeLifecycleController;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::controller::Controller;
use crate::framework::heartbeats::HeartbeatPoll;

const HEALTHY: &str = "True";
const WITHHELD: &str = "Unknown unreachable:NoSchedule";
const EVICTING: &str = "Unknown unreachable:NoSchedule unreachable:NoExecute";

/// Nodes with one pod each, and the heartbeats at their server.
struct Nodes {
    cluster: FakeCluster,
    report: SilenceReport,
    /// Whether the server keeps heartbeats.
    is_supported: bool,
}

impl Nodes {
    /// Returns healthy nodes whose server has been running for an hour.
    fn new(names: &str, reach: HeartbeatReach) -> Self {
        let report = SilenceReport {
            has_quorum: true,
            uptime_millis: 3_600_000,
            ..SilenceReport::default()
        };
        let cluster = FakeCluster::new(1, &[NodeLifecycleController::NAME]);
        let mut nodes = Nodes {
            cluster,
            report,
            is_supported: true,
        };
        for name in names.split(' ') {
            nodes
                .cluster
                .put("nodes", json!({"metadata": {"name": name}, "spec": {}}));
            nodes.post_status(name, "True");
            nodes.renew_lease(name, reach);
            let status =
                json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            let spec = json!({"nodeName": name, "containers": []});
            nodes.cluster.put(
                "pods",
                json!({"metadata": {"name": name}, "spec": spec, "status": status}),
            );
        }
        nodes.run(
            1,
            if reach == HeartbeatReach::NoServer {
                ""
            } else {
                names
            },
        );
        nodes
    }

    fn with_heartbeats(names: &str) -> Self {
        Self::new(names, HeartbeatReach::AllServers)
    }

    fn post_status(&mut self, name: &str, ready: &str) {
        let ready = json!({
            "type": "Ready",
            "status": ready,
            "lastHeartbeatTime": self.cluster.now.to_string(),
        });
        self.cluster
            .patch("nodes", name, json!({"status": {"conditions": [ready]}}));
    }

    fn renew_lease(&mut self, name: &str, reach: HeartbeatReach) {
        let annotations = reach
            .annotation()
            .map(|value| json!({REACH_ANNOTATION: value}));
        let metadata = json!({
            "name": name,
            "namespace": "kube-node-lease",
            "uid": name,
            "annotations": annotations,
        });
        let seconds = if reach == HeartbeatReach::AllServers {
            600
        } else {
            40
        };
        let spec = json!({
            "leaseDurationSeconds": seconds,
            "renewTime": format!("{:.6}", self.cluster.now),
        });
        self.cluster
            .put("leases", json!({"metadata": metadata, "spec": spec}));
    }

    /// Lets time pass in which these nodes send heartbeats.
    fn run(&mut self, seconds: u64, alive: &str) {
        for _ in 0..seconds {
            self.cluster.advance(1);
            self.report.uptime_millis += 1000;
            self.report
                .silence_millis
                .values_mut()
                .for_each(|millis| *millis += 1000);
            self.report
                .silence_millis
                .extend(alive.split_whitespace().map(|name| (name.to_owned(), 0)));
            let report = self
                .is_supported
                .then(|| HeartbeatPoll::Report(self.report.clone()));
            self.cluster
                .poll_heartbeats(&report.unwrap_or(HeartbeatPoll::Unsupported));
            self.cluster.settle();
        }
    }

    /// Returns the Ready condition and the taints of a node.
    fn state(&self, name: &str) -> String {
        let node = self.cluster.get("nodes", name);
        let mut conditions = node["status"]["conditions"].as_array().unwrap().iter();
        let ready = text(
            &conditions
                .find(|condition| condition["type"] == "Ready")
                .unwrap()["status"],
        );
        let taints = node["spec"]["taints"].as_array().into_iter().flatten();
        let taints =
            taints.map(|taint| format!(" {}:{}", text(&taint["key"]), text(&taint["effect"])));
        ready
            + &taints
                .collect::<String>()
                .replace("node.kubernetes.io/", "")
    }

    fn is_pod_ready(&self, name: &str) -> bool {
        self.cluster.get("pods", name)["status"]["conditions"][0]["status"] == "True"
    }

    /// Checks that a node keeps its state for one second less than `seconds`, and then gets the
    /// expected one.
    #[track_caller]
    fn check_change(&mut self, name: &str, seconds: u64, alive: &str, expected: &str) {
        let before = self.state(name);
        self.run(seconds - 1, alive);
        assert_eq!(self.state(name), before, "too early");
        self.run(1, alive);
        assert_eq!(self.state(name), expected);
    }

    fn withheld_events(&self) -> Vec<&String> {
        self.cluster
            .events
            .iter()
            .filter(|event| event.starts_with("EvictionWithheld"))
            .collect()
    }
}

#[test]
fn one_of_two_nodes_is_tainted_after_the_grace_period_and_recovers_at_once() {
    let mut nodes = Nodes::with_heartbeats("a b");
    nodes.report.unreachable_nodes = BTreeSet::from(["b".to_owned()]);
    nodes.check_change("b", 10, "a", EVICTING);
    assert!(!nodes.is_pod_ready("b"));
    nodes.post_status("b", "True");
    nodes.cluster.settle();
    assert_eq!(nodes.state("b"), HEALTHY);
}

#[test]
fn pods_of_a_node_that_answers_probes_stay_ready_for_longer() {
    let mut nodes = Nodes::with_heartbeats("a b");
    nodes.run(39, "a");
    assert!(nodes.is_pod_ready("b"));
    nodes.run(1, "a");
    assert!(!nodes.is_pod_ready("b"));
}

#[test]
fn new_controller_continues_the_grace_period() {
    let mut nodes = Nodes::with_heartbeats("a b c");
    nodes.run(8, "a b");
    nodes.cluster.restart();
    nodes.check_change("c", 2, "a b", EVICTING);
}

#[test]
fn node_that_only_renews_its_lease_gets_the_duration_of_the_lease() {
    for is_supported in [true, false] {
        let mut nodes = Nodes::new("a b", HeartbeatReach::NoServer);
        nodes.is_supported = is_supported;
        nodes.run(30, "");
        nodes.renew_lease("a", HeartbeatReach::NoServer);
        nodes.check_change("b", 10, "", EVICTING);
    }
}

#[test]
fn steps_of_the_wall_clock_and_pauses_do_not_count() {
    let mut nodes = Nodes::new("a b", HeartbeatReach::NoServer);
    for step in [86_400, -200_000] {
        nodes.cluster.step_wall_clock(step);
        nodes.run(10, "a");
    }
    for _ in 0..100 {
        nodes.cluster.advance(1);
        nodes.cluster.poll_heartbeats(&HeartbeatPoll::Unavailable);
    }
    nodes.cluster.advance(1000);
    nodes.check_change("b", 19, "a", EVICTING);
}

#[test]
fn agent_that_announces_its_restart_gets_the_duration_of_the_lease() {
    let mut nodes = Nodes::with_heartbeats("a b");
    nodes.renew_lease("b", HeartbeatReach::NoServer);
    nodes.check_change("b", 40, "a", EVICTING);
}

#[test]
fn node_that_reaches_only_other_servers_stays_ready() {
    let mut nodes = Nodes::with_heartbeats("a b");
    for _ in 0..5 {
        nodes.run(3, "a");
        nodes.renew_lease("b", HeartbeatReach::SomeServers);
        nodes.cluster.restart();
        nodes.run(17, "a");
        assert_eq!(nodes.state("b"), HEALTHY);
    }
}

#[test]
fn lease_for_another_server_does_not_delay_detection() {
    let mut nodes = Nodes::with_heartbeats("a b");
    nodes.renew_lease("b", HeartbeatReach::SomeServers);
    nodes.check_change("b", 10, "a", EVICTING);
}

#[test]
fn nothing_is_evicted_while_most_nodes_are_lost_nor_right_afterwards() {
    let mut nodes = Nodes::with_heartbeats("a b c");
    nodes.run(2, "a b");
    nodes.run(600, "a");
    assert_eq!([nodes.state("b"), nodes.state("c")], [WITHHELD; 2]);
    let events = nodes.withheld_events();
    assert!(
        events.len() == 2 && events[0].contains("most nodes"),
        "{events:?}"
    );
    nodes.post_status("b", "True");
    nodes.check_change("c", 60, "a b", EVICTING);
}

#[test]
fn node_that_was_lost_long_ago_is_no_part_of_a_disruption() {
    let mut nodes = Nodes::with_heartbeats("a b c");
    nodes.run(400, "a b");
    nodes.check_change("b", 10, "a", EVICTING);
}

#[test]
fn evictions_are_cancelled_when_all_nodes_are_lost() {
    let mut nodes = Nodes::with_heartbeats("a b");
    nodes.check_change("b", 10, "a", EVICTING);
    nodes.check_change("b", 10, "", WITHHELD);
    assert_eq!(nodes.state("a"), WITHHELD);
}

#[test]
fn nodes_have_minutes_to_return_after_the_server() {
    let mut nodes = Nodes::with_heartbeats("a b c");
    (nodes.report.uptime_millis, nodes.report.silence_millis) = (0, BTreeMap::new());
    nodes.check_change("c", 40, "a b", WITHHELD);
    nodes.check_change("c", 260, "a b", EVICTING);
    let events = nodes.withheld_events();
    assert!(
        events.len() == 1 && events[0].contains("API server"),
        "{events:?}"
    );
}

#[test]
fn second_node_waits_for_the_eviction_rate() {
    let mut nodes = Nodes::with_heartbeats("a b c d e");
    nodes.check_change("d", 10, "a b c", EVICTING);
    nodes.check_change("e", 10, "a b c", EVICTING);
    assert!(nodes.withheld_events().is_empty());
}

#[test]
fn node_that_reports_not_ready_is_tainted_and_its_pods_are_not_ready() {
    let mut nodes = Nodes::with_heartbeats("a b");
    nodes.post_status("b", "False");
    nodes.cluster.settle();
    assert_eq!(
        nodes.state("b"),
        "False not-ready:NoSchedule not-ready:NoExecute"
    );
    assert!(!nodes.is_pod_ready("b"));
    nodes.check_change("b", 10, "a", EVICTING);
}

#[test]
fn node_without_any_status_gets_the_startup_grace_period() {
    let mut nodes = Nodes::with_heartbeats("a b");
    nodes.cluster.put(
        "nodes",
        json!({"metadata": {"name": "new"}, "spec": {}, "status": {"conditions": []}}),
    );
    nodes.run(59, "a b");
    assert_eq!(
        nodes.cluster.get("nodes", "new")["status"]["conditions"],
        json!([])
    );
    nodes.run(1, "a b");
    assert_eq!(nodes.state("new"), EVICTING);
}

#[test]
fn cordoned_node_is_tainted() {
    let mut nodes = Nodes::with_heartbeats("a");
    nodes
        .cluster
        .patch("nodes", "a", json!({"spec": {"unschedulable": true}}));
    nodes.cluster.settle();
    assert_eq!(nodes.state("a"), "True unschedulable:NoSchedule");
}

#[test]
fn stalled_node_is_tainted_unless_all_nodes_are_stalled() {
    const AVOIDED: &str = "True orlop.dev/stalled:NoSchedule";
    let mut nodes = Nodes::with_heartbeats("a b");
    let mut check =
        |name: &str, disk_millis, routing_millis, expected: [&str; 2], reason: Option<&str>| {
            let stall = NodeStall {
                disk_millis,
                routing_millis,
            };
            nodes.report.stalls.insert(name.to_owned(), stall);
            nodes.run(1, "a b");

            assert_eq!([nodes.state("a"), nodes.state("b")], expected);
            let node = nodes.cluster.get("nodes", name);
            let mut conditions = node["status"]["conditions"].as_array().unwrap().iter();
            let stalled = conditions.find(|condition| condition["type"] == "Stalled");
            assert_eq!(
                stalled.and_then(|stalled| stalled["reason"].as_str()),
                reason
            );
        };

    check("a", 9000, 9000, [HEALTHY, HEALTHY], None);
    check("a", 10_000, 0, [AVOIDED, HEALTHY], Some("DiskHangs"));
    check("b", 0, 10_000, [HEALTHY, HEALTHY], Some("ProxyLags"));
    check("a", 0, 0, [HEALTHY, AVOIDED], Some("Progressing"));
}
