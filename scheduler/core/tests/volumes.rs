//! Scheduling of pods with claims, on the nodes `a` and `b`. Each node is in the zone with its
//! name.

use std::sync::Arc;
use std::time::Duration;

use api::component::storage::{BIND_COMPLETED, NO_PROVISIONER, SELECTED_NODE};
use api_typed::annotations::SAME_NODE_AS;
use api_typed::json::FromJson;
use api_typed::local_volume::{DRIVER, PLACEMENT, Placement, SPACE, Space, encode};
use api_typed::object::ObjectKey;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use scheduler_core::{
    PodInfo, ScheduleResult, SchedulerCache, StorageChange, StorageObject, VolumePatch,
};
use serde_json::{Value, json};

const ZONE: &str = "topology.kubernetes.io/zone";

struct Cluster {
    cache: SchedulerCache,
    /// Patches of the last decision.
    patches: Vec<VolumePatch>,
}

impl Cluster {
    /// Creates a cluster with the class `late`, which has `WaitForFirstConsumer`.
    fn new(provisioner: &str) -> Self {
        let mut cluster = Self {
            cache: SchedulerCache::new(),
            patches: Vec::new(),
        };
        for name in ["a", "b"] {
            let node = json!({"metadata": {"name": name, "labels": {ZONE: name}}, "status": {"allocatable": {"pods": "9"}}});
            cluster
                .cache
                .set_node(&serde_json::from_value(node).expect("a node"));
        }
        cluster.set(
            StorageObject::Class,
            "late",
            json!({"provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer"}),
        );
        cluster
    }

    fn set<K: FromJson>(
        &mut self,
        variant: fn(Arc<K>) -> StorageObject,
        name: &str,
        mut object: Value,
    ) {
        object["metadata"]["name"] = name.into();
        object["metadata"]["uid"] = name.into();
        object["metadata"]["resourceVersion"] = "7".into();
        let object = variant(Arc::new(
            K::from_json(&object.to_string()).expect("an object"),
        ));
        self.cache.apply_storage(&StorageChange {
            object,
            is_deleted: false,
        });
    }

    fn claim(&mut self, name: &str, size: &str) {
        let spec =
            json!({"storageClassName": "late", "resources": {"requests": {"storage": size}}});
        self.set(
            StorageObject::Claim,
            name,
            json!({"metadata": {"namespace": "d"}, "spec": spec}),
        );
    }

    fn bound_claim(&mut self, name: &str, volume: &str, access_mode: &str) {
        let metadata = json!({"namespace": "d", "annotations": {BIND_COMPLETED: "yes"}});
        let spec = json!({"volumeName": volume, "accessModes": [access_mode]});
        self.set(
            StorageObject::Claim,
            name,
            json!({"metadata": metadata, "spec": spec}),
        );
    }

