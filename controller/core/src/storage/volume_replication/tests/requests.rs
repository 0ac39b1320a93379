//! Tests of the requests for a check and for resuming.

use api_typed::volume_integrity::{CHECK_REQUEST, RESUME_REQUEST, Requests};

use super::*;

fn assigned(fixture: &Fixture, node: &str) -> Requests {
    fixture.assignment(node, "v").unwrap().requests
}

fn is_annotated(fixture: &Fixture, key: &str) -> bool {
    fixture.cluster.get(VOLUMES, "v")["metadata"]["annotations"][key].is_string()
}

#[test]
fn request_stays_until_the_primary_answers_its_number() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.annotate(VOLUMES, CHECK_REQUEST, json!("7"));

    for (answered, pending) in [(6, Some(7)), (7, None)] {
        let report = json!({
            "epoch": fixture.record("v").unwrap().epoch,
            "file": "Volume",
            "fence": "On",
            "integrity": {"answered": {"check": answered}},
        });
        let annotations = json!({format!("{REPORT_PREFIX}v"): encode(&report)});
        fixture.patch(
            "nodes",
            "a",
            json!({"metadata": {"annotations": annotations}}),
        );

        assert_eq!(assigned(&fixture, "a").check, pending);
        assert_eq!(is_annotated(&fixture, CHECK_REQUEST), pending.is_some());
    }
}

#[test]
fn trust_in_a_primary_does_not_pass_to_the_next_primary() {
    let mut fixture = Fixture::new(&["v"]);
    fixture.annotate(VOLUMES, RESUME_REQUEST, json!("7"));
    assert_eq!(assigned(&fixture, "a").resume, Some(7));

    fixture.request(json!({"to": "b", "abandon": "a"}));
    assert!(assigned(&fixture, "b").is_empty());
    assert!(!is_annotated(&fixture, RESUME_REQUEST));
}
