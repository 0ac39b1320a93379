mod failover;
mod placement;
mod protection;
mod requests;

use api::component::storage::PROVISIONED_BY;
use api_typed::heartbeat::SilenceReport;
use api_typed::local_volume::{MOVING_FROM, SPACE, encode, node_of};
use api_typed::replication::{
    ASSIGNMENT_PREFIX, Assignment, FAILOVER, Fence, File, MOVE_REQUEST, Obstacle, RECORD,
    REPLICATE, REPORT_PREFIX, Record, Report, SuccessorState, Takeover,
};
use serde_json::{Value, json};

use super::*;
use crate::fake_cluster::FakeCluster;

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";

/// Cluster with the nodes `a`, `b` and `c`, of which `b` has the most space. The test plays the
/// nodes.
struct Fixture {
    cluster: FakeCluster,
    volumes: &'static [&'static str],
}

impl Fixture {
    /// Returns a cluster in which the pod `db` uses the volumes on `a`, and `b` is their standby.
    fn new(volumes: &'static [&'static str]) -> Self {
        let mut cluster = FakeCluster::new(1, &[VolumeReplicationController::NAME]);
        for (name, gib) in [("a", 10_u64), ("b", 30), ("c", 20)] {
            let space = encode(&Space {
                capacity_bytes: gib << 30,
                available_bytes: gib << 30,
            });
            let status = json!({
                "conditions": [{"type": "Ready", "status": "True"}],
                "allocatable": {"pods": "110", "memory": "4Gi"},
            });
            cluster.put(
                "nodes",
                json!({
                    "metadata": {"name": name, "annotations": {SPACE: space}},
                    "status": status,
                }),
            );
        }
        for name in volumes {
            let metadata =
                json!({"name": name, "uid": name, "annotations": {FAILOVER: "automatic"}});
            cluster.put(
                CLAIMS,
                json!({"metadata": metadata, "spec": {"volumeName": name}}),
            );
            let spec = json!({
                "capacity": {"storage": "1Gi"},
                "claimRef": {"namespace": "default", "name": name, "uid": name},
                "csi": {"driver": DRIVER, "volumeHandle": name, "volumeAttributes": {"node": "a"}},
            });
            cluster.put(
                VOLUMES,
                json!({
                    "metadata": {"name": name, "annotations": {PROVISIONED_BY: DRIVER}},
                    "spec": spec,
                }),
            );
        }
        let claims = volumes
            .iter()
            .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let spec = json!({
            "nodeName": "a",
            "containers": [{"name": "db"}],
            "volumes": Vec::from_iter(claims),
        });
        cluster.put("pods", json!({"metadata": {"name": "db"}, "spec": spec}));
        cluster.settle();

        let mut this = Self { cluster, volumes };
        this.report("b", File::Replica, Fence::Off);
        this.report("a", File::Volume, Fence::On);
        assert_eq!(this.state(), "a b standby");
        this
    }

    fn record(&self, name: &str) -> Option<Record> {
        let volume: PersistentVolume =
            serde_json::from_value(self.cluster.get(VOLUMES, name).clone()).unwrap();
        Record::of(&volume)
            .inspect(|record| assert_eq!(node_of(&volume), Some(record.primary.as_str())))
    }

    /// Returns primary, replica, successor, former nodes and phase, which all volumes must agree on.
    fn state(&self) -> String {
        let states = self.volumes.iter().map(|name| {
            let record = self.record(name).unwrap();
            let mut words = vec![record.primary, record.replica.unwrap_or("-".into())];
            words.extend(record.successor.map(|node| format!(">{node}")));
            words.extend(record.former.iter().map(|node| format!("({node})")));
            words.extend(record.takeover.map(|takeover| format!("{takeover:?}")));
            words.extend(record.is_standby.then(|| "standby".to_owned()));
            words.join(" ")
        });
        Vec::from_iter(BTreeSet::from_iter(states)).join(" / ")
    }

    fn assignment(&self, node: &str, volume: &str) -> Option<Assignment> {
        Assignment::of(
            &serde_json::from_value(self.cluster.get("nodes", node).clone()).unwrap(),
            volume,
        )
    }

    fn report(&mut self, node: &str, file: File, fence: Fence) {
        for volume in self.volumes {
            let epoch = self.assignment(node, volume).unwrap().record.epoch;
            let promoted_cut = Some(self.cluster.now);
            let report = Report {
                epoch,
                file,
                fence,
                is_current: true,
                successor: Some(SuccessorState::Current),
                promoted_cut,
                ..Report::default()
            };
            let key = format!("{REPORT_PREFIX}{volume}");
            self.cluster.patch(
                "nodes",
                node,
                json!({"metadata": {"annotations": {key: encode(&report)}}}),
            );
        }
        self.cluster.settle();
    }

    /// Makes a successor the replica of the primary `a`, and reports for the epoch after that.
    fn complete_copy(&mut self, successor: &str) {
        for _ in 0..2 {
            self.report(successor, File::Replica, Fence::Off);
            self.report("a", File::Volume, Fence::Off);
        }
    }

    fn begin_removal(&mut self, node: &str) {
        let metadata = json!({"annotations": {LEAVING: "true"}});
        self.patch(
            "nodes",
            node,
            json!({"metadata": metadata, "spec": {"unschedulable": true}}),
        );
    }

    fn patch(&mut self, plural: &str, name: &str, patch: Value) {
        self.cluster.patch(plural, name, patch);
        self.cluster.settle();
    }

    fn annotate(&mut self, plural: &str, key: &str, value: Value) {
        self.patch(
            plural,
            "v",
            json!({"metadata": {"annotations": {key: value}}}),
        );
    }

    fn set_ready(&mut self, node: &str, status: &str) {
        self.patch(
            "nodes",
            node,
            json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}),
        );
    }

    fn request(&mut self, request: Value) {
        self.annotate(VOLUMES, MOVE_REQUEST, encode(&request));
    }

    fn has_request(&self) -> bool {
        self.cluster.get(VOLUMES, "v")["metadata"]["annotations"][MOVE_REQUEST].is_string()
    }

    fn wait(&mut self, seconds: i64) -> String {
        self.cluster.advance(seconds);
        self.cluster.settle();
        self.state()
    }

    fn last_event(&self) -> &str {
        self.cluster.log.last().unwrap()
    }
}

