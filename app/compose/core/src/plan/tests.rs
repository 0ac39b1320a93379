//! Tests of the plan. The random edits in e2e/edits compare it with what happens.

use api_typed::annotations::CONTAINER_OPTIONS;
use api_typed::app::restart;
use serde_json::json;

use super::*;

fn entry(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn claim(name: &str) -> Value {
    entry("v1", "PersistentVolumeClaim", name, json!({}))
}

/// Returns a Deployment with the variables of the Secret `secret`, and a claim.
fn database(image: &str, secret: &str, claim: &str) -> Value {
    let container = json!({"image": image, "envFrom": [{"secretRef": {"name": secret}}],
        "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}});
    let template = json!({"spec": {"containers": [container], "volumes": [volume]}});
    let mut entry = entry(
        "apps/v1",
        "Deployment",
        "db",
        json!({"strategy": {"type": "Recreate"}, "template": template}),
    );
    entry["metadata"]["labels"] = json!({SERVICE_LABEL: "db"});
    entry
}

/// Returns the lines of the plan in a cluster with the claim `a`.
fn lines(old: &[Value], new: &[Value], rollback_to: Option<i64>) -> Vec<String> {
    let data = |pairs: &[(&str, &str)]| {
        pairs
            .iter()
            .map(|(key, value)| (key.to_string(), value.as_bytes().to_vec()))
            .collect()
    };
    let current = Current {
        applied: AppSpec {
            objects: old.to_vec(),
            ..AppSpec::default()
        },
        claims: Some(vec![serde_json::from_value(claim("a")).unwrap()]),
        secrets: BTreeMap::from([
            (
                "one".to_owned(),
                data(&[("PASSWORD", "1"), ("SAME", "1"), ("TZ", "UTC")]),
            ),
            ("two".to_owned(), data(&[("PASSWORD", "2"), ("SAME", "1")])),
        ]),
    };
    let next = AppSpec {
        objects: new.to_vec(),
        rollback_to,
        ..AppSpec::default()
    };
    let lines = plan("prod", "shop", None, &current, &Change::Revision(next))
        .unwrap()
        .lines();
    lines
        .iter()
        .map(|line| line.replace(" in namespace prod", ""))
        .collect()
}

const STOPPED: &str = "interruption: Deployment/db: it is stopped before its successor starts, because it writes to the \
    volume a. If two of it may run at once, as a database must not, set deploy.update_config.order: start-first";

#[test]
fn variables_are_named_without_their_values() {
    let found = lines(
        &[database("db:1", "one", "a")],
        &[database("db:2", "two", "a")],
        None,
    );
    assert_eq!(
        found,
        [
            "update Deployment/db: image; variables PASSWORD, TZ",
            STOPPED
        ]
    );

    let found = lines(
        &[database("db:1", "one", "a")],
        &[database("db:1", "unknown", "a")],
        None,
    );
    assert_eq!(found[0], "update Deployment/db: envFrom");
}

#[test]
fn renamed_volume_starts_empty_and_is_data_loss() {
    let found = lines(
        &[claim("a"), database("db:1", "one", "a")],
        &[claim("b"), database("db:1", "one", "b")],
        None,
    );
    assert_eq!(
        found[0],
        "create PersistentVolumeClaim/b, which starts empty"
    );
    assert_eq!(
        found[2],
        "keep PersistentVolumeClaim/a and its data, which is no longer used"
    );
    assert_eq!(
        found[4],
        "data loss: PersistentVolumeClaim/a: db gets the volume b at /data; the volume a is kept, but no longer used there"
    );
}

#[test]
fn renamed_volume_of_a_cron_job_is_data_loss() {
    let cron_job = |claim| {
        entry(
            "batch/v1",
            "CronJob",
            "db",
            json!({"jobTemplate": database("db:1", "one", claim)}),
        )
    };
    let found = lines(
        &[claim("a"), cron_job("a")],
        &[claim("b"), cron_job("b")],
        None,
    );
    let expected = "data loss: PersistentVolumeClaim/a: db gets the volume b at /data";
    assert!(
        found.iter().any(|line| line.starts_with(expected)),
        "{found:?}"
    );
}

#[test]
fn deleted_claim_is_data_loss() {
    let objects = [claim("b"), database("db:1", "one", "b")];
    let expected = [
        "create PersistentVolumeClaim/b, which starts empty",
        "data loss: PersistentVolumeClaim/b: it was deleted, so db starts with an empty /data",
    ];
    assert_eq!(lines(&objects, &objects, None), expected);
}

#[test]
fn removed_service_is_interrupted_and_leaves_its_volume_behind() {
    let expected = [
        "delete Deployment/db",
        "interruption: Deployment/db: it is deleted",
        "data loss: PersistentVolumeClaim/a: db no longer uses the volume a at /data; its data is kept",
    ];
    assert_eq!(lines(&[database("db:1", "one", "a")], &[], None), expected);
}

#[test]
fn undo_to_an_earlier_database_needs_a_confirmation() {
    let found = lines(
        &[database("db:2", "one", "a")],
        &[database("db:1", "one", "a")],
        Some(1),
    );
    let expected = "data loss: Deployment/db: the earlier image of db may not be able to read the data that a later image has written";
    assert_eq!(found[2], expected);
}

#[test]
fn anonymous_volume_without_a_claim_is_lost_with_its_pod() {
    let options = json!({CONTAINER_OPTIONS: r#"{"db":{"seed":{"/data":{}}}}"#});
    let container = json!({"name": "db", "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    let pod = json!({"containers": [container], "volumes": [{"name": "v", "emptyDir": {}}]});
    let old = [entry(
        "apps/v1",
        "Deployment",
        "db",
        json!({"template": {"metadata": {"annotations": options}, "spec": pod}}),
    )];
    assert!(lines(&old, &old, None).is_empty());

    let mut new = old.clone();
    restart(&mut new[0], "now");
    let expected = "data loss: Deployment/db: the files in its anonymous volume /data are deleted with its pods";
    assert_eq!(lines(&old, &new, None)[1], expected);
}

#[test]
fn plan_names_an_image_that_stays_and_asks_before_a_downgrade() {
    let spec = |entry| AppSpec {
        objects: vec![entry],
        ..AppSpec::default()
    };
    let current = Current {
        applied: spec(database("db:2@sha256:2", "one", "a")),
        ..Current::default()
    };
    let started = json!({"writer": {"service": "db", "volume": {"claim": "a"}},
        "image": "db:2@sha256:2", "earlier": ["db:1@sha256:1"]});
    let app = json!({"metadata": {}, "spec": current.applied,
        "status": {"phase": "Succeeded", "startedImages": [started]}});
    let app: App = serde_json::from_value(app).unwrap();

    for (image, policy, stays, asks) in [
        ("db:2@sha256:2", None, false, false),
        ("db:3@sha256:3", None, true, false),
        ("db:2@sha256:moved", None, true, false),
        ("db:1@sha256:1", None, true, true),
        ("db:1@sha256:moved", None, true, true),
        ("db:1@sha256:1", Some("always"), false, false),
    ] {
        let mut entry = database(image, "two", "a");
        if let Some(policy) = policy {
            entry["metadata"]["annotations"] = json!({api_typed::app::ROLLBACK: policy});
        }
        let change = Change::Revision(spec(entry));
        let plan = plan("prod", "shop", Some(&app), &current, &change).unwrap();

        let has_hint = plan.warnings.concat().contains("x-orlop.rollback: always");
        assert_eq!(has_hint, stays, "{image}");
        assert_eq!(plan.data_loss.iter().any(is_downgrade), asks, "{image}");
    }
}
