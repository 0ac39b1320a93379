//! Tests of the handover of volumes that their primary cannot use.

use super::*;

/// Lets a node send the same report about each volume, for the epoch of its assignment.
fn report(fixture: &mut Fixture, node: &str, mut report: Value) {
    for volume in fixture.volumes {
        report["epoch"] = json!(fixture.assignment(node, volume).unwrap().record.epoch);
        let annotations = json!({format!("{REPORT_PREFIX}{volume}"): encode(&report)});
        let patch = json!({"metadata": {"annotations": annotations}});
        fixture.cluster.patch("nodes", node, patch);
    }
    fixture.cluster.settle();
}

fn unusable(fault: &str, fence: &str) -> Value {
    json!({"file": "Volume", "fence": fence, "unusable": {"fault": fault, "message": "it broke"}})
}

#[test]
fn lease_is_returned_only_after_the_standby_has_saved_its_role() {
    let mut fixture = Fixture::new(&["v", "w"]);
    report(&mut fixture, "a", unusable("Disk", "Releasing"));
    assert_eq!(fixture.state(), "b - (a) Failover");
    assert_eq!(fixture.cluster.names("pods"), "");

    let problem = json!({"reason": "Failed", "message": "cannot save"});
    report(&mut fixture, "a", json!({"file": "Missing"}));
    report(
        &mut fixture,
        "b",
        json!({"file": "Replica", "problem": problem}),
    );
    assert!(!fixture.record("v").unwrap().is_lease_revoked);

    fixture.report("b", File::Replica, Fence::Off);
    assert!(
        fixture
            .assignment("a", "v")
            .unwrap()
            .record
            .is_lease_revoked
    );
    assert_eq!(fixture.state(), "b - (a) Failover");

    report(
        &mut fixture,
        "a",
        json!({"file": "Volume", "hasReturnedLease": true}),
    );
    assert_eq!(fixture.state(), "b - (a) Forced");
    fixture.report("b", File::Volume, Fence::Off);
    assert!(fixture.last_event().contains("it broke"));
}

#[test]
fn fault_of_a_file_system_is_handed_over_only_once() {
    let mut fixture = Fixture::new(&["v"]);
    report(&mut fixture, "a", unusable("FileSystem", "On"));
    fixture.report("b", File::Volume, Fence::Off);
    fixture.report("a", File::Missing, Fence::Off);
    fixture.report("c", File::Replica, Fence::Off);
    fixture.report("b", File::Volume, Fence::On);

    report(&mut fixture, "b", unusable("FileSystem", "On"));
    assert_eq!(fixture.wait(100), "b c standby");
    report(&mut fixture, "b", unusable("Disk", "On"));
    assert_eq!(fixture.state(), "c - (b) Failover");
}

#[test]
fn damaged_replica_does_not_take_over_by_itself() {
    let mut fixture = Fixture::new(&["v"]);
    let integrity = json!({"damage": [{"node": "b"}]});
    report(
        &mut fixture,
        "b",
        json!({"file": "Replica", "integrity": integrity}),
    );
    report(&mut fixture, "a", unusable("Disk", "On"));
    fixture.set_ready("a", "Unknown");
    fixture.wait(100);
    assert_eq!(fixture.record("v").unwrap().primary, "a");
}

#[test]
fn user_takes_an_unusable_volume_from_a_ready_node() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.annotate(CLAIMS, REPLICATE, json!("true"));
    fixture.annotate(CLAIMS, FAILOVER, json!("manual"));
    fixture.report("b", File::Replica, Fence::Off);
    report(&mut fixture, "a", unusable("Disk", "Off"));
    assert_eq!(fixture.wait(100), "a b");

    fixture.request(json!({"to": "b", "abandon": "a"}));
    assert_eq!(fixture.state(), "b - (a) Forced");
    assert_eq!(fixture.cluster.names("pods"), "");
}