#[test]
fn standby_takes_over_after_the_delay_on_the_monotonic_clock() {
    let mut fixture = Fixture::new(&["v", "w"]);
    fixture.set_ready("a", "False");
    assert_eq!(fixture.wait(100), "a b standby");

    fixture.set_ready("a", "Unknown");
    fixture.cluster.step_wall_clock(3600);
    assert_eq!(fixture.wait(49), "a b standby");
    assert_eq!(fixture.wait(1), "b - (a) Failover");
    assert_eq!(fixture.cluster.names("pods"), "");

    fixture.report("b", File::Volume, Fence::Off);
    assert_eq!(fixture.state(), "b c (a)");
    assert!(
        fixture.last_event().starts_with("FailedOver")
            && fixture.last_event().contains("since 2023-")
    );

    fixture.report("a", File::Missing, Fence::Off);
    assert_eq!(
        (fixture.state().as_str(), fixture.assignment("a", "v")),
        ("b c", None)
    );
}

#[test]
fn new_leader_counts_from_the_last_heartbeat_and_finishes_an_interrupted_failover() {
    let mut fixture = Fixture::new(&["v", "w"]);
    fixture.set_ready("a", "Unknown");
    fixture.cluster.restart();
    let silence_millis = BTreeMap::from([("a".to_owned(), 50_000)]);
    fixture
        .cluster
        .poll_heartbeats(&HeartbeatPoll::Report(SilenceReport {
            silence_millis,
            ..SilenceReport::default()
        }));
    fixture
        .cluster
        .restart_after::<VolumeReplicationController>(&keys_if(true)[0], 1);
    assert_eq!(fixture.state(), "a b standby / b - (a) Failover");

    fixture.set_ready("a", "True");
    assert_eq!(fixture.state(), "b - (a) Failover");
}

