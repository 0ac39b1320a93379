//! Tests of the status, history and rollbacks of an App.

use super::*;

/// Returns an App with revisions of these contents and phases, and their ControllerRevisions.
fn history(revisions: &[(&str, &str)]) -> (Value, Stored) {
    let metadata = json!({"name": "shop", "uid": "u", "generation": 9});
    let mut app = json!({"apiVersion": "orlop.dev/v1", "kind": "App", "metadata": metadata});
    let mut records = Vec::new();
    let mut stored = Stored::new();
    for (number, (content, phase)) in (1..).zip(revisions) {
        let spec = AppSpec {
            secrets: vec![(*content).to_owned()],
            ..AppSpec::default()
        };
        records.push(json!({"number": number, "name": format!("shop-{number}"), "digest": spec.digest(), "phase": phase}));
        stored.insert(number, json!({"data": spec}));
        app["spec"] = json!(spec);
    }
    app["status"] = json!({"observedGeneration": 9, "targetRevision": 1, "revisions": records});
    (app, stored)
}

fn undo((object, stored): &(Value, Stored), to_revision: i64) -> String {
    let (app, status) = decode(object).unwrap();
    match plan_rollback(&app, &status, stored, to_revision, false) {
        Ok((number, Some(patch))) => {
            let mut object = object.clone();
            api::patch::json(&mut object, &patch).unwrap();
            assert_eq!(
                object["metadata"]["annotations"][CHANGE_CAUSE],
                format!("rollback to revision {number}")
            );
            let spec = &object["spec"];
            format!(
                "{} of {}, retry {}",
                spec["secrets"][0].as_str().unwrap(),
                spec["rollbackTo"],
                spec["retry"]
            )
        }
        Ok((_, None)) => "skipped".to_owned(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn undo_returns_to_the_last_success_with_another_content() {
    let after_failure = history(&[("a", "Succeeded"), ("b", "RolledBack"), ("c", "Succeeded")]);
    assert_eq!(undo(&after_failure, 0), "a of 1, retry null");
    assert_eq!(undo(&after_failure, 2), "b of 2, retry null");
    assert_eq!(undo(&after_failure, 3), "skipped");
    assert!(undo(&after_failure, 4).contains("unable to find"));
    let failed = history(&[("a", "Succeeded"), ("b", "Succeeded"), ("c", "RolledBack")]);
    assert_eq!(undo(&failed, 0), "b of 2, retry null");
    assert_eq!(undo(&failed, 3), "c of 3, retry 1");
    let mut undone = history(&[
        ("a", "Succeeded"),
        ("b", "Succeeded"),
        ("c", "Failed"),
        ("b", "Succeeded"),
    ]);
    undone.0["metadata"]["annotations"] = json!({"other": ""});
    assert_eq!(undo(&undone, 0), "a of 1, retry null");
    undone.0["metadata"]["generation"] = json!(10);
    undone.0["spec"]["secrets"] = json!(["not observed"]);
    assert_eq!(undo(&undone, 0), "b of 4, retry null");
    assert!(
        undo(&history(&[("a", "Failed"), ("b", "Succeeded")]), 0).contains("no earlier revision")
    );
}

#[test]
fn stop_jobs_repeats_a_rollback_that_waits_and_is_not_inherited() {
    let written = |(object, stored): &(Value, Stored), stop_jobs| {
        let (app, status) = decode(object).unwrap();
        let (number, patch) = plan_rollback(&app, &status, stored, 0, stop_jobs).unwrap();
        (number, patch.unwrap()[2]["value"]["stopJobs"] == true)
    };
    let mut app = history(&[
        ("a", "Succeeded"),
        ("b", "Succeeded"),
        ("c", "Superseded"),
        ("b", "Progressing"),
    ]);
    app.0["spec"]["rollbackTo"] = json!(2);
    assert_eq!(written(&app, true), (2, true));

    app.0["spec"]["stopJobs"] = json!(true);
    assert_eq!(written(&app, false), (1, false));
}

#[test]
fn changed_revision_is_neither_used_nor_skipped() {
    let mut app = history(&[("a", "Succeeded"), ("b", "Succeeded"), ("c", "Succeeded")]);
    app.1.insert(2, json!({"data": {"secrets": ["forged"]}}));
    assert!(undo(&app, 0).contains("shop-2 was deleted or changed"));
}

#[test]
fn only_a_ready_and_successful_revision_is_done() {
    let check = |phase: &str, change: Value, expected: &str| {
        let (mut app, _) = history(&[("a", "Succeeded"), ("b", phase)]);
        api::patch::merge(&mut app, &json!({"status": change})).unwrap();
        let text = match progress(&app, 2) {
            Ok((text, done)) => format!("{done} {text}"),
            Err(error) => error.to_string(),
        };
        assert_eq!(text, expected);
        assert!(!progress(&app, 1).is_ok_and(|(_, done)| done));
    };
    let time = "2026-01-01T00:00:00Z";
    let ready = json!({"conditions": [{"type": READY, "status": "True", "reason": "R", "message": "", "lastTransitionTime": time}]});
    let web = json!({"workloads": [{"kind": "Deployment", "name": "web", "state": "Progressing", "message": "no pod"}]});
    check(
        "Succeeded",
        ready.clone(),
        r#"true app "shop" successfully rolled out revision 2"#,
    );
    check(
        "Succeeded",
        json!({}),
        r#"false Waiting for app "shop" to be ready again..."#,
    );
    check(
        "Succeeded",
        json!({"observedGeneration": 8}),
        r#"false Waiting for app "shop" spec update to be observed..."#,
    );
    check(
        "Progressing",
        web,
        r#"false Waiting for app "shop" rollout to finish: Deployment/web: no pod..."#,
    );
    check(
        "Observing",
        ready.clone(),
        r#"false Waiting for app "shop" rollout to finish: observing it for crashes and errors..."#,
    );
    check(
        "RolledBack",
        ready,
        r#"app "shop": revision 2 has failed; rolled back to revision 1"#,
    );
}

#[test]
fn history_shows_what_runs_and_what_has_failed() {
    let (app, mut status) = decode(&history(&[("a", "Succeeded"), ("b", "RolledBack")]).0).unwrap();
    (status.revisions[1].reason, status.revisions[1].message) =
        (Some("Crashed".into()), Some("two\nlines".into()));
    status.revisions[0].author = Some("ann".into());
    status.revisions[0].commit = Some(api_typed::app::Commit {
        id: "0123456789".into(),
        subject: String::new(),
        is_dirty: true,
    });
    let expected = "\
REVISION     PHASE       AGE     AUTHOR  COMMIT         CHANGE-CAUSE  MESSAGE
1 (current)  Succeeded   <none>  ann     0123456-dirty  <none>        <none>
2            RolledBack  <none>  <none>  <none>         <none>        Crashed: two lines";
    assert_eq!(table(&status, Timestamp::UNIX_EPOCH).trim_end(), expected);
    assert!(
        details(&status.revisions[1], &app.spec).ends_with("Crashed: two lines\nSecrets:\n  b\n")
    );
}
