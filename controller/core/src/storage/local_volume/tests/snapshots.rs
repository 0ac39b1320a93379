//! Tests of snapshots, with both controllers.

use super::*;
use crate::framework::write::RestMapping;
use crate::storage::volume_snapshot::VolumeSnapshotController;

const SNAPSHOTS: &str = "volumesnapshots";
const CONTENTS: &str = "volumesnapshotcontents";
const CLASSES: &str = "volumesnapshotclasses";

/// Returns a cluster with the snapshot CRDs, and the claim `data` on the node `a`.
fn fixture() -> Fixture {
    let mut fixture = Fixture::with_volume();
    fixture
        .cluster
        .controllers
        .push(VolumeSnapshotController::NAME);
    fixture
        .cluster
        .serve(&[RestMapping::of::<VolumeSnapshotClass>()]);
    fixture.cluster.settle();
    fixture
}

impl Fixture {
    fn snapshot(&mut self, name: &str, claim: &str) {
        let spec = json!({"source": {"persistentVolumeClaimName": claim}});
        self.cluster.put(
            SNAPSHOTS,
            json!({"metadata": {"name": name, "uid": name}, "spec": spec}),
        );
    }

    fn restore(&mut self, claim: &str, node: &str, snapshot: &str) {
        self.claim(claim, node, "1Gi");
        let source =
            json!({"apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": snapshot});
        self.cluster
            .patch(CLAIMS, claim, json!({"spec": {"dataSource": source}}));
    }

    fn status(&self, snapshot: &str) -> &Value {
        &self.cluster.get(SNAPSHOTS, snapshot)["status"]
    }

    fn snapshot_files(&self) -> Vec<&str> {
        self.files
            .keys()
            .map(String::as_str)
            .filter(|file| file.contains("/snapshot-"))
            .collect()
    }
}

#[test]
fn snapshot_is_taken_restored_on_its_node_and_deleted() {
    let mut fixture = fixture();
    fixture.restore("copy", "b", "first");
    fixture.run();
    assert!(
        fixture
            .cluster
            .events
            .iter()
            .any(|event| event.contains("\"first\" does not exist"))
    );
    fixture.snapshot("first", "data");
    fixture.run();
    let status = fixture.status("first");
    assert_eq!(
        (&status["readyToUse"], &status["restoreSize"]),
        (&json!(true), &json!("1Gi"))
    );
    assert!(
        fixture
            .cluster
            .log
            .iter()
            .any(|event| event.contains("only be made on node a"))
    );

    fixture.cluster.delete(CONTENTS, "snapcontent-first");
    fixture.cluster.delete(SNAPSHOTS, "first");
    fixture.run();
    let file = fixture.snapshot_files()[0].replace("a/", "");
    fixture.select("copy", "a");
    fixture.cluster.settle();
    let request = Request::Create {
        bytes: 1 << 30,
        block: false,
        source: Some(file),
        full: false,
    };
    assert_eq!(fixture.requests("a").requests["pvc-copy"], request);
    fixture.run();
    fixture.bind("copy");
    fixture.run();
    fixture.check(&["a/pvc-copy", "a/pvc-data"]);
    assert_eq!(
        fixture.cluster.names(SNAPSHOTS) + &fixture.cluster.names(CONTENTS),
        ""
    );
}

#[test]
fn volume_of_a_deleted_claim_is_kept_for_its_snapshot() {
    let mut fixture = fixture();
    fixture.snapshot("last", "data");
    fixture.cluster.settle();
    fixture.release("data");
    fixture.run();
    fixture.run();
    assert_eq!(fixture.status("last")["readyToUse"], true);
    assert_eq!(
        (fixture.files.len(), fixture.snapshot_files().len()),
        (1, 1)
    );
}

#[test]
fn snapshots_of_one_pod_are_requested_together() {
    let mut fixture = fixture();
    fixture.claim("wal", "a", "1Gi");
    fixture.run();
    fixture.bind("wal");
    let volumes = ["data", "wal"]
        .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let spec = json!({"nodeName": "a", "containers": [], "volumes": volumes});
    fixture.cluster.put(
        "pods",
        json!({"metadata": {"name": "db", "uid": "db"}, "spec": spec}),
    );
    for claim in ["data", "wal"] {
        fixture.snapshot(claim, claim);
        fixture.cluster.settle();
        fixture.cluster.advance(2);
        fixture.cluster.settle();
        assert_eq!(fixture.requests("a"), NodeRequests::default());
    }
    fixture.cluster.advance(1);
    fixture.cluster.settle();
    let requests = fixture.requests("a").requests;
    let in_group = requests
        .values()
        .filter(|request| matches!(request, Request::Snapshot(request) if request.group == "db"));
    assert_eq!(in_group.count(), 2);
}

