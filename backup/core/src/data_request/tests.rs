//! Selections from a backup of the App `web` in the namespace `shop`.

use serde_json::{from_value, json};

use super::*;
use crate::manifest::tests::manifests;

fn object(api_version: &str, kind: &str, name: &str, mut rest: Value) -> Value {
    rest["apiVersion"] = json!(api_version);
    rest["kind"] = json!(kind);
    rest["metadata"]["name"] = json!(name);
    rest
}

fn app(image: &str, status: Value) -> Value {
    let container = json!({
        "image": format!("cluster.local/shop/{image}"),
        "ports": [{"containerPort": 80, "hostPort": 80}],
        "args": ["postgres://me@db.shop:5432/a", "db-0.db.shop"],
        "envFrom": [{"secretRef": {"name": "settings"}}],
        "volumeMounts": [{"name": "files", "mountPath": "/files"}],
    });
    let pod = json!({"containers": [container], "volumes": [{"name": "files", "hostPath": {"path": "/srv"}}]});
    let database = json!({"template": {"spec": pod}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
    let public = json!({"type": "LoadBalancer", "loadBalancerIP": "192.0.2.1", "ports": [{"port": 1, "nodePort": 2}]});
    let subjects = json!([{"namespace": "shop"}, {"name": "system:serviceaccounts:shop"}]);
    let objects = [
        object("apps/v1", "StatefulSet", "db", json!({"spec": database})),
        object("v1", "Service", "db", json!({"spec": public})),
        object("batch/v1", "CronJob", "mail", json!({"spec": {}})),
        object(
            "rbac.authorization.k8s.io/v1",
            "RoleBinding",
            "read",
            json!({"subjects": subjects}),
        ),
        object("networking.k8s.io/v1", "Ingress", "web", json!({})),
    ];
    let rest =
        json!({"metadata": {"namespace": "shop"}, "spec": {"objects": objects}, "status": status});
    object("orlop.dev/v1", "App", "web", rest)
}

fn backup(app: Value) -> Vec<StoredObject> {
    let own = |api_version: &str, kind: &str, name: &str, mut rest: Value| {
        rest["metadata"] = json!({"namespace": "shop", "labels": {"a": "b"}});
        object(api_version, kind, name, rest)
    };
    let volume = json!({"spec": {"csi": {"driver": "local.orlop.dev", "volumeHandle": "db"}}});
    let objects = [
        app,
        object(
            "v1",
            "Namespace",
            "shop",
            json!({"metadata": {"labels": {"tier": "production"}}}),
        ),
        object("v1", "PersistentVolume", "db", volume),
        own(
            "v1",
            "PersistentVolumeClaim",
            "data-db-0",
            json!({"spec": {"volumeName": "db"}}),
        ),
        own(
            "v1",
            "PersistentVolumeClaim",
            "data-db-old",
            json!({"spec": {"volumeName": "other"}}),
        ),
        // The value is `db.shop.svc`.
        own(
            "v1",
            "Secret",
            "settings",
            json!({"data": {"HOST": "ZGIuc2hvcC5zdmM="}}),
        ),
        own("v1", "Secret", "unrelated", json!({})),
        own("v1", "Service", "db", json!({})),
        own(
            "orlop.dev/v1",
            "Image",
            "db",
            json!({"spec": {"repository": "db"}}),
        ),
    ];
    objects
        .map(|object| StoredObject {
            resource: String::new(),
            object,
        })
        .into()
}

fn request(target: &str, to_namespace: &str) -> DataRequest {
    DataRequest {
        namespace: "shop".to_owned(),
        claims: target
            .strip_prefix("pvc/")
            .map(str::to_owned)
            .into_iter()
            .collect(),
        app: target.strip_prefix("app/").map(str::to_owned),
        to_namespace: to_namespace.to_owned(),
        to_claim: None,
    }
}

fn selected(
    request: &DataRequest,
    stored: Value,
    present: Option<Value>,
) -> Result<Selection, SelectError> {
    let present: Option<App> = present.map(|app| from_value(app).unwrap());
    select(
        request,
        (&backup(stored), &manifests("a db=1")[0]),
        present.as_ref(),
    )
}

fn names(selection: &Selection) -> Vec<&str> {
    selection.objects.iter().map(StoredObject::name).collect()
}

#[test]
fn app_in_place_is_only_its_claims_and_names_the_revision_of_the_backup() {
    let digest = from_value::<App>(app("db:1", Value::Null))
        .unwrap()
        .spec
        .digest();
    let stored = app(
        "db:1",
        json!({"targetRevision": 3, "revisions": [{"number": 3, "digest": digest}]}),
    );
    let request = request("app/web", "shop");

    let same = selected(&request, stored.clone(), Some(stored.clone())).unwrap();
    assert_eq!(names(&same), ["shop", "db", "data-db-0"]);
    assert_eq!(
        same.warnings,
        ["app/web keeps its files in the path /srv of its node, which no backup contains"]
    );

    let changed = selected(
        &request,
        stored.clone(),
        Some(app("db:2", stored["status"].clone())),
    )
    .unwrap();
    assert!(changed.warnings[1].contains("`orlop rollout undo app/web -n shop --to-revision 3`"));
}

#[test]
fn named_claim_needs_data_and_its_copy_has_another_volume() {
    let stored = app("db:1", Value::Null);
    let without_data = selected(&request("pvc/data-db-old", "shop"), stored.clone(), None);
    assert!(matches!(without_data, Err(SelectError::NoData(_))));

    let request = DataRequest {
        to_claim: Some("copy".to_owned()),
        ..request("pvc/data-db-0", "shop")
    };
    let selection = selected(&request, stored, None).unwrap();
    let [_, claim, volume] = &selection.objects[..] else {
        panic!("{selection:?}")
    };
    assert_eq!(
        claim.object["metadata"],
        json!({"namespace": "shop", "name": "copy"})
    );
    assert_eq!(claim.text("/spec/volumeName"), volume.name());
    assert_eq!(volume.text("/spec/csi/volumeHandle"), volume.name());
    assert_eq!(selection.sources[volume.name()], "db");
    assert_eq!(
        request.command().join(" "),
        "backup restore-data pvc/data-db-0 -n shop --to-claim=copy"
    );
}

#[test]
fn copy_of_an_app_has_nothing_of_the_original() {
    let stored = app("db:1", Value::Null);
    let request = request("app/web", "test");
    let selection = selected(&request, stored.clone(), None).unwrap();
    assert_eq!(
        names(&selection)[..5],
        ["settings", "db", "web", "test", "data-db-0"]
    );

    let text =
        Value::from_iter(selection.objects.iter().map(|stored| stored.object.clone())).to_string();
    for word in [
        "shop",
        "production",
        "hostP",
        "nodePort",
        "LoadBalancer",
        "192.0.2.1",
        "Ingress",
    ] {
        assert!(!text.contains(word), "{word} in {text}");
    }
    // The last one is `db.test.svc`.
    for word in [
        "cluster.local/test/db:1",
        "me@db.test:5432/a",
        r#""suspend":true"#,
        "ZGIudGVzdC5zdmM=",
    ] {
        assert!(text.contains(word), "no {word} in {text}");
    }
    assert_eq!(selection.warnings.len(), 5);

    let refresh = selected(&request, stored.clone(), Some(stored)).unwrap();
    assert_eq!(names(&refresh), names(&selection)[3..]);
}
