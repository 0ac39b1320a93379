//! Tests ages, silence, outages and limits of the heartbeat table.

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
            usage: None,
            unreachable_nodes: vec!["a".into(), "b".into()],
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
            usage: None,
            unreachable_nodes: names.collect(),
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
