//! Tests of windows, and of the steps of reboots.

use serde_json::json;

use super::*;

/// A Sunday, within the window.
const NOW: &str = "2027-01-03T03:30:00Z";

fn at(time: &str) -> Timestamp {
    time.parse().unwrap()
}

fn settings(window: &str, zone: &str) -> Settings {
    Settings {
        window: window.into(),
        time_zone: zone.into(),
        since: Timestamp::UNIX_EPOCH,
    }
}

/// Returns a ready node that asks for a reboot. With a phase, the reboot has begun with the boot ID `1`.
fn node(name: &str, phase: Option<Phase>, boot_id: &str) -> Node {
    let mut annotations = json!({REQUIRED: NOW});
    if let Some(phase) = phase {
        let reboot = Reboot {
            phase,
            since: at(NOW),
            boot_id: "1".into(),
            was_cordoned: false,
        };
        annotations[REBOOT] = json!(reboot).to_string().into();
    }
    let mut node: Node = serde_json::from_value(json!({
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"unschedulable": phase.is_some_and(|phase| phase != Phase::Ended)},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }))
    .unwrap();
    node.status
        .get_or_insert_default()
        .node_info
        .get_or_insert_default()
        .boot_id = boot_id.into();
    node
}

/// Returns the step for a cluster with this node, and `z`, which waits.
fn step(first: Node, drained: Option<&str>, now: &str) -> String {
    let nodes = [first, node("z", None, "1")];
    let next = next_step(
        &nodes,
        Some(&settings("Sun 03:00-05:00", "UTC")),
        false,
        drained,
        at(now),
    );
    next.map_or("none".into(), |(node, step)| {
        format!("{} {step:?}", node.name())
    })
}

#[test]
fn window_follows_its_zone_and_can_cross_midnight() {
    let is_open = |window, zone| settings(window, zone).open_window(at(NOW)).is_some();
    assert!(is_open("Sun 03:00-05:00", "UTC"));
    assert!(is_open("Sat 23:00-04:00", "UTC"));
    assert!(is_open("04:00-05:00", "Europe/Berlin"));
    assert!(!is_open("Mon-Fri 03:00-05:00", "UTC"));
    assert!(!is_open("Sun 02:00-03:30", "UTC"));
    for invalid in ["Sun", "Day 03:00-05:00", "03:00-03:00", "03:00-25:00"] {
        assert_eq!(
            settings(invalid, "UTC").next_window(at(NOW)),
            None,
            "{invalid}"
        );
    }
}

#[test]
fn one_host_at_a_time_and_once_in_a_window() {
    assert_eq!(step(node("a", None, "1"), None, NOW), "a Enter(Draining)");
    assert_eq!(
        step(node("a", Some(Phase::Draining), "1"), None, NOW),
        "a Drain"
    );
    assert_eq!(
        step(node("a", Some(Phase::Draining), "1"), Some("a"), NOW),
        "a Enter(Rebooting)"
    );
    assert_eq!(
        step(node("a", Some(Phase::Rebooting), "1"), None, NOW),
        "a Wait"
    );
    assert_eq!(
        step(node("a", Some(Phase::Rebooting), "2"), None, NOW),
        "a Enter(Ended)"
    );
    assert_eq!(
        step(node("a", Some(Phase::Ended), "2"), None, NOW),
        "z Enter(Draining)"
    );
}

#[test]
fn end_of_the_window_undoes_only_a_drain() {
    let later = "2027-01-03T05:00:00Z";
    assert_eq!(step(node("a", None, "1"), None, later), "none");
    assert_eq!(
        step(node("a", Some(Phase::Draining), "1"), Some("a"), later),
        "a Enter(Ended)"
    );
    assert_eq!(
        step(node("a", Some(Phase::Rebooting), "1"), None, later),
        "a Wait"
    );
}

#[test]
fn node_that_was_uncordoned_is_not_rebooted() {
    let uncordoned = Node {
        spec: None,
        ..node("a", Some(Phase::Draining), "1")
    };
    assert_eq!(step(uncordoned, Some("a"), NOW), "a Enter(Ended)");
}

#[test]
fn server_keeps_the_quorum_and_does_not_delay_the_others() {
    let mut server = node("a", None, "1");
    server.metadata.labels = Some([(CONTROL_PLANE_LABEL.into(), String::new())].into());
    assert_eq!(step(server.clone(), None, NOW), "z Enter(Draining)");

    server.metadata.annotations = Some([(REQUIRED.into(), "2026-12-01T00:00:00Z".into())].into());
    assert_eq!(step(server, None, NOW), "z Enter(Draining)");
}