    /// Adds an available volume that only one node can reach.
    fn volume(&mut self, name: &str, size: &str, node: &str) {
        let term = json!({"matchExpressions": [{"key": ZONE, "operator": "In", "values": [node]}]});
        let spec = json!({"storageClassName": "late", "capacity": {"storage": size}, "csi": {"driver": "d", "volumeHandle": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        self.set(
            StorageObject::Volume,
            name,
            json!({"spec": spec, "status": {"phase": "Available"}}),
        );
    }

    fn capacity(&mut self, node: &str, size: &str) {
        self.set(
            StorageObject::Driver,
            "d",
            json!({"spec": {"storageCapacity": true}}),
        );
        let capacity = json!({"storageClassName": "late", "capacity": size, "nodeTopology": {"matchLabels": {ZONE: node}}});
        self.set(StorageObject::Capacity, node, capacity);
    }

    /// Schedules a pod, and checks its node with the objects that are patched, or the reasons.
    #[track_caller]
    fn check(&mut self, name: &str, claims: &[&str], expected: &str) {
        let pod = pod(name, claims, 0);
        let actual = match self.cache.schedule(&pod, &mut ChaCha8Rng::seed_from_u64(1)) {
            (ScheduleResult::Bind { node }, _) => {
                self.cache.assume(&pod, &node);
                let patches = self.cache.assume_volumes(&pod, &node, Duration::ZERO);
                let text = format!("{node}{}", if patches.is_some() { " waits" } else { "" });
                self.patches = patches.unwrap_or_default();
                self.patches
                    .iter()
                    .fold(text, |text, patch| format!("{text} {}", patch.target.key))
            }
            (_, diagnosis) => diagnosis.message().replace("0/2 nodes are available: ", ""),
        };
        assert_eq!(actual, expected);
    }

    /// Checks the waits that have ended at a time in seconds.
    #[track_caller]
    fn check_waits(&mut self, seconds: u64, expected: &str) {
        let ended = self
            .cache
            .poll_volume_waits(Duration::from_secs(seconds))
            .into_iter()
            .map(|wait| match wait.result {
                Ok(()) => format!("{} ready", wait.pod.key.name),
                Err(why) => {
                    self.cache.forget(&wait.pod.key, &wait.pod.uid);
                    why.to_string().replace(
                        "running PreBind plugin \"VolumeBinding\": binding volumes",
                        &wait.pod.key.name,
                    )
                }
            });
        assert_eq!(ended.collect::<Vec<_>>().join(", "), expected);
    }
}

fn pod(name: &str, claims: &[&str], priority: i32) -> Arc<PodInfo> {
    let volume = |claim: &&str| match *claim {
        "ephemeral" => json!({"name": claim, "ephemeral": {}}),
        _ => json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}),
    };
    let spec =
        json!({"priority": priority, "volumes": claims.iter().map(volume).collect::<Vec<_>>()});
    let pod = json!({"metadata": {"namespace": "d", "name": name, "uid": name}, "spec": spec});
    Arc::new(PodInfo::read(&serde_json::from_value(pod).expect("a pod")))
}

#[test]
fn new_claim_goes_to_the_node_of_the_claims_that_it_names() {
    let spec = json!({"storageClassName": "late", "resources": {"requests": {"storage": "1Gi"}}});
    let claim = |key: &str, value: &str| json!({"metadata": {"namespace": "d", "annotations": {key: value}}, "spec": spec});
    for node in ["a", "b"] {
        let mut cluster = Cluster::new("d");
        cluster.volume("too-small-for-c", "1Mi", node);
        cluster.bound_claim("bound", "too-small-for-c", "ReadWriteOnce");
        cluster.set(
            StorageObject::Claim,
            "c",
            claim(SAME_NODE_AS, "bound,c,missing"),
        );
        cluster.check("p", &["c"], &format!("{node} waits d/c"));

        let mut cluster = Cluster::new("d");
        cluster.set(
            StorageObject::Claim,
            "provisioning",
            claim(SELECTED_NODE, node),
        );
        cluster.set(
            StorageObject::Claim,
            "c",
            claim(SAME_NODE_AS, "c,provisioning"),
        );
        cluster.check("p", &["c"], &format!("{node} waits d/c"));
    }
}

#[test]
fn pod_needs_usable_claims() {
    let mut cluster = Cluster::new("d");
    cluster.check("p", &["c"], "persistentvolumeclaim \"c\" not found.");
    cluster.set(
        StorageObject::Claim,
        "c",
        json!({"metadata": {"namespace": "d"}}),
    );
    cluster.check(
        "p",
        &["c"],
        "pod has unbound immediate PersistentVolumeClaims.",
    );
    cluster.set(
        StorageObject::Claim,
        "c",
        json!({"metadata": {"namespace": "d", "deletionTimestamp": "2026-01-01T00:00:00Z"}}),
    );
    cluster.check("p", &["c"], "persistentvolumeclaim \"c\" is being deleted.");
    cluster.claim("p-ephemeral", "1Gi");
    cluster.check(
        "p",
        &["ephemeral"],
        "PVC d/p-ephemeral was not created for pod d/p (pod is not owner).",
    );
    cluster.bound_claim("c", "v", "ReadWriteOnce");
    cluster.check(
        "p",
        &["c"],
        "2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s).",
    );
}

#[test]
fn pod_follows_node_affinity_and_zone_of_its_volumes() {
    let mut cluster = Cluster::new("d");
    cluster.volume("on-b", "1Gi", "b");
    cluster.bound_claim("b", "on-b", "ReadWriteOnce");
    cluster.set(
        StorageObject::Volume,
        "zonal",
        json!({"metadata": {"labels": {"failure-domain.beta.kubernetes.io/zone": "a__c"}}}),
    );
    cluster.bound_claim("a", "zonal", "ReadWriteOnce");
    cluster.check("p", &["b"], "b");
    cluster.check("q", &["a"], "a");
    let reasons = "1 node(s) didn't match PersistentVolume's node affinity, 1 node(s) had no available volume zone.";
    cluster.check("r", &["a", "b"], reasons);
}

#[test]
fn existing_volume_is_reserved_for_one_claim() {
    let mut cluster = Cluster::new(NO_PROVISIONER);
    for (name, size, node) in [("a1", "9Gi", "a"), ("b1", "2Gi", "b"), ("b2", "1Gi", "b")] {
        cluster.volume(name, size, node);
    }
    for (name, size) in [
        ("large", "2Gi"),
        ("small", "1Gi"),
        ("x", "1Gi"),
        ("y", "1Gi"),
    ] {
        cluster.claim(name, size);
    }
    cluster.check("p", &["large", "small", "small"], "b waits b2 b1");
    let body = &cluster.patches[0].body;
    assert_eq!(
        (
            &body["spec"]["claimRef"]["uid"],
            &body["metadata"]["resourceVersion"]
        ),
        (&json!("small"), &json!("7"))
    );
    cluster.check("shares", &["small"], "b waits");
    cluster.check("q", &["x"], "a waits a1");
    let failed = cluster.patches[0].clone();
    cluster.check(
        "r",
        &["y"],
        "2 node(s) didn't find available persistent volumes to bind.",
    );
    cluster.check_waits(1, "");

    cluster.cache.forget_volume_patch(&failed);
    cluster.check_waits(1, "q: provisioning failed for PVC \"x\"");
    cluster.check("r", &["y"], "a waits a1");
    cluster.bound_claim("small", "b2", "ReadWriteOnce");
    cluster.check_waits(1, "shares ready");
    cluster.bound_claim("large", "a1", "ReadWriteOnce");
    cluster.check_waits(1, "p: pv \"a1\" node affinity doesn't match node \"b\"");
    cluster.check_waits(600, "r: timed out waiting for the claims to be bound");
    assert_eq!(cluster.cache.volume_wait_timeout(), None);
}

#[test]
fn volume_is_provisioned_where_most_capacity_is_free() {
    let mut cluster = Cluster::new("d");
    cluster.claim("c", "2Gi");
    cluster.capacity("a", "1Gi");
    cluster.check("p", &["c"], "2 node(s) did not have enough free storage.");
    cluster.capacity("a", "3Gi");
    cluster.capacity("b", "9Gi");
    cluster.check("p", &["c"], "b waits d/c");
    assert_eq!(
        cluster.patches[0].body["metadata"]["annotations"][SELECTED_NODE],
        "b"
    );
    cluster.capacity("b", "0");
    cluster.check("q", &["c"], "b waits");
    cluster.cache.remove_pod(&ObjectKey::new("d", "q"));
    cluster.check_waits(1, "q: pod does not exist any more");

    // The provisioner removes the annotation to get another node.
    cluster.claim("c", "2Gi");
    cluster.check_waits(1, "p: provisioning failed for PVC \"c\"");
    cluster.check("p", &["c"], "a waits d/c");
    cluster.bound_claim("c", "v", "ReadWriteOnce");
    cluster.check_waits(1, "");
    cluster.volume("v", "2Gi", "a");
    cluster.check_waits(1, "p ready");
}

#[test]
fn local_volume_is_not_provisioned_where_that_has_failed() {
    for (failed, required, expected) in [
        (&["a"][..], None, "b waits d/c"),
        (&["b"], None, "a waits d/c"),
        (
            &["a"],
            Some("a"),
            "2 node(s) could not provision a volume (see the events of its claim).",
        ),
    ] {
        let mut cluster = Cluster::new(DRIVER);
        let failed = failed.iter().map(ToString::to_string).collect();
        let placement = Placement {
            failed,
            required: required.map(str::to_owned),
            ..Placement::default()
        };
        let metadata = json!({"namespace": "d", "annotations": {PLACEMENT: encode(&placement)}});
        cluster.set(
            StorageObject::Claim,
            "c",
            json!({"metadata": metadata, "spec": {"storageClassName": "late"}}),
        );
        cluster.check("p", &["c"], expected);
    }
}

#[test]
fn external_kubelet_gets_no_local_volume() {
    let mut cluster = Cluster::new(DRIVER);
    for name in ["a", "b"] {
        let metadata =
            json!({"name": name, "labels": {api_typed::external_kubelet::LABEL: "true"}});
        let node = json!({"metadata": metadata, "status": {"allocatable": {"pods": "9"}}});
        cluster
            .cache
            .set_node(&serde_json::from_value(node).expect("a node"));
    }
    cluster.claim("c", "1Gi");
    cluster.check(
        "p",
        &["c"],
        "2 node(s) had an external kubelet, which lacks local volumes.",
    );
}

#[test]
fn volume_is_provisioned_in_an_allowed_topology() {
    for zone in ["a", "b"] {
        let mut cluster = Cluster::new("d");
        let topologies = json!([{"matchLabelExpressions": [{"key": ZONE, "values": [zone]}]}]);
        let class = json!({"provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer", "allowedTopologies": topologies});
        cluster.set(StorageObject::Class, "late", class);
        cluster.claim("c", "1Gi");
        cluster.check("p", &["c"], &format!("{zone} waits d/c"));
    }
}

#[test]
fn read_write_once_pod_has_one_pod_which_can_be_preempted() {
    let mut cluster = Cluster::new("d");
    cluster.volume("v", "1Gi", "a");
    cluster.bound_claim("c", "v", "ReadWriteOncePod");
    cluster.check("p", &["c"], "a");
    let reason = "2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod.";
    cluster.check("q", &["c"], reason);
    assert!(
        cluster
            .cache
            .preempt(&pod("urgent", &["c", "missing"], 1), [])
            .is_err()
    );
    let preemption = cluster
        .cache
        .preempt(&pod("urgent", &["c"], 1), [])
        .expect("a victim");
    assert_eq!(
        preemption
            .victims
            .iter()
            .map(|victim| &*victim.uid)
            .collect::<Vec<_>>(),
        ["p"]
    );
    cluster.cache.remove_pod(&ObjectKey::new("d", "p"));
    cluster.check("urgent", &["c"], "a");
}

#[test]
fn node_has_a_limited_number_of_volumes() {
    let mut cluster = Cluster::new("d");
    cluster.set(
        StorageObject::Driver,
        "d",
        json!({"spec": {"preventPodSchedulingIfMissing": true}}),
    );
    let drivers = json!([{"name": "d", "nodeID": "a", "allocatable": {"count": 2}}]);
    cluster.set(
        StorageObject::CsiNode,
        "a",
        json!({"spec": {"drivers": drivers}}),
    );
    cluster.volume("detaching", "1", "a");
    let spec =
        json!({"attacher": "d", "nodeName": "a", "source": {"persistentVolumeName": "detaching"}});
    cluster.set(StorageObject::Attachment, "x", json!({"spec": spec}));
    cluster.claim("c1", "1Gi");
    cluster.claim("c2", "1Gi");
    cluster.check("p", &["c1"], "a waits d/c1");
    cluster.check("shares", &["c1"], "a waits");
    cluster.check(
        "q",
        &["c2"],
        "1 d CSI driver is not installed on the node, 1 node(s) exceed max volume count.",
    );
}

/// Returns a cluster whose nodes have room for one pod, and this number of GiB for local volumes.
fn local_cluster(allocation: &str, free: [u64; 2]) -> Cluster {
    let mut cluster = Cluster::new(DRIVER);
    let class = json!({"provisioner": DRIVER, "volumeBindingMode": "WaitForFirstConsumer", "parameters": {"allocation": allocation}});
    cluster.set(StorageObject::Class, "late", class);
    for (name, gib) in ["a", "b"].into_iter().zip(free) {
        let space = encode(&Space {
            capacity_bytes: 20 << 30,
            available_bytes: gib << 30,
        });
        let node = json!({"metadata": {"name": name, "annotations": {SPACE: space}}, "status": {"allocatable": {"pods": "1"}}});
        cluster
            .cache
            .set_node(&serde_json::from_value(node).expect("a node"));
    }
    cluster
}

#[test]
fn local_volumes_go_to_the_node_with_space() {
    let no_space = "2 node(s) did not have enough free storage.";
    for (allocation, free, sizes, expected) in [
        ("thin", [2, 9], &["50Gi"][..], "b waits d/c"),
        ("thin", [9, 2], &["50Gi"], "a waits d/c"),
        ("thin", [0, 0], &["8Gi"], no_space),
        ("full", [2, 9], &["50Gi"], no_space),
        ("full", [2, 9], &["6Gi", "6Gi"], no_space),
        ("full", [2, 9], &["10Gi"], "b waits d/c"),
    ] {
        let mut cluster = local_cluster(allocation, free);
        let claims = &["c", "e"][..sizes.len()];
        claims
            .iter()
            .zip(sizes)
            .for_each(|(name, size)| cluster.claim(name, size));
        cluster.check("p", claims, expected);
    }
}

#[test]
fn no_pod_is_preempted_for_a_local_volume_that_may_not_fit() {
    for (allocation, size, expected) in [
        ("thin", "900Ti", None),
        ("thin", "50Gi", Some("b")),
        ("full", "9Gi", None),
        ("full", "5Gi", Some("b")),
    ] {
        let mut cluster = local_cluster(allocation, [0, 9]);
        for node in ["a", "b"] {
            cluster.cache.assume(&pod(node, &[], 0), &Arc::from(node));
        }
        cluster.claim("c", size);
        let preemption = cluster.cache.preempt(&pod("urgent", &["c"], 1), []).ok();
        assert_eq!(
            preemption.as_ref().map(|preemption| &*preemption.node),
            expected,
            "{allocation} {size}"
        );
    }
}

#[test]
fn no_pod_is_preempted_on_a_node_that_has_not_reported_its_space() {
    let mut cluster = local_cluster("thin", [0, 0]);
    let node = json!({"metadata": {"name": "b"}, "status": {"allocatable": {"pods": "1"}}});
    cluster
        .cache
        .set_node(&serde_json::from_value(node).expect("a node"));
    cluster.cache.assume(&pod("web", &[], 0), &Arc::from("b"));
    cluster.claim("c", "1Gi");
    assert!(
        cluster
            .cache
            .preempt(&pod("urgent", &["c"], 1), [])
            .is_err()
    );
    assert!(cluster.cache.preempt(&pod("urgent", &[], 1), []).is_ok());
}
