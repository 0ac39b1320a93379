//! Tests of the model: how objects are connected, and that nothing unknown is shown as healthy.

use admin_commands::status::fetch::entry;
use admin_commands::status::observation::{Cause, ReadFailure, SOURCES, ServerReadings};
use api::json::fields::items;
use explain_types::Verdict;
use serde_json::json;

use super::sources::*;
use super::*;
use crate::stream::decode;

fn failure<T>() -> Reading<T> {
    Err(ReadFailure::new(Cause::Timeout, "timeout"))
}

fn put(observation: &mut Observation, source: Source, name: &str, mut object: Value) {
    object["metadata"]["name"] = name.into();
    object["metadata"]["namespace"] = if source == NODES { "" } else { "shop" }.into();
    observation
        .lists
        .get_mut(&source)
        .unwrap()
        .as_mut()
        .unwrap()
        .extend([entry(source, object)]);
}

/// Adds a finding to the answer of the server.
fn found(
    observation: &mut Observation,
    source: Source,
    name: &str,
    verdict: Verdict,
    reason: &str,
) {
    let id = ObjectId::new(
        source.group,
        source.kind,
        if source == NODES { "" } else { "shop" },
        name,
    );
    let summary = observation
        .problems
        .as_mut()
        .unwrap()
        .summary
        .as_mut()
        .unwrap();
    let list = if source == PODS {
        &mut summary.pods
    } else {
        &mut summary.findings
    };
    list.push(explain_types::Finding::new(verdict, reason, id, "is down"));
}

/// Returns a cluster with one application on the node `a`.
fn shop() -> Observation {
    let kinds = SOURCES
        .iter()
        .chain(&ADDITIONAL_SOURCES)
        .map(|source| (source.kind, json!({"total": 1})));
    let summary = json!({"counts": Value::from_iter(kinds)});
    let mut it = Observation {
        url: String::new(),
        namespace: None,
        own_certificate: None,
        server: ServerReadings {
            versions: Ok(Default::default()),
            now: "2026-01-01T00:00:00Z".parse().unwrap(),
            clock_offset: Default::default(),
            version: failure(),
            failed_checks: failure(),
            members: failure(),
            heartbeats: Ok(Default::default()),
            ca_bundle: failure(),
            keys: failure(),
            network: Ok(Default::default()),
        },
        problems: Ok(decode(&json!({"verdict": "Healthy", "summary": summary})).unwrap()),
        lists: SOURCES
            .iter()
            .chain(&ADDITIONAL_SOURCES)
            .map(|source| (*source, Ok(BTreeMap::new())))
            .collect(),
    };
    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    put(&mut it, NODES, "a", json!({"status": ready}));
    let spec = json!({"replicas": 1, "selector": {"matchLabels": {"app": "web"}}});
    let status = json!({"replicas": 1, "updatedReplicas": 1, "availableReplicas": 1});
    put(
        &mut it,
        DEPLOYMENTS,
        "web",
        json!({"spec": spec, "status": status}),
    );
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-h", "controller": true});
    let metadata =
        json!({"labels": {"app": "web", "pod-template-hash": "h"}, "ownerReferences": [owner]});
    put(
        &mut it,
        PODS,
        "web-h-1",
        json!({"metadata": metadata, "spec": {"nodeName": "a"}, "status": ready}),
    );
    put(
        &mut it,
        SERVICES,
        "web",
        json!({"spec": {"selector": {"app": "web"}}}),
    );
    put(
        &mut it,
        INGRESSES,
        "web",
        json!({"spec": {"defaultBackend": {"service": {"name": "web"}}}}),
    );
    it
}

fn diagram(observation: &Observation) -> Vec<String> {
    let text = |item: &Item| format!("{} {}", item.id, item.health);
    Model::of(observation)
        .applications
        .iter()
        .map(|it| Vec::from_iter(it.items().map(text)).join(", "))
        .collect()
}

#[test]
fn a_route_leads_through_its_service_to_the_workload() {
    assert_eq!(
        diagram(&shop()),
        ["deployment/web healthy, service/web healthy, ingress/web healthy"]
    );
}

