//! Tests of which objects the App controller writes and deletes.

use api_typed::app::DATA_FROM;

use super::*;

fn claim(size: &str) -> Value {
    object(
        "v1",
        "PersistentVolumeClaim",
        "data",
        json!({"resources": {"requests": {"storage": size}}}),
    )
}

fn secret(name: &str, app: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {APP_LABEL: app}}, "immutable": true, "data": {"k": "dg=="}})
}

fn with_secret(name: &str) -> Value {
    let metadata = json!({"name": "login", "annotations": {DATA_FROM: name}});
    json!({"objects": [{"apiVersion": "v1", "kind": "Secret", "metadata": metadata}], "secrets": [name]})
}

#[test]
fn claim_is_never_owned_shrunk_pruned_or_replaced_by_an_empty_one() {
    let mut shop = Shop::with(&[claim("4Gi")]);
    shop.deploy(&[claim("1Gi")]);
    shop.deploy(&[]);
    shop.wait(60);
    let live = shop.0.get("persistentvolumeclaims", "data");
    assert_eq!(live["spec"]["resources"]["requests"]["storage"], "4Gi");
    assert_eq!(live["metadata"]["ownerReferences"], Value::Null);
    shop.deploy(&[claim("1Gi")]);
    shop.0.delete("persistentvolumeclaims", "data");
    shop.wait(60);
    assert_eq!(shop.0.names("persistentvolumeclaims"), "");
}

#[test]
fn renamed_writer_of_a_claim_starts_when_its_predecessor_is_gone() {
    let writer = |name: &str, image: &str, claim: &str| {
        let mut writer = deployment(name, image, "");
        writer["spec"]["strategy"]["type"] = json!("Recreate");
        writer["spec"]["template"]["spec"]["volumes"] =
            json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        writer["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] =
            json!([{"name": "v", "mountPath": "/data"}]);
        writer
    };
    let mut shop = Shop::with(&[writer("db", "v1", "data"), writer("queue", "v1", "other")]);
    // The finalizer stands for pods that take time to stop.
    shop.0.patch(
        "deployments",
        "db",
        json!({"metadata": {"finalizers": ["foregroundDeletion"]}}),
    );
    shop.deploy(&[writer("pg", "unready", "data")]);
    assert_eq!(shop.images(), "db:v1 queue:v1");
    assert!(shop.0.get("deployments", "db")["metadata"]["deletionTimestamp"].is_string());
    let sets = shop.0.names("replicasets");
    let set = sets
        .split(' ')
        .find(|name| name.starts_with("db-"))
        .unwrap();
    shop.0.remove("replicasets", &Key::new("default", set));
    shop.0.remove("deployments", &Key::new("default", "db"));
    shop.wait(2);
    assert_eq!(shop.images(), "pg:unready queue:v1");
    shop.0.patch(
        "deployments",
        "pg",
        json!({"metadata": {"finalizers": ["foregroundDeletion"]}}),
    );
    shop.wait(301);
    assert_eq!(
        shop.images(),
        "pg:unready queue:v1",
        "the rollback waits too"
    );
    shop.0.remove("deployments", &Key::new("default", "pg"));
    shop.wait(2);
    assert_eq!(shop.images(), "db:v1 queue:v1");
}

#[test]
fn workload_that_was_scaled_to_zero_by_hand_is_not_ready() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.0
        .patch("deployments", "web", json!({"spec": {"replicas": 0}}));
    shop.wait(0);
    assert!(
        shop.ready().starts_with("False") && shop.ready().contains("scaled to 0"),
        "{}",
        shop.ready()
    );
}

#[test]
fn pruning_waits_for_readiness_and_spares_what_the_app_has_not_written() {
    let mut shop = Shop::with(&[config("a", "1"), config("b", "1")]);
    shop.deploy(&[web("unready")]);
    assert_eq!(shop.0.names("configmaps"), "a b");
    let mut forged = config("forged", "1");
    forged["metadata"] = shop.0.get("configmaps", "a")["metadata"].clone();
    forged["metadata"]["name"] = json!("forged");
    shop.0.put("configmaps", forged);
    shop.0.delete("configmaps", "b");
    shop.0.put("configmaps", config("b", "of someone else"));
    shop.deploy(&[web("v1")]);
    assert_eq!(shop.0.names("configmaps"), "b forged");
}

