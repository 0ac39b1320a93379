//! Tests of the rules that all components share about Apps.

use serde_json::json;

use super::*;

fn workload(kind: &str, name: &str, depends_on: &str) -> Value {
    let api_version = if kind == "Job" { "batch/v1" } else { "apps/v1" };
    let metadata = json!({"name": name, "annotations": {DEPENDS_ON: depends_on}});
    json!({"apiVersion": api_version, "kind": kind, "metadata": metadata})
}

fn spec(objects: &[Value]) -> AppSpec {
    AppSpec {
        objects: objects.to_vec(),
        ..AppSpec::default()
    }
}

fn app() -> App {
    let mut app = App::new("shop", AppSpec::default());
    (app.metadata.namespace, app.metadata.uid) = (Some("shop".into()), Some("u".into()));
    app
}

#[test]
fn workloads_follow_their_dependencies() {
    let spec = spec(&[
        workload("Deployment", "web", "migrate=completed, db"),
        workload("Job", "migrate", "db=healthy"),
        workload("StatefulSet", "db", ""),
    ]);
    let workloads = spec.workloads().unwrap();
    assert_eq!(
        workloads
            .iter()
            .map(|workload| workload.service)
            .collect::<Vec<_>>(),
        ["db", "migrate", "web"]
    );
    let dependencies = workloads[2]
        .dependencies
        .iter()
        .map(|dependency| (workloads[dependency.position].service, dependency.condition));
    assert_eq!(
        format_dependencies(dependencies),
        "db=started,migrate=completed"
    );
}

#[test]
fn mistakes_are_named() {
    let check = |objects: &[Value], expected: &str| {
        let error = spec(objects).validate().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    };
    let web = |depends_on| workload("Deployment", "web", depends_on);
    let a = workload("Job", "a", "b");
    let b = workload("Job", "b", "a");
    check(&[web("a"), a, b], "cycle: a -> b -> a");
    check(&[web("web")], "cycle: web -> web");
    check(&[web("db")], "depends on \"db\"");
    check(&[web("db=up")], "invalid dependency \"db=up\"");
    check(
        &[web("db=completed"), workload("Deployment", "db", "")],
        "only a Job completes",
    );
    check(&[web(""), web("")], "Deployment/web occurs twice");
    check(&[json!(7)], "object 0 needs");
    check(
        &[workload("ControllerRevision", "x", "")],
        "cannot be part of an App",
    );
    check(
        &[workload("Job", &"x".repeat(57), "")],
        "no room for the revision",
    );
    let metadata = json!({"name": "s", "annotations": {DATA_FROM: "x"}});
    let mut secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
    check(&[secret.clone()], "add that to spec.secrets");
    secret["stringData"] = json!({"a": "b"});
    check(&[secret], "Secret/s has data");
}

#[test]
fn only_the_recorded_content_is_a_revision() {
    // Another digest for the same content would make all stored revisions unusable after an
    // upgrade.
    assert_eq!(
        json!(AppSpec::default()).to_string(),
        r#"{"objects":[],"rollout":{"autoRollback":true,"observationSeconds":60,"progressDeadlineSeconds":300}}"#
    );
    let good = spec(&[workload("Deployment", "web", "")]);
    let revision = Revision {
        digest: good.digest(),
        ..Revision::default()
    };
    assert_eq!(revision.verified_spec(&json!(good)), Some(good));
    assert_eq!(
        revision.verified_spec(&json!(spec(&[workload("Deployment", "evil", "")]))),
        None
    );
}

#[test]
fn entry_cannot_choose_its_namespace_or_owner() {
    let mut entry = workload("Job", "migrate", "");
    entry["metadata"]["namespace"] = json!("kube-system");
    entry["metadata"]["ownerReferences"] = json!([{"uid": "other"}]);
    entry["metadata"]["labels"] = json!("no map");
    let object = desired_object(&app(), &entry, 7);
    let metadata = &object["metadata"];
    assert_eq!(
        (&metadata["name"], &metadata["namespace"]),
        (&json!("migrate-7"), &json!("shop"))
    );
    assert_eq!(metadata["ownerReferences"][0]["uid"], "u");
    assert_eq!(
        object["spec"]["template"]["metadata"]["labels"],
        metadata["labels"]
    );
}

#[test]
fn changes_of_others_are_kept() {
    let check = |entry: &dyn Fn(Value) -> Value,
                 path: &str,
                 [before, live, after, expected]: [Value; 4]| {
        let mut stored = desired_object(&app(), &entry(before), 1);
        *stored.pointer_mut(path).unwrap() = live;
        let mut desired = desired_object(&app(), &entry(after), 2);
        keep_live_fields(&mut desired, &stored);
        assert_eq!(desired.pointer(path), Some(&expected));
    };
    let web = |replicas| json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": replicas}});
    check(&web, "/spec/replicas", [2, 5, 2, 5].map(Value::from));
    check(&web, "/spec/replicas", [2, 5, 3, 3].map(Value::from));
    let claim = |size| {
        let spec = json!({"resources": {"requests": {"storage": size}}});
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec})
    };
    check(
        &claim,
        "/spec/resources/requests/storage",
        ["1Gi", "4Gi", "2Gi", "4Gi"].map(Value::from),
    );
    check(
        &claim,
        "/spec/resources/requests/storage",
        ["1Gi", "4Gi", "10Gi", "10Gi"].map(Value::from),
    );
}

#[test]
fn revision_with_an_adaptive_deadline_keeps_its_digest() {
    let mut stored = json!(AppSpec::default());
    stored["rollout"]["adaptiveDeadline"] = json!(true);
    let revision = Revision {
        digest: digest(&stored),
        ..Revision::default()
    };
    assert!(revision.verified_spec(&stored).is_some());
}

#[test]
fn longest_deadline_of_a_workload_counts() {
    let mut web = workload("Deployment", "web", "");
    web["spec"] = json!({"progressDeadlineSeconds": 30});
    let mut task = workload("Job", "migrate", "");
    assert_eq!(spec(std::slice::from_ref(&web)).declared_deadline(), 30);
    assert_eq!(spec(&[web.clone(), task.clone()]).declared_deadline(), 300);

    task["spec"] = json!({"activeDeadlineSeconds": 3600});
    assert_eq!(spec(&[web, task]).declared_deadline(), 3600);
}

#[test]
fn unknown_rollback_policy_is_refused() {
    let mut web = workload("Deployment", "web", "");
    web["metadata"]["annotations"][ROLLBACK] = json!("false");
    assert!(matches!(
        spec(&[web]).validate(),
        Err(SpecError::InvalidRollback(..))
    ));
}
