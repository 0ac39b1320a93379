//! Tests ages, silence, outages, limits and revisions of the heartbeat table.

use serde_json::{Value, json};

use super::*;

/// Server with the Nodes `a` and `b`.
struct Server {
    table: HeartbeatTable,
    snapshot: Snapshot,
    now: Duration,
    has_quorum: bool,
}

impl Server {
    /// Returns a server that has just heard both nodes.
    fn new() -> Self {
        let snapshot = Snapshot::for_tests([("/core/nodes/a", "{}"), ("/core/nodes/b", "{}")]);
        let mut server = Self {
            table: HeartbeatTable::default(),
            snapshot,
            now: Duration::ZERO,
            has_quorum: true,
        };
        server.run(3, &["a", "b"]);
        server
    }

    fn record(&mut self, node: &str, heartbeat: Heartbeat) -> bool {
        let status = ServerStatus {
            now: self.now,
            has_quorum: self.has_quorum,
            snapshot: &self.snapshot,
        };
        self.table.record(node, heartbeat, status)
    }

    fn run(&mut self, seconds: u64, nodes: &[&str]) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for node in nodes {
                self.record(node, Heartbeat::default());
            }
        }
    }

    /// Returns a server whose newest EndpointSlice has the revision 4. The Lease of `b` has 2.
    fn with_slice() -> Self {
        let lease = r#"{"metadata": {"annotations": {"orlop.dev/proxy-synced-revision": "2"}}}"#;
        let mut server = Self::new();
        server.snapshot = Snapshot::for_tests([
            ("/core/nodes/a", "{}"),
            ("/core/nodes/b", "{}"),
            ("/discovery.k8s.io/endpointslices/shop/web", "{}"),
            ("/coordination.k8s.io/leases/kube-node-lease/b", lease),
        ]);
        assert_eq!(routing::newest_slice(&server.snapshot), 4);
        server
    }

    /// Lets time pass in which these nodes report these revisions.
    fn route(&mut self, seconds: u64, revisions: &[(&str, u64)]) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for (node, revision) in revisions {
                self.record(node, at_revision(*revision));
            }
        }
    }

    /// Returns the slowest node and its revision.
    fn slowest(&self) -> String {
        let routing = self.table.cluster_routing(ServerStatus {
            now: self.now,
            has_quorum: self.has_quorum,
            snapshot: &self.snapshot,
        });
        format!("{} {}", routing.slowest_node, routing.revision)
    }

    fn get(&mut self, path: &str) -> Value {
        let status = ServerStatus {
            now: self.now,
            has_quorum: self.has_quorum,
            snapshot: &self.snapshot,
        };
        serde_json::from_slice(
            &self
                .table
                .respond(&Method::GET, path, status)
                .body
                .to_bytes(),
        )
        .unwrap()
    }
}

fn at_revision(revision: u64) -> Heartbeat {
    let routing = NodeRouting {
        revision,
        includes_proxy: true,
        busy_addresses: Vec::new(),
    };
    Heartbeat {
        routing: Some(routing),
        ..Heartbeat::default()
    }
}

#[test]
fn pauses_and_elections_count_as_age_but_not_as_silence() {
    let mut server = Server::new();
    server.run(4, &["a"]);
    server.now += Duration::from_secs(9);
    server.run(1, &["a"]);
    server.has_quorum = false;
    server.run(2, &["a"]);
    server.has_quorum = true;
    server.run(1, &["a"]);
    assert_eq!(
        server.get(SILENCE)["silenceMillis"],
        json!({"a": 0, "b": 5000})
    );
    let items = json!([{"node": "a", "ageMillis": 0}, {"node": "b", "ageMillis": 17_000}]);
    assert_eq!(server.get(HEARTBEATS)["items"], items);
}