#[test]
fn status_says_why_there_is_no_snapshot() {
    let mut fixture = fixture();
    let check = |fixture: &mut Fixture, snapshot: &str, expected: &str| {
        fixture.run();
        let message = text(&fixture.status(snapshot)["error"]["message"]);
        assert!(message.contains(expected), "{message}");
    };
    fixture.snapshot("typo", "dta");
    check(&mut fixture, "typo", "claim \"dta\" does not exist");
    fixture.cluster.patch(
        SNAPSHOTS,
        "typo",
        json!({"status": {"error": {"message": "of another controller"}}}),
    );
    check(&mut fixture, "typo", "of another controller");
    fixture.cluster.patch(
        CLASSES,
        "local",
        json!({"parameters": {"freezeTimeoutSeconds": "1m"}}),
    );
    fixture.snapshot("first", "data");
    check(&mut fixture, "first", "must be a positive number");
    fixture
        .cluster
        .patch(CLASSES, "local", json!({"parameters": null}));
    fixture.files.clear();
    check(
        &mut fixture,
        "first",
        "cannot take the snapshot on node a: no such file",
    );
    fixture.restore("copy", "a", "first");
    fixture.run();
    assert!(
        fixture
            .cluster
            .events
            .iter()
            .any(|event| event.contains("\"first\" has failed: cannot take"))
    );
    assert_eq!(fixture.requests("a"), NodeRequests::default());
}

#[test]
fn retained_snapshot_can_only_be_imported_by_the_named_object() {
    let mut fixture = fixture();
    fixture
        .cluster
        .patch(CLASSES, "local", json!({"deletionPolicy": "Retain"}));
    fixture.snapshot("first", "data");
    fixture.run();
    fixture.cluster.delete(SNAPSHOTS, "first");
    fixture.run();
    fixture.cluster.delete(CONTENTS, "snapcontent-first");
    fixture.run();
    let spec = json!({
        "driver": DRIVER, "deletionPolicy": "Delete", "source": {"snapshotHandle": fixture.snapshot_files()[0]},
        "volumeSnapshotRef": {"namespace": "default", "name": "named"},
    });
    fixture.cluster.put(
        CONTENTS,
        json!({"metadata": {"name": "imported"}, "spec": spec}),
    );
    for (name, is_ready) in [("other", false), ("named", true)] {
        let spec = json!({"source": {"volumeSnapshotContentName": "imported"}});
        fixture
            .cluster
            .put(SNAPSHOTS, json!({"metadata": {"name": name}, "spec": spec}));
        fixture.run();
        assert_eq!(fixture.status(name)["readyToUse"], is_ready);
        assert_eq!(fixture.snapshot_files().len(), 1);
        fixture.cluster.delete(SNAPSHOTS, name);
        fixture.run();
    }
    fixture.check(&["a/pvc-data"]);
}

#[test]
fn crashes_neither_lose_nor_leak_a_snapshot() {
    for seed in 0..40 {
        let mut fixture = fixture();
        fixture.cluster.rng = rand::SeedableRng::seed_from_u64(seed);
        for step in 0..40 {
            let names = fixture.cluster.names(SNAPSHOTS);
            let action = fixture.cluster.rng.random_range(0..7);
            let writes = fixture.cluster.rng.random_range(0..3);
            match (action, names.split_whitespace().next()) {
                (0, _) => fixture.snapshot(&format!("s{step}"), "data"),
                (1, Some(name)) => fixture.cluster.delete(SNAPSHOTS, name),
                (2, Some(name)) => {
                    fixture.cluster.restart_after::<VolumeSnapshotController>(
                        &Key::new("default", name),
                        writes,
                    );
                }
                (3, _) => fixture
                    .cluster
                    .restart_after::<LocalVolumeController>(&Key::cluster("a"), writes),
                (4, _) => fixture.execute("a", writes > 0),
                _ => fixture.cluster.settle(),
            }
        }
        fixture.run();
        let contents = fixture.cluster.list(CONTENTS);
        let mut recorded: Vec<_> = contents
            .iter()
            .map(|content| text(&content["status"]["snapshotHandle"]))
            .collect();
        recorded.sort_unstable();
        assert_eq!(fixture.snapshot_files(), recorded, "seed {seed}");
        assert_eq!(
            fixture.cluster.list(SNAPSHOTS).len(),
            recorded.len(),
            "seed {seed}"
        );
    }
}
