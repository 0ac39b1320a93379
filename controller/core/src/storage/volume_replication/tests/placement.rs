//! Where a replica goes, and how its successor replaces it.

use api_typed::annotations::SAME_NODE_AS;
use api_typed::shared_volume::{CLIENT_LABEL, SERVER_LABEL};
use api_typed::volume_integrity::CHECK_REQUEST;

use super::*;

/// Returns containers of which a node can run one set, but not two.
fn large() -> Value {
    json!([{"name": "db", "resources": {"requests": {"memory": "3Gi"}}}])
}

fn put_neighbour(fixture: &mut Fixture, node: &str, mut spec: Value) {
    spec["nodeName"] = json!(node);
    let pod = json!({"metadata": {"name": "neighbour"}, "spec": spec});
    fixture.cluster.put("pods", pod);
    fixture.cluster.settle();
}

fn remove_pod(fixture: &mut Fixture, name: &str) {
    fixture.cluster.remove("pods", &Key::new("default", name));
    fixture.cluster.settle();
}

/// Returns why the pods of a volume cannot follow it, or an empty text.
fn misfit(fixture: &Fixture, volume: &str) -> String {
    match fixture.record(volume).unwrap().obstacle {
        Some(Obstacle::Immovable(why)) => why,
        _ => String::new(),
    }
}

/// Reports the volume `v` for its primary `a`, with further fields.
fn report_primary(fixture: &mut Fixture, mut report: Value) {
    report["epoch"] = json!(fixture.record("v").unwrap().epoch);
    report["file"] = json!("Volume");
    let annotations = json!({format!("{REPORT_PREFIX}v"): encode(&report)});
    fixture.patch(
        "nodes",
        "a",
        json!({"metadata": {"annotations": annotations}}),
    );
}

#[test]
fn verdict_follows_the_rules_of_the_scheduler() {
    let port = json!([{"name": "db", "ports": [{"containerPort": 80, "hostPort": 80}]}]);
    let term = json!({"topologyKey": "zone", "labelSelector": {}});
    let repelling =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    for (containers, node, neighbour, expected) in [
        (
            large(),
            "b",
            json!({"containers": large()}),
            "Insufficient memory",
        ),
        (
            large(),
            "b",
            json!({"containers": large(), "priority": -1}),
            "",
        ),
        (large(), "c", json!({"containers": large()}), ""),
        (port.clone(), "b", json!({"containers": port}), "free ports"),
        (
            large(),
            "c",
            json!({"containers": [], "affinity": repelling}),
            "anti-affinity",
        ),
    ] {
        let mut fixture = Fixture::new(&["v", "w"]);
        for name in ["b", "c"] {
            fixture.patch(
                "nodes",
                name,
                json!({"metadata": {"labels": {"zone": "east"}}}),
            );
        }
        fixture.patch("pods", "db", json!({"spec": {"containers": containers}}));
        put_neighbour(&mut fixture, node, neighbour);

        let why = misfit(&fixture, "v");
        assert!(why.contains(expected), "{expected}: {why}");
        assert_eq!(why.is_empty(), expected.is_empty(), "{why}");
        remove_pod(&mut fixture, "neighbour");
        assert_eq!(misfit(&fixture, "v"), "");
    }
}

#[test]
fn only_a_pod_that_cannot_use_nfs_must_follow_a_shared_volume() {
    for host_users in [true, false] {
        let mut fixture = Fixture::new(&["v"]);
        let labels = json!({CLIENT_LABEL: "true", SERVER_LABEL: "true"});
        fixture.patch("nodes", "b", json!({"metadata": {"labels": labels}}));
        fixture.patch(
            VOLUMES,
            "v",
            json!({"spec": {"accessModes": ["ReadWriteMany"]}}),
        );
        let spec = json!({"containers": large(), "hostUsers": host_users});
        fixture.patch("pods", "db", json!({"spec": spec}));
        put_neighbour(&mut fixture, "b", json!({"containers": large()}));

        let why = misfit(&fixture, "v");
        assert_eq!(why.is_empty(), host_users, "{why}");
    }
}

#[test]
fn replica_leaves_a_crowded_node_but_does_not_follow_a_changing_load() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.patch("pods", "db", json!({"spec": {"containers": large()}}));
    put_neighbour(&mut fixture, "b", json!({"containers": large()}));
    fixture.report("a", File::Volume, Fence::Off);
    assert_eq!(fixture.wait(29), "a b");
    assert_eq!(fixture.wait(1), "a b >c");
    fixture.complete_copy("c");
    assert_eq!(misfit(&fixture, "v"), "");

    remove_pod(&mut fixture, "neighbour");
    put_neighbour(&mut fixture, "c", json!({"containers": large()}));
    assert_eq!(fixture.wait(599), "a c (b)");
    assert_eq!(fixture.wait(1), "a c >b");

    remove_pod(&mut fixture, "neighbour");
    fixture.report("c", File::Replica, Fence::Off);
    fixture.report("a", File::Volume, Fence::Off);
    assert_eq!(fixture.state(), "a c (b)");
}