#[test]
fn deleted_objects_and_late_writes_are_repaired() {
    let mut shop = Shop::with(&[config("c", "1"), config("removed", "1")]);
    let outdated = shop.0.get("configmaps", "c").clone();
    let removed = shop.0.get("configmaps", "removed").clone();
    shop.deploy(&[web("v1"), config("c", "2")]);
    shop.wait(60);
    let status = shop.status();
    assert_eq!(
        (status.objects.len(), status.pruned[0].name.as_str()),
        (2, "removed")
    );
    shop.0.put("configmaps", outdated);
    shop.0.put("configmaps", removed);
    shop.0.delete("replicasets", &shop.0.names("replicasets"));
    shop.0.delete("deployments", "web");
    shop.wait(0);
    assert_eq!(
        (shop.0.names("configmaps").as_str(), shop.images().as_str()),
        ("c", "web:v1")
    );
    assert_eq!(shop.0.get("configmaps", "c")["data"]["k"], "2");
}

#[test]
fn secrets_are_copied_adopted_and_kept_as_long_as_their_revisions() {
    let mut shop = Shop::new();
    for number in 1..=11 {
        shop.0
            .put("secrets", secret(&format!("s{number:02}"), "shop"));
        shop.deploy_spec(with_secret(&format!("s{number:02}")));
        shop.wait(60);
    }
    assert_eq!(
        shop.0.names("secrets"),
        "login s02 s03 s04 s05 s06 s07 s08 s09 s10 s11"
    );
    assert_eq!(shop.0.get("secrets", "login")["data"]["k"], "dg==");
    assert_eq!(
        shop.0.get("secrets", "s11")["metadata"]["ownerReferences"][0]["name"],
        "shop"
    );
}

#[test]
fn what_cannot_be_written_holds_the_workloads_and_fails_the_revision() {
    let owner =
        json!({"apiVersion": "x/v1", "kind": "X", "name": "x", "uid": "x", "controller": true});
    let cases = [
        (
            with_secret("foreign"),
            "Secret/foreign must be in spec.secrets, be immutable, and have the label",
        ),
        (
            json!({"objects": [], "secrets": ["missing"]}),
            "Secret/missing does not exist",
        ),
        (
            json!({"objects": [config("taken", "1")]}),
            "ConfigMap/taken belongs to X/x",
        ),
        (
            json!({"objects": [object("v1", "Node", "n", json!({}))]}),
            "v1 has no namespaced kind Node",
        ),
    ];
    for (mut spec, expected) in cases {
        let mut shop = Shop::new();
        shop.0.put("secrets", secret("foreign", "other"));
        shop.0.put(
            "configmaps",
            json!({"metadata": {"name": "taken", "ownerReferences": [owner]}}),
        );
        spec["objects"].as_array_mut().unwrap().push(web("v1"));
        shop.deploy_spec(spec);
        shop.wait(300);
        assert!(
            shop.ready().contains(&format!("(ApplyFailed): {expected}")),
            "{}",
            shop.ready()
        );
        assert_eq!(
            (shop.images().as_str(), shop.0.names("secrets").as_str()),
            ("", "foreign")
        );
    }
}

#[test]
fn service_that_becomes_headless_is_replaced() {
    let mut shop = Shop::with(&[object("v1", "Service", "web", json!({}))]);
    let uid = shop.0.get("services", "web")["metadata"]["uid"].clone();
    shop.deploy(&[object("v1", "Service", "web", json!({"clusterIP": "None"}))]);
    assert_ne!(shop.0.get("services", "web")["metadata"]["uid"], uid);
}

#[test]
fn changed_controller_revision_deletes_no_secret() {
    let mut shop = Shop::new();
    for name in ["s1", "s2"] {
        shop.0.put("secrets", secret(name, "shop"));
        shop.deploy_spec(with_secret(name));
    }
    let name = shop.status().revisions.remove(0).name;
    shop.0.patch(
        "controllerrevisions",
        &name,
        json!({"data": {"secrets": []}}),
    );
    shop.wait(60);
    assert_eq!(shop.0.names("secrets"), "login s1 s2");
}

#[test]
fn bare_pod_gives_a_warning() {
    let shop = Shop::with(&[object("v1", "Pod", "p", json!({"containers": []}))]);
    assert!(
        shop.status().revisions[0]
            .message
            .as_ref()
            .unwrap()
            .starts_with("Pod/p was not observed")
    );
}

#[test]
fn deleted_grant_returns_only_with_a_new_revision() {
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "read"}});
    let mut shop = Shop::with(&[role.clone(), web("v1")]);
    shop.0.delete("roles", "read");
    shop.wait(60);
    assert_eq!(shop.0.names("roles"), "");

    shop.deploy(&[role, web("unready")]);
    shop.wait(10);
    assert_eq!(shop.0.names("roles"), "read");

    // Neither the rollout nor its rollback creates it again.
    shop.0.delete("roles", "read");
    shop.wait(400);
    assert_eq!(shop.images(), "web:v1");
    assert_eq!(shop.0.names("roles"), "");
}