#[test]
fn heartbeats_from_before_the_end_of_an_outage_do_not_count() {
    let pause = |server: &mut Server| server.now += Duration::from_secs(60);
    let lose_quorum = |server: &mut Server| {
        server.has_quorum = false;
        server.run(20, &["a", "b"]);
        assert_eq!(server.get(SILENCE)["hasQuorum"], false);
        server.has_quorum = true;
    };
    for outage in [pause, lose_quorum] {
        let mut server = Server::new();
        outage(&mut server);
        // This one has waited in the socket.
        server.record("b", Heartbeat::default());
        server.run(3, &["a"]);
        let report = server.get(SILENCE);
        assert_eq!(
            (&report["silenceMillis"], &report["uptimeMillis"]),
            (&json!({"a": 0}), &json!(2000))
        );
    }
}

#[test]
fn only_current_heartbeats_report_unreachable_nodes() {
    let mut server = Server::new();
    server.record(
        "a",
        Heartbeat {
            unreachable_nodes: vec!["a".into(), "b".into()],
            ..Heartbeat::default()
        },
    );
    assert_eq!(server.get(SILENCE)["unreachableNodes"], json!(["b"]));
    server.run(4, &["b"]);
    assert_eq!(server.get(SILENCE)["unreachableNodes"], json!([]));
}

#[test]
fn table_is_bounded_by_the_existing_nodes() {
    let mut server = Server::new();
    assert!(!server.record("unknown", Heartbeat::default()));
    server.snapshot = Snapshot::for_tests([("/core/nodes/a", "{}")]);
    server.run(4, &["a"]);
    let names = std::iter::once("x".repeat(1000)).chain((0..1000).map(|number| number.to_string()));
    server.record(
        "a",
        Heartbeat {
            unreachable_nodes: names.collect(),
            ..Heartbeat::default()
        },
    );
    let kept: Vec<String> = (0..MAX_UNREACHABLE_NODES)
        .map(|number| number.to_string())
        .collect();
    assert_eq!(
        server.get(HEARTBEATS)["items"],
        json!([{"node": "a", "ageMillis": 0, "unreachableNodes": kept}])
    );
}

#[test]
fn silent_node_counts_until_it_is_lost() {
    let mut server = Server::with_slice();
    server.route(1, &[("a", 4), ("b", 3)]);
    server.route(39, &[("a", 4)]);
    assert_eq!(server.slowest(), "b 3");
    server.route(1, &[("a", 4)]);
    assert_eq!(server.slowest(), "a 4");
}

#[test]
fn unreachable_node_counts_only_while_it_sends_heartbeats() {
    let mut server = Server::with_slice();
    server.route(1, &[("a", 4), ("b", 3)]);
    for (seconds, expected) in [(1, "b 3"), (2, "a 4")] {
        server.route(seconds, &[("a", 4)]);
        let heartbeat = Heartbeat {
            unreachable_nodes: vec!["b".into()],
            ..at_revision(4)
        };
        server.record("a", heartbeat);
        assert_eq!(server.slowest(), expected);
    }
}

#[test]
fn stuck_node_is_reported_and_counts_again_after_progress() {
    let mut server = Server::with_slice();
    server.route(12, &[("a", 4), ("b", 1)]);
    let stalls = json!({"b": {"diskMillis": 0, "routingMillis": 10_000}});
    assert_eq!(server.get(SILENCE)["stalls"], stalls);
    assert_eq!(server.slowest(), "b 1");

    server.route(30, &[("a", 4), ("b", 1)]);
    assert_eq!(server.slowest(), "a 4");

    server.route(1, &[("a", 4), ("b", 3)]);
    assert_eq!(server.slowest(), "b 3");
    assert_eq!(server.get(SILENCE)["stalls"], Value::Null);
}

#[test]
fn older_agent_confirms_through_its_lease() {
    let mut server = Server::with_slice();
    server.run(15, &["a", "b"]);
    assert_eq!(server.slowest(), "b 2");
    assert_eq!(server.get(SILENCE)["stalls"], Value::Null);
}

#[test]
fn restarted_server_waits_for_the_nodes_to_connect() {
    let mut server = Server::with_slice();
    server.table = HeartbeatTable::default();
    server.route(1, &[("a", 4)]);
    assert_eq!(server.slowest(), "b 0");
    server.route(10, &[("a", 4)]);
    assert_eq!(server.slowest(), "a 4");
}
