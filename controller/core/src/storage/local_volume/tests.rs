mod snapshots;

use std::collections::BTreeMap;

use api::component::storage::{SELECTED_NODE, STORAGE_PROVISIONER};
use api_typed::local_volume::{DRIVER, REQUEST_PREFIX, RESPONSE_PREFIX, Request, Response, encode};
use rand::Rng;
use serde_json::Value;

use super::*;
use crate::fake_cluster::{FakeCluster, text};

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";
/// Largest volume that fits on the node `a`. The node `b` has no limit.
const FREE_ON_A: u64 = 2 << 30;

/// Cluster with the nodes `a` and `b`. The test plays the nodes, the scheduler and the binder.
struct Fixture {
    cluster: FakeCluster,
    /// Size of each file, by `NODE/VOLUME`.
    files: BTreeMap<String, u64>,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        let mut cluster = FakeCluster::new(seed, &[LocalVolumeController::NAME]);
        let class = json!({
            "metadata": {"name": "local"},
            "provisioner": DRIVER,
            "volumeBindingMode": "WaitForFirstConsumer",
        });
        cluster.put("storageclasses", class);
        for node in ["a", "b"] {
            cluster.put("nodes", json!({"metadata": {"name": node}}));
        }
        Self {
            cluster,
            files: BTreeMap::new(),
        }
    }

    /// Returns a cluster in which the claim `data` is bound to the volume `pvc-data` on the node
    /// `a`.
    fn with_volume() -> Self {
        let mut fixture = Self::new(1);
        fixture.claim("data", "a", "1Gi");
        fixture.run();
        fixture.bind("data");
        fixture
    }

    fn claim(&mut self, name: &str, node: &str, size: &str) {
        let annotations = json!({STORAGE_PROVISIONER: DRIVER, SELECTED_NODE: node});
        let spec = json!({
            "storageClassName": "local",
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": size}},
        });
        self.cluster.put(
            CLAIMS,
            json!({
                "metadata": {"name": name, "uid": name, "annotations": annotations},
                "spec": spec,
            }),
        );
    }

    fn select(&mut self, claim: &str, node: &str) {
        self.cluster.patch(
            CLAIMS,
            claim,
            json!({"metadata": {"annotations": {SELECTED_NODE: node}}}),
        );
    }

    fn bind(&mut self, claim: &str) {
        let volume = format!("pvc-{claim}");
        self.cluster
            .patch(VOLUMES, &volume, json!({"status": {"phase": "Bound"}}));
        let status = json!({
            "phase": "Bound",
            "capacity": self.cluster.get(VOLUMES, &volume)["spec"]["capacity"],
        });
        self.cluster.patch(
            CLAIMS,
            claim,
            json!({"spec": {"volumeName": volume}, "status": status}),
        );
    }

    fn release(&mut self, claim: &str) {
        self.cluster.delete(CLAIMS, claim);
        self.cluster.patch(
            VOLUMES,
            &format!("pvc-{claim}"),
            json!({"status": {"phase": "Released"}}),
        );
    }

    fn requests(&self, node: &str) -> NodeRequests {
        NodeRequests::of(&serde_json::from_value(self.cluster.get("nodes", node).clone()).unwrap())
    }

    /// Executes the requests of a node. Without `responds`, its agent is killed before it can
    /// respond.
    fn execute(&mut self, node: &str, responds: bool) {
        let stored = self.requests(node);
        for (volume, request) in stored
            .requests
            .iter()
            .filter(|(volume, request)| stored.result(volume, request).is_none())
        {
            let file = format!("{node}/{volume}");
            let mut error = None;
            match *request {
                Request::Delete => _ = self.files.remove(&file),
                Request::Snapshot(ref snapshot) => {
                    match self.files.get(&format!("{node}/{}", snapshot.source)) {
                        Some(&bytes) => _ = self.files.insert(file, bytes),
                        None => error = Some("no such file".to_owned()),
                    }
                }
                Request::Create { bytes, .. } | Request::Expand { bytes }
                    if node == "a" && bytes > FREE_ON_A =>
                {
                    error = Some("no space".to_owned());
                }
                Request::Create { bytes, .. } | Request::Expand { bytes } => {
                    self.files.insert(file, bytes);
                }
            }
            if responds {
                self.annotate(
                    node,
                    RESPONSE_PREFIX,
                    volume,
                    encode(&Response {
                        request: request.clone(),
                        error,
                        time: None,
                    }),
                );
            }
        }
    }

    fn annotate(&mut self, node: &str, prefix: &str, volume: &str, value: Value) {
        self.cluster.patch(
            "nodes",
            node,
            json!({"metadata": {"annotations": {format!("{prefix}{volume}"): value}}}),
        );
    }

    /// Runs the controller and the nodes until they have nothing left to do.
    fn run(&mut self) {
        for _ in 0..4 {
            self.cluster.settle();
            self.execute("a", true);
            self.execute("b", true);
        }
    }

    /// Checks the files, that exactly these have PersistentVolumes, and that no request is left.
    #[track_caller]
    fn check(&self, files: &[&str]) {
        assert_eq!(self.files.keys().collect::<Vec<_>>(), files);
        assert_eq!(self.recorded_files(), files);
        assert_eq!(
            [self.requests("a"), self.requests("b")],
            [NodeRequests::default(), NodeRequests::default()]
        );
    }

    fn recorded_files(&self) -> Vec<String> {
        let file = |csi: &Value| {
            format!(
                "{}/{}",
                text(&csi["volumeAttributes"]["node"]),
                text(&csi["volumeHandle"])
            )
        };
        let mut files: Vec<String> = self
            .cluster
            .list(VOLUMES)
            .iter()
            .map(|volume| file(&volume["spec"]["csi"]))
            .collect();
        files.sort();
        files
    }

    fn placement(&self, claim: &str) -> Option<Placement> {
        Placement::of(&serde_json::from_value(self.cluster.get(CLAIMS, claim).clone()).unwrap())
    }
}