#[test]
fn nodes_see_the_takeover_of_a_group_at_once() {
    let mut fixture = Fixture::new(&["v", "w"]);
    let request = encode(&json!({"to": "b", "abandon": "a"}));
    fixture.cluster.patch(
        VOLUMES,
        "v",
        json!({"metadata": {"annotations": {MOVE_REQUEST: request}}}),
    );

    for _ in 0..4 {
        fixture
            .cluster
            .restart_after::<VolumeReplicationController>(&keys_if(true)[0], 1);
        for node in ["a", "b"] {
            let [v, w] =
                ["v", "w"].map(|volume| fixture.assignment(node, volume).unwrap().record.takeover);
            assert_eq!(v, w, "{node}");
        }
    }
    assert_eq!(fixture.state(), "b - (a) Failover");
}

#[test]
fn replica_that_is_no_standby_takes_over_only_on_request() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.report("a", File::Volume, Fence::Releasing);
    fixture.report("b", File::Replica, Fence::Off);
    fixture.set_ready("a", "Unknown");
    assert_eq!(fixture.wait(1000), "a b");

    for refused in [
        json!({"to": "b"}),
        json!({"to": "b", "abandon": "c"}),
        json!({"to": "c", "abandon": "a"}),
    ] {
        fixture.request(refused);
        assert!(
            fixture.state() == "a b"
                && !fixture.has_request()
                && fixture.last_event().starts_with("MoveFailed")
        );
    }
    fixture.request(json!({"to": "b", "abandon": "a"}));
    assert!(fixture.state() == "b - (a) Forced" && fixture.has_request());
    fixture.report("b", File::Volume, Fence::Off);
    assert!(!fixture.has_request());
}

#[test]
fn switchover_moves_the_replica_first_and_waits_for_the_last_cut() {
    let mut fixture = Fixture::new(&["v", "w"]);
    fixture.request(json!({"to": "c"}));
    assert_eq!(fixture.state(), "a b >c");
    fixture.report("c", File::Replica, Fence::Off);
    fixture.report("a", File::Volume, Fence::Off);
    assert_eq!(fixture.state(), "a c (b)");
    fixture.report("c", File::Replica, Fence::Off);
    fixture.report("b", File::Missing, Fence::Off);
    fixture.report("a", File::Volume, Fence::Off);
    assert_eq!(fixture.state(), "c a Switchover");
    assert!(fixture.cluster.get("pods", "db")["metadata"]["deletionTimestamp"].is_string());

    fixture.report("c", File::Replica, Fence::Off);
    fixture.report("a", File::Replica, Fence::Off);
    assert!(fixture.state() == "c a Released" && fixture.last_event().starts_with("SwitchedOver"));
    fixture.report("c", File::Volume, Fence::Off);
    assert!(fixture.state() == "c a" && !fixture.has_request());
}

#[test]
fn refusal_tells_a_full_node_from_one_whose_space_is_unknown() {
    let full = encode(&Space {
        capacity_bytes: 1 << 30,
        available_bytes: 0,
    });
    for (space, reason) in [
        (full, "has no room"),
        (Value::Null, "has not reported its free space"),
    ] {
        let mut fixture = Fixture::new(&["v"]);
        fixture.patch(
            "nodes",
            "c",
            json!({"metadata": {"annotations": {SPACE: space}}}),
        );
        fixture.request(json!({"to": "c"}));
        assert!(
            fixture.last_event().contains(reason),
            "{}",
            fixture.last_event()
        );
    }
}

