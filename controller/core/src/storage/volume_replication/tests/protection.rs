//! Tests of the check before a switchover, and of the time without protection.

use api_typed::protection::SKIP_CHECK;
use api_typed::replication::Verification;

use super::*;

impl Fixture {
    /// Returns a cluster whose nodes can check their volumes.
    fn with_checks(volumes: &'static [&'static str]) -> Self {
        let mut fixture = Self::new(volumes);
        for volume in volumes {
            fixture.set_integrity("a", volume, json!({}));
            fixture.set_integrity("b", volume, json!({}));
        }
        fixture
    }

    fn set_integrity(&mut self, node: &str, volume: &str, integrity: Value) {
        let key = format!("{REPORT_PREFIX}{volume}");
        let annotation = &self.cluster.get("nodes", node)["metadata"]["annotations"][&key];
        let mut report: Value = serde_json::from_str(annotation.as_str().unwrap()).unwrap();
        report["integrity"] = integrity;
        self.patch(
            "nodes",
            node,
            json!({"metadata": {"annotations": {key: encode(&report)}}}),
        );
    }

    /// Lets the primary answer its pending check with `result`.
    fn end_verification(&mut self, volume: &str, mut result: Value) {
        let number = self
            .assignment("a", volume)
            .unwrap()
            .requests
            .check
            .unwrap();
        result["answered"] = json!({"check": number});
        self.set_integrity("a", volume, result);
    }

    fn set_unschedulable(&mut self, node: &str, value: bool) {
        self.patch("nodes", node, json!({"spec": {"unschedulable": value}}));
    }
}

#[test]
fn switchover_waits_for_the_checks_of_the_whole_group() {
    let mut fixture = Fixture::with_checks(&["v", "w"]);
    fixture.request(json!({"to": "b"}));
    fixture.end_verification("v", json!({}));
    assert_eq!(fixture.wait(1000), "a b standby");

    fixture.end_verification("w", json!({}));
    assert_eq!(fixture.state(), "b a Switchover");
}

#[test]
fn failed_check_refuses_the_move_until_it_is_skipped() {
    for result in [json!({"checkFailure": "EIO"}), json!({"damage": [{}]})] {
        let mut fixture = Fixture::with_checks(&["v"]);
        fixture.request(json!({"to": "b"}));
        fixture.end_verification("v", result);
        assert_eq!(fixture.state(), "a b standby");
        assert!(!fixture.has_request());

        fixture.request(json!({"to": "b"}));
        fixture.annotate(VOLUMES, SKIP_CHECK, json!("true"));
        assert_eq!(fixture.state(), "b a Switchover");
        assert!(fixture.cluster.get(VOLUMES, "v")["metadata"]["annotations"][SKIP_CHECK].is_null());
    }
}

#[test]
fn result_ends_with_its_cordon_and_no_failover_waits_for_a_check() {
    let mut fixture = Fixture::with_checks(&["v"]);
    fixture.set_unschedulable("a", true);
    fixture.end_verification("v", json!({}));
    assert_eq!(
        fixture.record("v").unwrap().verification,
        Some(Verification::Ended)
    );

    fixture.set_unschedulable("a", false);
    fixture.set_unschedulable("a", true);
    assert!(fixture.record("v").unwrap().running_check().is_some());

    fixture.set_ready("a", "Unknown");
    assert_eq!(fixture.wait(50), "b - (a) Failover");
}

#[test]
fn time_without_protection_outlasts_its_reason_and_the_leader() {
    let mut fixture = Fixture::with_checks(&["v"]);
    let start = fixture.cluster.now;
    fixture.set_unschedulable("b", true);
    fixture.wait(100);

    fixture.set_integrity("a", "v", json!({"damage": [{"node": "b"}]}));
    fixture.cluster.restart();
    fixture.set_unschedulable("b", false);
    assert_eq!(fixture.record("v").unwrap().unprotected_since, Some(start));

    fixture.set_integrity("a", "v", json!({}));
    assert_eq!(fixture.record("v").unwrap().unprotected_since, None);
}
