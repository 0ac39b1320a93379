//! Tests of the objects that a rollback does not delete. ConfigMaps stand for custom resources.

use super::*;

/// Returns an object that the ConfigMap `owner` owns.
fn dependent(shop: &Shop, name: &str, owner: &str) -> Value {
    let uid = shop.0.get("configmaps", owner)["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": owner, "uid": uid});
    json!({"metadata": {"name": name, "ownerReferences": [owner]}, "spec": {}})
}

#[test]
fn rollback_orphans_what_a_failed_or_superseded_revision_adopted() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.0.put("configmaps", config("db", "by hand"));
    shop.deploy(&[web("unready"), config("db", "2")]);
    shop.deploy(&[web("unready"), config("db", "3"), config("added", "3")]);
    shop.wait(301);

    assert_eq!(shop.phases(), "1 Succeeded, 2 Superseded, 3 RolledBack");
    assert_eq!(shop.0.names("configmaps"), "db");
    assert_eq!(
        shop.0.get("configmaps", "db")["metadata"]["ownerReferences"],
        json!([])
    );
    assert!(
        shop.ready().contains("ConfigMap/db is kept"),
        "{}",
        shop.ready()
    );

    shop.deploy(&[web("v2")]);
    shop.wait(60);
    assert_eq!(shop.0.names("configmaps"), "db");
    assert_eq!(shop.status().adopted, []);
}

#[test]
fn adopted_object_can_be_removed_after_a_successful_revision() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.0.put("configmaps", config("settings", "by hand"));
    shop.deploy(&[web("v1"), config("settings", "2")]);
    shop.wait(60);

    shop.deploy(&[web("v1")]);
    assert_eq!(shop.0.names("configmaps"), "");
}

#[test]
fn rollback_orphans_direct_and_indirect_owners_of_claims() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.deploy(&[
        web("unready"),
        config("added", "2"),
        config("db", "2"),
        config("queue", "2"),
    ]);
    for (resource, name, owner) in [
        ("persistentvolumeclaims", "rows", "db"),
        ("configmaps", "shard", "queue"),
        ("persistentvolumeclaims", "messages", "shard"),
    ] {
        let object = dependent(&shop, name, owner);
        shop.0.put(resource, object);
    }
    shop.wait(301);

    assert_eq!(shop.phases(), "1 Succeeded, 2 RolledBack");
    assert_eq!(shop.0.names("configmaps"), "db queue shard");
}

/// Returns a cluster whose second revision adds an object that owns a claim, and will fail. A Role
/// stands for the custom resource, because the references of a Role are unknown too.
fn with_database() -> Shop {
    let service = |name| object("v1", "Service", name, json!({"selector": {"app": name}}));
    let mut shop = Shop::with(&[web("v1")]);
    shop.deploy(&[
        web("unready"),
        deployment("added", "v1", ""),
        service("added"),
        object("rbac.authorization.k8s.io/v1", "Role", "db", Value::Null),
        service("db"),
        object("v1", "Secret", "login", Value::Null),
    ]);

    let uid = shop.0.get("roles", "db")["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
        "name": "db", "uid": uid});
    let claim = json!({"metadata": {"name": "rows", "ownerReferences": [owner]}, "spec": {}});
    shop.0.put("persistentvolumeclaims", claim);
    shop
}

#[test]
fn owner_of_a_claim_keeps_its_secrets_and_services() {
    let mut shop = with_database();
    shop.wait(301);

    assert_eq!(shop.phases(), "1 Succeeded, 2 RolledBack");
    let names = ["deployments", "roles", "secrets", "services"].map(|kind| shop.0.names(kind));
    assert_eq!(names, ["web", "db", "login", "db"]);
}

#[test]
fn unreadable_owner_is_reported_and_keeps_no_deployment() {
    let mut shop = with_database();
    shop.0.server_available = false;
    shop.wait(301);

    assert_eq!(shop.images(), "web:v1");
    assert!(
        shop.ready().contains("cannot read Role/db"),
        "{}",
        shop.ready()
    );

    shop.0.server_available = true;
    shop.wait(2);
    assert_eq!(shop.phases(), "1 Succeeded, 2 RolledBack");
}