#[test]
fn drain_switches_over_and_a_failed_target_gives_the_volume_back() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.patch("nodes", "a", json!({"spec": {"unschedulable": true}}));
    assert_eq!(fixture.state(), "a b standby");
    fixture.patch("pods", "db", json!({"spec": {"nodeName": null}}));
    assert_eq!(fixture.state(), "b a Switchover");
    fixture.patch("pods", "db", json!({"spec": {"nodeName": "b"}}));
    fixture.set_ready("b", "Unknown");
    assert_eq!(fixture.state(), "a b Released");
    assert_eq!(fixture.cluster.names("pods"), "");
}

#[test]
fn volume_that_was_given_back_follows_one_that_was_released() {
    let mut fixture = Fixture::new(&["v", "w"]);
    fixture.request(json!({"to": "b"}));
    fixture.report("b", File::Replica, Fence::Off);

    let [mut released, mut given_back] = ["v", "w"].map(|name| fixture.record(name).unwrap());
    transition::set_primary(&mut released, "b", Some(Takeover::Released));
    transition::set_primary(&mut given_back, "a", Some(Takeover::Released));
    for (name, record) in [("v", released), ("w", given_back)] {
        let spec = json!({"csi": {"volumeAttributes": {"node": record.primary}}});
        fixture.cluster.patch(
            VOLUMES,
            name,
            json!({"metadata": {"annotations": {RECORD: encode(&record)}}, "spec": spec}),
        );
    }
    fixture.cluster.settle();
    assert_eq!(fixture.state(), "b a Released");
}

#[test]
fn group_outlives_its_pods_and_splits_for_a_request() {
    let mut fixture = Fixture::new(&["v", "w"]);
    fixture.cluster.remove("pods", &Key::new("default", "db"));
    fixture.cluster.settle();
    assert_eq!(
        fixture.record("v").unwrap().group,
        fixture.record("w").unwrap().group
    );
    fixture.request(json!({"to": "b"}));
    assert_eq!(fixture.state(), "a b standby / b a Switchover");
}

#[test]
fn replica_is_replaced_only_while_the_primary_has_the_volume() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.report("a", File::Missing, Fence::On);
    fixture.set_ready("b", "Unknown");
    assert_eq!(fixture.wait(600), "a b standby");
    fixture.report("a", File::Volume, Fence::On);
    assert_eq!(fixture.state(), "a b >c");

    // The node never reports, and no other one is left.
    fixture.report("a", File::Volume, Fence::Off);
    assert_eq!(fixture.wait(120), "a b (c)");
    fixture.set_ready("b", "True");
    assert_eq!(fixture.state(), "a b (c)");
}

#[test]
fn replaced_replica_is_not_deleted_while_the_primary_is_lost() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.set_ready("b", "Unknown");
    assert_eq!(fixture.wait(600), "a b >c");
    fixture.complete_copy("c");
    assert_eq!(fixture.state(), "a c (b)");
    fixture.set_ready("a", "Unknown");
    fixture.set_ready("b", "True");
    assert_eq!(
        fixture.assignment("b", "v").unwrap().record.target(),
        Some("b")
    );

    fixture.set_ready("a", "True");
    assert_eq!(
        fixture.assignment("b", "v").unwrap().record.target(),
        Some("c")
    );
}

#[test]
fn replaced_replica_stays_until_the_next_one_is_complete_or_none_is_wanted() {
    for is_turned_off in [false, true] {
        let mut fixture = Fixture::new(&["v"]);
        fixture.begin_removal("b");
        fixture.report("a", File::Volume, Fence::Off);
        fixture.report("c", File::Partial, Fence::Off);
        assert_eq!(fixture.state(), "a b >c");
        assert_eq!(
            fixture.assignment("b", "v").unwrap().record.target(),
            Some("b")
        );

        if is_turned_off {
            fixture.annotate(CLAIMS, REPLICATE, json!("false"));
            fixture.report("a", File::Volume, Fence::Off);
        } else {
            fixture.complete_copy("c");
        }
        assert!(
            fixture
                .assignment("b", "v")
                .unwrap()
                .record
                .former
                .contains("b")
        );
    }
}