#[test]
fn broken_references_are_drawn_first() {
    let mut observation = shop();
    put(
        &mut observation,
        SERVICES,
        "x",
        json!({"spec": {"selector": {"app": "web", "tier": "x"}}}),
    );
    put(
        &mut observation,
        HTTP_ROUTES,
        "y",
        json!({"spec": {"rules": [{"backendRefs": [{"name": "y"}]}]}}),
    );
    found(
        &mut observation,
        SERVICES,
        "x",
        Verdict::Broken,
        "SelectorMatchesNoPod",
    );
    found(
        &mut observation,
        HTTP_ROUTES,
        "y",
        Verdict::Broken,
        "NotFound",
    );
    observation
        .problems
        .as_mut()
        .unwrap()
        .problems
        .push(decode(&json!({"verdict": "Broken"})).unwrap());
    assert_eq!(
        diagram(&observation)[..2],
        [
            "service/x problem",
            "service/y problem, httproute/y problem"
        ]
    );
    assert_eq!(
        Model::of(&observation).overview.state.sentence,
        "1 problem needs your attention."
    );
}

#[test]
fn a_silent_node_is_shown_before_any_status_changes() {
    let mut observation = shop();
    found(&mut observation, NODES, "a", Verdict::Broken, "Unreachable");
    found(
        &mut observation,
        PODS,
        "web-h-1",
        Verdict::Broken,
        "NodeNotReady",
    );
    let model = Model::of(&observation);
    assert_eq!(model.overview.state.sentence, "Node a is down.");
    assert_eq!(model.items().next().unwrap().detail, "0 of 1 ready");
    assert_eq!(model.pods.unwrap()[0].item.health, Health::Problem);
}

#[test]
fn what_could_not_be_checked_is_not_healthy() {
    let mut observation = shop();
    observation.problems = failure();
    observation.lists.insert(PODS, failure());
    let model = Model::of(&observation);
    assert_eq!(
        diagram(&observation),
        [
            "service/web unknown, ingress/web unknown",
            "deployment/web unknown"
        ]
    );
    assert_eq!(model.overview.state.sentence, "The state is unknown.");
    assert!(model.pods.is_err() && model.application_gaps == ["timeout"]);
}

#[test]
fn many_services_neither_grow_a_row_nor_hide_a_problem() {
    let mut observation = shop();
    let spec = json!({"type": "ExternalName", "selector": {"app": "web"}});
    (0..100).for_each(|number| {
        put(
            &mut observation,
            SERVICES,
            &format!("a{number}"),
            json!({"spec": spec}),
        )
    });
    put(
        &mut observation,
        SERVICES,
        "z",
        json!({"spec": {"selector": {"app": "web"}}}),
    );
    found(
        &mut observation,
        SERVICES,
        "z",
        Verdict::Broken,
        "NoEndpoints",
    );
    let row = &diagram(&observation)[0];
    assert!(
        row.contains("service/z problem") && row.matches("service/").count() == 6,
        "{row}"
    );
}

#[test]
fn large_network_draws_the_hosts_with_problems() {
    let mut observation = shop();
    assert!(matches!(Model::of(&observation).network, Ok(None)));
    let host = |number| json!({"name": format!("n{number:02}"), "report": {}});
    found(
        &mut observation,
        NODES,
        "n99",
        Verdict::Broken,
        "NetworkError",
    );
    observation.server.network =
        Ok(decode(&json!({"hosts": Vec::from_iter((0..100).map(host))})).unwrap());
    let map = json!(Model::of(&observation).network.unwrap());
    assert_eq!(
        (&map["omittedHosts"], &map["hosts"][11]["name"]),
        (&json!(88), &json!("n99"))
    );
    assert_eq!(map["hosts"][11]["health"], "problem");
    observation.server.network = failure();
    assert!(Model::of(&observation).network.is_err());
}

#[test]
fn missing_backups_and_alerts_have_no_green_mark() {
    let overview = json!(Model::of(&shop()).overview);
    let health = |key| {
        &items(&overview["sections"])
            .iter()
            .find(|it| it["key"] == key)
            .unwrap()["health"]
    };
    assert_eq!(
        ["backups", "alerts", "nodes"].map(health),
        [&Value::Null, &Value::Null, &json!("healthy")]
    );
}

