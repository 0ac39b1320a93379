//! Tests of the order of writes and events, and of the indexes.

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use super::*;

fn object(uid: &str, revision: u64) -> Arc<ConfigMap> {
    let metadata = json!({
        "namespace": "ns",
        "name": "a",
        "uid": uid,
        "resourceVersion": revision.to_string(),
    });
    Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
}

/// Steps: `w` response to a write, `a` applied, `d` deleted, each followed by `uid@revision`.
/// `l@revision` is a relist, and `x` the response to a deletion.
fn check(steps: &str, expected: &str) {
    let mut table = Table::default();
    for step in steps.split_whitespace() {
        let (uid, revision) = step[1..].split_once('@').unwrap();
        let object = Entry::plain(object(uid, revision.parse().unwrap()));
        match &step[..1] {
            "w" => table.written(object),
            "x" => table.deletion_confirmed(&Key::new("ns", "a"), uid),
            "a" => table.applied(object),
            "l" => table.relisted(revision.parse().unwrap()).pop().flatten(),
            _ => table.deleted(object.metadata()),
        };
    }
    let revisions: Vec<String> = table
        .iter()
        .map(|object| {
            object
                .metadata()
                .resource_version
                .clone()
                .unwrap_or_default()
        })
        .collect();
    assert_eq!(revisions.join(","), expected, "{steps}");
}

#[test]
fn writes_are_visible_immediately() {
    check("wu@5", "5");
    check("aa@3 wa@5 aa@4", "5");
}

#[test]
fn late_response_does_not_restore_a_deleted_object() {
    check("au@5 du@6 wu@5", "");
    check("au@5 du@6 wv@7", "7");
}

#[test]
fn late_event_does_not_undo_a_write() {
    check("au@3 wu@5 xu@6 au@4", "");
    check("au@3 wu@5 xu@6 au@4 au@5 du@6 av@7", "7");

    let mut table = Table::default();
    table.written(Entry::plain(object("u", 5)));
    let mut with_finalizer = object("u", 5);
    Arc::make_mut(&mut with_finalizer).metadata.finalizers = Some(vec!["f".into()]);
    table.applied(Entry::plain(with_finalizer));
    assert_eq!(
        table.iter().next().map(<dyn SharedObject>::typed),
        Some(&object("u", 5))
    );
}

#[test]
fn deletion_found_by_relist_applies_at_any_revision() {
    check("au@5 wu@9 du@5", "");
    check("au@5 wv@9 du@8", "9");
}

#[test]
fn list_without_an_earlier_write_deletes_the_object() {
    check("wu@5 l@6", "");
    check("wu@5 l@4", "5");
    check("au@5 l@6", "5");
    check("au@3 wu@5 au@5 l@6", "5");
    check("au@3 du@3 wv@5 l@6", "");
    check("l@6 wu@5", "");
}

/// A pod as `namespace/name owner node label=value`; `-` for none.
fn pod(text: &str, revision: usize) -> Entry {
    let words: Vec<&str> = text.split_whitespace().collect();
    let (namespace, name) = words[0].split_once('/').unwrap();
    let mut pod = json!({
        "metadata": {
            "namespace": namespace,
            "name": name,
            "uid": name,
            "resourceVersion": revision.to_string(),
        },
        "spec": {"containers": []},
    });
    if words[1] != "-" {
        let owner = json!({
            "apiVersion": "v1",
            "kind": "X",
            "name": "x",
            "uid": words[1],
            "controller": true,
        });
        pod["metadata"]["ownerReferences"] = json!([owner]);
    }
    if words[2] != "-" {
        pod["spec"]["nodeName"] = json!(words[2]);
    }
    if let Some((name, value)) = words[3].split_once('=') {
        pod["metadata"]["labels"] = json!({name: value, "common": "1"});
    }
    Entry::plain::<Pod>(Arc::new(serde_json::from_value(pod).unwrap()))
}

#[test]
fn indexes_follow_changes() {
    let mut table = Table::default();
    let pods = [
        "a/1 u n app=x",
        "a/2 - n app=x",
        "a/3 u - app=y",
        "b/4 - n app=x",
        "a/2 u m app=y",
    ];
    for (revision, text) in pods.iter().enumerate() {
        table.applied(pod(text, revision + 1));
    }
    let before = table.clone();
    table.deleted(pod(pods[0], 9).metadata());
    let names = |pods: Vec<&dyn SharedObject>| {
        pods.iter()
            .filter_map(|pod| pod.metadata().name.clone())
            .collect::<Vec<_>>()
            .join(" ")
    };
    let show = |table: &Table| {
        [
            names(table.owned_by("u").collect()),
            names(
                table
                    .orphan_keys("a")
                    .filter_map(|key| table.get(key))
                    .collect(),
            ),
            names(
                table
                    .orphan_keys("b")
                    .filter_map(|key| table.get(key))
                    .collect(),
            ),
            names(table.on_node("n").collect()),
            names(table.labeled("a", "app", "x").collect()),
            names(table.labeled("a", "app", "y").collect()),
            names(table.labeled("a", "common", "1").collect()),
            names(table.in_namespace("a").collect()),
        ]
        .join("|")
    };
    assert_eq!(
        show(&before),
        "1 2 3||4|1 4|1|2 3|1 2 3|1 2 3",
        "a snapshot does not change"
    );
    assert_eq!(show(&table), "2 3||4|4||2 3|2 3|2 3");
}