#[test]
fn replica_may_grow_to_the_request_of_its_claim() {
    let mut fixture = Fixture::new(&["v"]);
    assert_eq!(fixture.assignment("b", "v").unwrap().max_bytes, 1 << 30);
    fixture.patch(
        CLAIMS,
        "v",
        json!({"spec": {"resources": {"requests": {"storage": "2G"}}}}),
    );
    assert_eq!(fixture.assignment("b", "v").unwrap().max_bytes, 1908 << 20);
}

#[test]
fn pod_that_cannot_follow_ends_the_standby() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.patch("pods", "db", json!({"spec": {"hostNetwork": true}}));
    assert!(
        fixture.state() == "a b"
            && matches!(
                fixture.record("v").unwrap().obstacle,
                Some(Obstacle::NotAutomatic(_))
            )
    );
    fixture.patch(
        "pods",
        "db",
        json!({"spec": {"nodeSelector": {"disk": "fast"}}}),
    );
    assert!(matches!(
        fixture.record("v").unwrap().obstacle,
        Some(Obstacle::Immovable(_))
    ));
}

#[test]
fn record_goes_when_all_nodes_have_seen_that_replication_is_off() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.annotate(CLAIMS, REPLICATE, json!("no"));
    assert_eq!(fixture.state(), "a b standby");
    fixture.annotate(CLAIMS, REPLICATE, json!("false"));
    fixture.report("b", File::Missing, Fence::Off);
    assert_eq!(fixture.state(), "a -");
    fixture.report("a", File::Volume, Fence::Off);
    assert_eq!(fixture.record("v"), None);
    assert!(
        !json!(fixture.cluster.list("nodes"))
            .to_string()
            .contains(ASSIGNMENT_PREFIX)
    );
}

#[test]
fn replica_of_a_deleted_volume_is_deleted_after_a_live_read() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.cluster.server_available = false;
    fixture.cluster.remove(VOLUMES, &Key::cluster("v"));
    fixture.cluster.settle();
    assert!(
        fixture
            .assignment("b", "v")
            .unwrap()
            .record
            .former
            .is_empty()
    );

    fixture.cluster.server_available = true;
    fixture.cluster.advance(1);
    fixture.cluster.settle();
    assert!(
        fixture
            .assignment("b", "v")
            .unwrap()
            .record
            .former
            .contains("b")
    );
    fixture.report("b", File::Missing, Fence::Off);
    assert_eq!(
        [fixture.assignment("a", "v"), fixture.assignment("b", "v")],
        [None, None]
    );
}

#[test]
fn record_follows_a_restore_and_a_copy_of_the_file() {
    let mut fixture = Fixture::new(&["v"]);
    let record = fixture.record("v").unwrap();
    fixture.annotate(
        VOLUMES,
        RECORD,
        encode(&Record {
            epoch: 1,
            ..record.clone()
        }),
    );
    assert_eq!(fixture.record("v").unwrap().epoch, record.epoch + 1);

    let spec = json!({"csi": {"volumeAttributes": {"node": "c"}}});
    fixture.patch(
        VOLUMES,
        "v",
        json!({"metadata": {"annotations": {MOVING_FROM: "a"}}, "spec": spec}),
    );
    assert_eq!(
        (fixture.state().as_str(), fixture.assignment("a", "v")),
        ("c b", None)
    );
}