#[test]
fn an_image_shows_only_the_copies_that_are_reachable() {
    let mut observation = shop();
    let blobs = json!({oci::Digest::of(b"").to_string(): {"holders": ["a", "b"]}});
    let states = [
        ("good", "True", "True"),
        ("one", "True", "False"),
        ("lost", "False", "False"),
        ("new", "", ""),
    ];
    for (name, available, replicated) in states {
        let conditions = json!([{"type": "Available", "status": available}, {"type": "Replicated", "status": replicated}]);
        put(
            &mut observation,
            IMAGES,
            name,
            json!({"status": {"blobs": blobs, "conditions": conditions}}),
        );
    }
    for (name, verdict) in [
        ("lost", Verdict::Broken),
        ("new", Verdict::Unknown),
        ("one", Verdict::Notice),
    ] {
        found(&mut observation, IMAGES, name, verdict, "");
    }
    let images = json!(Model::of(&observation).images.unwrap());
    let row = |it: &Value| json!([it["id"]["name"], it["health"], it["copies"]]);
    assert_eq!(
        Value::from_iter(items(&images).iter().map(row)),
        json!([
            ["lost", "problem", 0],
            ["new", "unknown", null],
            ["one", "warning", 1],
            ["good", "healthy", 2]
        ])
    );
    observation.lists.insert(IMAGES, failure());
    assert!(Model::of(&observation).images.is_err());
}

#[test]
fn only_a_build_that_has_succeeded_is_healthy() {
    let mut observation = shop();
    for phase in ["Cancelled", "Failed", "Other", "Running", "Succeeded"] {
        let status = json!({"phase": phase, "failure": {"line": 4, "message": "exit\u{202e} 2"}});
        put(&mut observation, BUILDS, phase, json!({"status": status}));
    }
    let health = |observation: &Observation| {
        Vec::from_iter(
            Model::of(observation)
                .builds
                .unwrap()
                .iter()
                .map(|it| it.item.health.to_string()),
        )
    };
    assert_eq!(
        health(&observation),
        ["warning", "problem", "unknown", "progressing", "healthy"]
    );
    assert_eq!(
        Model::of(&observation).builds.unwrap()[1].item.message,
        r"line 4: exit\u202e 2"
    );
    observation.problems = failure();
    assert_eq!(health(&observation)[3], "unknown");
}

#[test]
fn a_rolled_back_app_is_listed_with_its_objects_and_is_a_problem() {
    let mut observation = shop();
    let status = json!({
        "phase": "RolledBack", "targetRevision": 1, "revisions": [{"number": 2, "phase": "RolledBack"}],
        "objects": [{"group": "apps", "kind": "Deployment", "name": "web"}],
    });
    put(
        &mut observation,
        APPS,
        "shop",
        json!({"spec": {}, "status": status}),
    );
    found(
        &mut observation,
        APPS,
        "shop",
        Verdict::Broken,
        "RolledBack",
    );
    let model = Model::of(&observation);
    let app = &json!(model.apps.unwrap())[0];
    let found = json!([
        app["health"],
        app["detail"],
        app["revision"],
        app["objects"][0]["name"]
    ]);
    assert_eq!(found, json!(["problem", "RolledBack", 1, "web"]));
    observation.lists.insert(APPS, failure());
    assert!(Model::of(&observation).apps.is_err());
}

#[test]
fn an_app_has_the_services_and_the_valid_addresses_that_exist() {
    let mut observation = shop();
    let rules = ["shop.example", "*.example", "a@evil.example"].map(|host| json!({"host": host}));
    let spec = json!({"rules": rules, "tls": [{"hosts": ["shop.example"]}]});
    put(&mut observation, INGRESSES, "front", json!({"spec": spec}));
    let container = json!({"image": "cluster.local/shop/db:1@sha256:0", "resources": {"limits": {"memory": "1Ki"}}});
    put(
        &mut observation,
        STATEFUL_SETS,
        "db",
        json!({"spec": {"template": {"spec": {"containers": [container]}}}}),
    );
    let workloads =
        ["db", "gone"].map(|name| json!({"kind": "StatefulSet", "name": name, "state": "Ready"}));
    let objects = json!([{"group": "networking.k8s.io", "kind": "Ingress", "name": "front"}]);
    put(
        &mut observation,
        APPS,
        "shop",
        json!({"spec": {}, "status": {"objects": objects, "workloads": workloads}}),
    );

    let app = &json!(Model::of(&observation).apps.unwrap())[0];
    assert_eq!(app["addresses"], json!(["https://shop.example"]));
    assert_eq!(app["services"][0]["images"], json!(["db:1"]));
    assert_eq!(app["services"][0]["memoryLimit"], 1024.0);
    assert_eq!(app["services"][1]["health"], "unknown");
}