#[test]
fn groups_of_one_primary_do_not_count_on_the_same_room() {
    let mut fixture = Fixture::new(&["v", "w"]);
    remove_pod(&mut fixture, "db");
    let mut record = fixture.record("v").unwrap();
    record.group = "other".to_owned();
    fixture.annotate(VOLUMES, RECORD, encode(&record));

    for name in ["v", "w"] {
        let volumes = json!([{"name": name, "persistentVolumeClaim": {"claimName": name}}]);
        let spec = json!({"nodeName": "a", "containers": large(), "volumes": volumes});
        fixture
            .cluster
            .put("pods", json!({"metadata": {"name": name}, "spec": spec}));
    }
    fixture.cluster.settle();

    assert_eq!(misfit(&fixture, "v"), "");
    assert_eq!(
        misfit(&fixture, "w"),
        "pod w cannot run on node b: Insufficient memory"
    );
}

#[test]
fn pods_of_a_lost_primary_that_take_the_room_do_not_end_the_standby() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.patch("pods", "db", json!({"spec": {"containers": large()}}));
    fixture.set_ready("a", "Unknown");
    put_neighbour(&mut fixture, "b", json!({"containers": large()}));
    assert_eq!(fixture.wait(50), "b - (a) Failover");
}

#[test]
fn cordon_and_reboot_start_no_copy_but_a_removal_does_until_it_is_given_up() {
    let mut fixture = Fixture::new(&["v"]);
    let taint = json!({"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"});
    fixture.patch(
        "nodes",
        "b",
        json!({"spec": {"unschedulable": true, "taints": [taint]}}),
    );
    assert_eq!(fixture.wait(3600), "a b standby");
    fixture.set_ready("b", "Unknown");
    assert_eq!(fixture.wait(599), "a b standby");
    fixture.set_ready("b", "True");

    fixture.begin_removal("b");
    fixture.report("b", File::Replica, Fence::Off);
    fixture.report("a", File::Volume, Fence::Off);
    assert_eq!(fixture.state(), "a b >c");

    fixture.patch("nodes", "b", json!({"spec": {"unschedulable": false}}));
    assert_eq!(fixture.state(), "a b (c)");
    assert!(fixture.cluster.get("nodes", "b")["metadata"]["annotations"][LEAVING].is_null());
}

#[test]
fn replica_is_a_standby_while_its_successor_is_copied() {
    let mut fixture = Fixture::new(&["v", "w"]);
    fixture.request(json!({"to": "c"}));
    fixture.report("c", File::Partial, Fence::Off);
    fixture.report("b", File::Replica, Fence::Off);
    fixture.report("a", File::Volume, Fence::On);
    assert_eq!(fixture.wait(3600), "a b >c standby");

    fixture.set_ready("a", "Unknown");
    assert_eq!(fixture.wait(50), "b - (a) (c) Failover");
}

#[test]
fn replica_stays_until_a_check_has_found_the_primary_intact() {
    let mut fixture = Fixture::new(&["v"]);
    report_primary(&mut fixture, json!({"fence": "On", "integrity": {}}));
    fixture.begin_removal("b");
    fixture.report("c", File::Replica, Fence::Off);
    assert_eq!(
        fixture.cluster.get(VOLUMES, "v")["metadata"]["annotations"][CHECK_REQUEST],
        "1"
    );

    for (integrity, expected) in [
        (json!({}), "a b >c"),
        (
            json!({"answered": {"check": 1}, "halt": "PrimaryDamaged"}),
            "a b >c",
        ),
        (json!({"answered": {"check": 1}}), "a c (b)"),
    ] {
        report_primary(
            &mut fixture,
            json!({"successor": "Current", "integrity": integrity}),
        );
        assert_eq!(fixture.state(), expected);
    }
}

#[test]
fn primary_of_an_earlier_release_changes_its_replica_at_once_and_the_previous_one_stays() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.request(json!({"to": "c"}));
    fixture.report("b", File::Replica, Fence::Off);
    report_primary(&mut fixture, json!({}));
    assert_eq!(fixture.state(), "a c (b)");

    fixture.report("c", File::Partial, Fence::Off);
    fixture.set_ready("a", "Unknown");
    fixture.request(json!({"to": "b", "abandon": "a"}));
    assert_eq!(fixture.state(), "b c (a) Forced");
    assert_eq!(fixture.assignment("b", "v").unwrap().record.primary, "b");
}

#[test]
fn volumes_of_a_workload_without_pods_move_together() {
    let volumes =
        ["v", "w"].map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let template = json!({"spec": {"containers": [{"name": "db"}], "volumes": volumes}});
    let job = json!({"spec": {"template": template}});
    for workload in [
        Some(("deployments", json!({"selector": {}, "template": template}))),
        Some((
            "cronjobs",
            json!({"schedule": "@daily", "jobTemplate": job}),
        )),
        None,
    ] {
        let mut fixture = Fixture::new(&["v", "w"]);
        match workload {
            Some((plural, spec)) => {
                fixture.cluster.put(
                    plural,
                    json!({"metadata": {"name": "export"}, "spec": spec}),
                );
            }
            None => fixture.annotate(CLAIMS, SAME_NODE_AS, json!("v,w")),
        }
        remove_pod(&mut fixture, "db");

        fixture.request(json!({"to": "b"}));
        assert_eq!(fixture.state(), "b a Switchover");
    }
}