#[test]
fn volume_that_exceeds_the_limit_of_its_node_is_not_assigned() {
    let mut fixture = Fixture::new(&["v"]);
    let names = Vec::from_iter((0..nodes::MAX_VOLUMES).map(|index| format!("x{index}")));
    for name in &names {
        let metadata = json!({"name": name, "uid": name, "annotations": {REPLICATE: "true"}});
        fixture.cluster.put(
            CLAIMS,
            json!({"metadata": metadata, "spec": {"volumeName": name}}),
        );
        let mut spec = fixture.cluster.get(VOLUMES, "v")["spec"].clone();
        spec["claimRef"] = json!({"namespace": "default", "name": name, "uid": name});
        spec["csi"]["volumeHandle"] = json!(name);
        let metadata = json!({"name": name, "annotations": {PROVISIONED_BY: DRIVER}});
        fixture
            .cluster
            .put(VOLUMES, json!({"metadata": metadata, "spec": spec}));
    }
    fixture.cluster.settle();

    let unassigned = Vec::from_iter(
        names
            .iter()
            .filter(|name| fixture.assignment("a", name).is_none()),
    );
    assert_eq!(unassigned.len(), 1);
    assert!(matches!(
        fixture.record(unassigned[0]).unwrap().obstacle,
        Some(Obstacle::Unplaced(_))
    ));
}

#[test]
fn pods_end_as_disrupted_and_on_a_lost_node_also_as_failed() {
    for (abandon, is_failed) in [(None, false), (Some("a"), true)] {
        let mut fixture = Fixture::new(&["v"]);
        fixture.patch(
            "pods",
            "db",
            json!({"metadata": {"finalizers": ["example.com/keep"]}}),
        );
        fixture.request(json!({"to": "b", "abandon": abandon}));

        let pod = fixture.cluster.get("pods", "db");
        assert!(pod["metadata"]["deletionTimestamp"].is_string());
        assert!(
            pod["status"]["conditions"]
                .to_string()
                .contains("DisruptionTarget")
        );
        assert_eq!(pod["status"]["phase"] == "Failed", is_failed);
    }
}

#[test]
fn anti_affinity_moves_the_replica_and_keeps_the_volume_in_a_drain() {
    let mut fixture = Fixture::new(&["v"]);
    let term = json!({"topologyKey": "host", "labelSelector": {"matchLabels": {"app": "db"}}});
    let affinity =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    fixture.patch("pods", "db", json!({"spec": {"affinity": affinity}}));
    for node in ["b", "c"] {
        let metadata = json!({"name": node, "labels": {"app": "db"}});
        let spec = json!({"nodeName": node, "containers": [{"name": "db"}]});
        fixture
            .cluster
            .put("pods", json!({"metadata": metadata, "spec": spec}));
        fixture.patch(
            "nodes",
            node,
            json!({"metadata": {"labels": {"host": node}}}),
        );
        fixture.report("a", File::Volume, Fence::Off);
        fixture.wait(30);
        fixture.complete_copy("c");
        assert_eq!(fixture.record("v").unwrap().replica.as_deref(), Some("c"));
    }

    fixture.report("c", File::Replica, Fence::Off);
    fixture.report("a", File::Volume, Fence::Off);
    fixture.patch("nodes", "a", json!({"spec": {"unschedulable": true}}));
    fixture.patch("pods", "db", json!({"spec": {"nodeName": null}}));
    let record = fixture.record("v").unwrap();
    assert!(record.primary == "a" && matches!(record.obstacle, Some(Obstacle::Immovable(_))));
}

#[test]
fn failover_is_not_offered_if_a_pod_needs_a_claim_without_a_replica() {
    let mut fixture = Fixture::new(&["v", "w"]);
    fixture.patch(
        CLAIMS,
        "w",
        json!({"metadata": {"annotations": {REPLICATE: "false", FAILOVER: null}}}),
    );
    assert_eq!(
        fixture.record("v").unwrap().unreplicated_claim.as_deref(),
        Some("w")
    );

    let volume = serde_json::from_value(fixture.cluster.get(VOLUMES, "v").clone()).unwrap();
    let replica = serde_json::from_value(fixture.cluster.get("nodes", "b").clone()).unwrap();
    assert_eq!(
        api_typed::replication::MoveRequest::failover(&volume, "a", &replica),
        None
    );
}