#[test]
fn provisions_on_the_selected_node_and_deletes_when_released() {
    let mut fixture = Fixture::new(1);
    fixture.claim("data", "a", "1G");
    fixture.cluster.settle();
    assert_eq!(fixture.cluster.names(VOLUMES), "");
    fixture.run();
    fixture.check(&["a/pvc-data"]);
    let spec = &fixture.cluster.get(VOLUMES, "pvc-data")["spec"];
    assert_eq!(spec["capacity"]["storage"], "954Mi");
    assert_eq!(spec["claimRef"]["uid"], "data");
    assert_eq!(
        spec["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0]["values"],
        json!(["a"])
    );
    fixture.bind("data");
    fixture.release("data");
    fixture.run();
    fixture.check(&[]);
}

#[test]
fn claim_that_does_not_fit_is_tried_on_other_nodes_and_later_again() {
    let mut fixture = Fixture::new(1);
    fixture.claim("data", "a", "3Gi");
    fixture.run();
    fixture.check(&[]);
    assert_eq!(
        fixture.cluster.log,
        ["ProvisioningFailed: cannot create the volume on node a: no space"]
    );
    assert!(
        fixture.cluster.get(CLAIMS, "data")["metadata"]["annotations"][SELECTED_NODE].is_null()
    );
    assert!(
        fixture
            .placement("data")
            .is_some_and(|placement| !placement.allows("a") && placement.allows("b"))
    );
    fixture.cluster.advance(61);
    fixture.run();
    assert_eq!(fixture.placement("data"), None);
    fixture.select("data", "b");
    fixture.run();
    fixture.check(&["b/pvc-data"]);
}

#[test]
fn number_of_requests_on_a_node_is_limited() {
    let mut fixture = Fixture::new(1);
    (0..210).for_each(|number| fixture.claim(&format!("c{number}"), "a", "1Gi"));
    let plan = fixture
        .cluster
        .plan::<LocalVolumeController>(&Key::cluster("a"));
    plan.actions()
        .for_each(|write| fixture.cluster.apply(write.clone()));
    assert_eq!(fixture.requests("a").requests.len(), 200);
    assert!(
        fixture
            .cluster
            .plan::<LocalVolumeController>(&Key::cluster("a"))
            .is_empty()
    );
}

#[test]
fn claim_of_another_cluster_gets_a_matching_volume() {
    let mut fixture = Fixture::new(1);
    let annotations = json!({api::component::storage::IS_DEFAULT_CLASS[0]: "true"});
    fixture.cluster.patch(
        "storageclasses",
        "local",
        json!({"metadata": {"annotations": annotations}}),
    );
    fixture.claim("data", "a", "1Gi");
    let spec = json!({"storageClassName": "local-path", "accessModes": ["ReadWriteMany"]});
    fixture.cluster.patch(CLAIMS, "data", json!({"spec": spec}));
    fixture.run();
    let volume = &fixture.cluster.get(VOLUMES, "pvc-data")["spec"];
    assert!(
        ["storageClassName", "accessModes"]
            .iter()
            .all(|field| volume[field] == spec[field]),
        "{volume}"
    );
}

#[test]
fn unsupported_claims_are_explained() {
    let snapshot =
        json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
    let source = |name: &str| json!({"kind": "PersistentVolumeClaim", "name": name});
    for (spec, expected) in [
        (json!({"selector": {}}), "remove the selector"),
        (
            json!({"storageClassName": "other"}),
            "there is no StorageClass",
        ),
        (
            json!({"dataSourceRef": snapshot}),
            "cannot copy VolumeSnapshot",
        ),
        (
            json!({"dataSourceRef": source("forged")}),
            "is not bound to a local volume",
        ),
        (
            json!({"dataSourceRef": source("data"), "volumeMode": "Block"}),
            "has another volumeMode",
        ),
        (
            json!({"dataSourceRef": source("data")}),
            "is larger than the request",
        ),
    ] {
        let mut fixture = Fixture::with_volume();
        fixture.cluster.put(
            CLAIMS,
            json!({"metadata": {"name": "forged"}, "spec": {"volumeName": "pvc-data"}}),
        );
        fixture.claim("new", "a", "100Mi");
        fixture.cluster.patch(CLAIMS, "new", json!({"spec": spec}));
        fixture.run();
        fixture.check(&["a/pvc-data"]);
        assert!(
            fixture.cluster.log.last().unwrap().contains(expected),
            "{:?}",
            fixture.cluster.log
        );
    }
}

#[test]
fn copy_is_made_on_the_node_of_its_source() {
    let mut fixture = Fixture::with_volume();
    fixture.claim("copy", "b", "1Gi");
    let source = json!({"kind": "PersistentVolumeClaim", "name": "data"});
    fixture
        .cluster
        .patch(CLAIMS, "copy", json!({"spec": {"dataSourceRef": source}}));
    fixture.run();
    assert!(
        fixture
            .placement("copy")
            .is_some_and(|placement| placement.allows("a") && !placement.allows("c"))
    );
    fixture.select("copy", "a");
    fixture.cluster.settle();
    let expected = Request::Create {
        bytes: 1 << 30,
        block: false,
        source: Some("pvc-data".into()),
        full: false,
    };
    assert_eq!(fixture.requests("a").requests["pvc-copy"], expected);
}

#[test]
fn expansion_reports_failures_and_ends_on_the_node() {
    let mut fixture = Fixture::with_volume();
    let mut resize = |size: &str| {
        fixture.cluster.patch(
            CLAIMS,
            "data",
            json!({"spec": {"resources": {"requests": {"storage": size}}}}),
        );
        fixture.run();
        let status = &fixture.cluster.get(CLAIMS, "data")["status"];
        assert_eq!(status["conditions"].as_array().unwrap().len(), 1);
        let capacity = &fixture.cluster.get(VOLUMES, "pvc-data")["spec"]["capacity"]["storage"];
        [
            capacity,
            &status["allocatedResourceStatuses"]["storage"],
            &status["conditions"][0]["type"],
        ]
        .map(text)
    };
    assert_eq!(
        resize("3Gi"),
        ["1Gi", "ControllerResizeInProgress", "ControllerResizeError"]
    );
    assert_eq!(
        resize("2Gi"),
        ["2Gi", "NodeResizePending", "FileSystemResizePending"]
    );
    assert_eq!(fixture.files["a/pvc-data"], 2 << 30);
    fixture.check(&["a/pvc-data"]);
}

#[test]
fn reclaim_policy_applies_also_if_the_volume_is_deleted_before_its_claim() {
    for (policy, files) in [("Delete", 0), ("Retain", 1)] {
        let mut fixture = Fixture::with_volume();
        fixture.cluster.patch(
            VOLUMES,
            "pvc-data",
            json!({"spec": {"persistentVolumeReclaimPolicy": policy}}),
        );
        fixture.cluster.delete(VOLUMES, "pvc-data");
        fixture.run();
        fixture.check(&["a/pvc-data"]);
        fixture.release("data");
        fixture.run();
        assert_eq!(
            (fixture.cluster.names(VOLUMES).as_str(), fixture.files.len()),
            ("", files)
        );
    }
}

#[test]
fn volume_of_a_deleted_node_waits_for_the_administrator() {
    let mut fixture = Fixture::with_volume();
    fixture.cluster.delete("nodes", "a");
    fixture.release("data");
    fixture.cluster.settle();
    assert!(
        fixture
            .cluster
            .events
            .last()
            .unwrap()
            .contains("the node does not exist")
    );
    fixture.cluster.delete(VOLUMES, "pvc-data");
    fixture.cluster.settle();
    assert_eq!(fixture.cluster.names(VOLUMES), "");
}

#[test]
fn file_is_kept_if_its_volume_is_not_cached_yet() {
    let mut fixture = Fixture::with_volume();
    let volume = fixture.cluster.get(VOLUMES, "pvc-data").clone();
    fixture.cluster.remove(VOLUMES, &Key::cluster("pvc-data"));
    fixture
        .cluster
        .objects
        .insert((VOLUMES.into(), Key::cluster("pvc-data")), volume);
    let request = Request::Create {
        bytes: 1 << 30,
        block: false,
        source: None,
        full: false,
    };
    fixture.annotate("a", REQUEST_PREFIX, "pvc-data", encode(&request));
    fixture.run();
    fixture.check(&["a/pvc-data"]);
}

#[test]
fn file_is_kept_if_its_volume_cannot_be_decoded() {
    let mut fixture = Fixture::with_volume();
    let mut volume = fixture.cluster.get(VOLUMES, "pvc-data").clone();
    volume["spec"]["accessModes"] = json!(1);
    fixture.cluster.remove(VOLUMES, &Key::cluster("pvc-data"));
    fixture
        .cluster
        .objects
        .insert((VOLUMES.into(), Key::cluster("pvc-data")), volume);
    let request = Request::Create {
        bytes: 1 << 30,
        block: false,
        source: None,
        full: false,
    };
    fixture.annotate("a", REQUEST_PREFIX, "pvc-data", encode(&request));

    fixture.run();
    assert_eq!(fixture.files.keys().collect::<Vec<_>>(), ["a/pvc-data"]);
}

#[test]
fn node_cannot_answer_for_another_node() {
    let mut fixture = Fixture::with_volume();
    fixture.release("data");
    fixture.claim("new", "a", "1Gi");
    let create = Request::Create {
        bytes: 1 << 30,
        block: false,
        source: None,
        full: false,
    };
    for (volume, request) in [("pvc-data", Request::Delete), ("pvc-new", create)] {
        fixture.annotate("b", REQUEST_PREFIX, volume, encode(&request));
        fixture.annotate(
            "b",
            RESPONSE_PREFIX,
            volume,
            encode(&Response {
                request,
                error: None,
                time: None,
            }),
        );
    }
    fixture.cluster.settle();
    assert_eq!(fixture.recorded_files(), ["a/pvc-data"]);
}

#[test]
fn crashes_and_changes_of_the_claim_neither_leak_nor_lose_a_file() {
    for seed in 0..200 {
        let mut fixture = Fixture::new(seed);
        fixture.claim("data", "a", "1Gi");
        for _ in 0..seed % 25 {
            let node = if fixture.cluster.rng.random() {
                "a"
            } else {
                "b"
            };
            let has_claim = !fixture.cluster.list(CLAIMS).is_empty();
            match fixture.cluster.rng.random_range(0..20) {
                0 if has_claim => fixture.cluster.delete(CLAIMS, "data"),
                1..4 if has_claim => fixture.select("data", node),
                4..7 => fixture.execute(node, false),
                7..12 => fixture.execute(node, true),
                _ => fixture
                    .cluster
                    .restart_after::<LocalVolumeController>(&Key::cluster(node), 1),
            }
            assert!(
                fixture
                    .recorded_files()
                    .iter()
                    .all(|file| fixture.files.contains_key(file)),
                "seed {seed}"
            );
        }
        fixture.run();
        assert_eq!(
            fixture.files.keys().cloned().collect::<Vec<_>>(),
            fixture.recorded_files(),
            "seed {seed}"
        );
        assert!(
            fixture.files.len() >= fixture.cluster.list(CLAIMS).len(),
            "seed {seed}"
        );
    }
}

#[test]
fn class_decides_whether_a_volume_is_fully_allocated() {
    for (value, attribute) in [("thin", Value::Null), ("full", json!("full"))] {
        let mut fixture = Fixture::new(1);
        fixture.cluster.patch(
            "storageclasses",
            "local",
            json!({"parameters": {"allocation": value}}),
        );
        fixture.claim("data", "a", "1Gi");
        fixture.cluster.settle();
        let expected = Request::Create {
            bytes: 1 << 30,
            block: false,
            source: None,
            full: value == "full",
        };
        assert_eq!(fixture.requests("a").requests["pvc-data"], expected);
        fixture.run();
        let volume = fixture.cluster.get(VOLUMES, "pvc-data");
        assert_eq!(
            volume["spec"]["csi"]["volumeAttributes"]["allocation"],
            attribute
        );
    }
    let mut fixture = Fixture::new(1);
    fixture.cluster.patch(
        "storageclasses",
        "local",
        json!({"parameters": {"allocation": "thick"}}),
    );
    fixture.claim("data", "a", "1Gi");
    fixture.run();
    assert!(
        fixture
            .cluster
            .log
            .last()
            .unwrap()
            .contains("allocation=thick"),
        "{:?}",
        fixture.cluster.log
    );
}
