//! Tests the endpoints of Services.

use api_typed::app::APP_LABEL;
use api_typed::endpoints::STOPPED_LABEL;
use serde_json::{Value, json};

use crate::fake_cluster::{FakeCluster, text};
use crate::framework::cache::Key;
use crate::framework::controller::Controller;
use crate::network::endpoint::EndpointController;
use crate::network::endpoint_slice::EndpointSliceController;

fn cluster(service_spec: Value) -> FakeCluster {
    let mut cluster = FakeCluster::new(
        1,
        &[EndpointSliceController::NAME, EndpointController::NAME],
    );
    cluster.put(
        "nodes",
        json!({"metadata": {"name": "n1", "labels": {"topology.kubernetes.io/zone": "z"}}}),
    );
    let mut spec = json!({
        "selector": {"app": "web"},
        "clusterIP": "10.96.0.9",
        "ports": [{"name": "http", "port": 80, "targetPort": "web"}],
    });
    for (field, value) in service_spec.as_object().unwrap() {
        spec[field.as_str()] = value.clone();
    }
    cluster.put(
        "services",
        json!({"metadata": {"name": "web"}, "spec": spec}),
    );
    cluster
}

fn pod(cluster: &mut FakeCluster, number: usize, ready: bool, port: u16) {
    let status = if ready { "True" } else { "False" };
    let ip = format!("10.1.{}.{}", number / 250, number % 250 + 1);
    cluster.put(
        "pods",
        json!({
            "metadata": {"name": format!("p{number:03}"), "labels": {"app": "web"}},
            "spec": {
                "nodeName": "n1",
                "containers": [{"name": "c", "ports": [{"name": "web", "containerPort": port}]}],
            },
            "status": {
                "phase": "Running",
                "podIP": ip,
                "podIPs": [{"ip": ip}],
                "conditions": [{"type": "Ready", "status": status}],
            },
        }),
    );
}

/// Slices are `port: address+flags…` (r ready, s serving, t terminating), Endpoints are
/// `port: ready | not ready`.
fn check(cluster: &mut FakeCluster, slices: &[&str], endpoints: &[&str]) {
    cluster.settle();
    let mut shown: Vec<String> = cluster
        .list("endpointslices")
        .iter()
        .map(show_slice)
        .collect();
    shown.sort();
    assert_eq!(shown, slices);
    let legacy = cluster.list("endpoints").remove(0);
    let list = |value: &Value| {
        value
            .as_array()
            .into_iter()
            .flatten()
            .map(|each| text(&each["ip"]))
            .collect::<Vec<_>>()
            .join(" ")
    };
    let subsets = legacy["subsets"].as_array().cloned().unwrap_or_default();
    let shown: Vec<String> = subsets
        .iter()
        .map(|each| {
            format!(
                "{}: {} | {}",
                each["ports"][0]["port"],
                list(&each["addresses"]),
                list(&each["notReadyAddresses"])
            )
        })
        .collect();
    assert_eq!(shown, endpoints);
}

fn show_slice(slice: &Value) -> String {
    let flag = |endpoint: &Value, name: &str| {
        if endpoint["conditions"][name] == true {
            &name[..1]
        } else {
            ""
        }
        .to_owned()
    };
    let endpoints = slice["endpoints"].as_array().cloned().unwrap_or_default();
    let shown = endpoints.iter().map(|each| {
        let flags: String = ["ready", "serving", "terminating"]
            .into_iter()
            .map(|name| flag(each, name))
            .collect();
        format!(" {}+{flags}", text(&each["addresses"][0]))
    });
    format!(
        "{}:{}",
        slice["ports"][0]["port"],
        shown.collect::<String>()
    )
}

#[test]
fn traffic_distribution_sets_hints_of_ready_endpoints() {
    let mut cluster = cluster(json!({}));
    pod(&mut cluster, 0, true, 8080);
    pod(&mut cluster, 1, false, 8080);
    let zones = json!([{"name": "z"}]);
    let nodes = json!([{"name": "n1"}]);
    for (distribution, expected) in [
        (json!("PreferSameZone"), json!({"forZones": zones})),
        (
            json!("PreferSameNode"),
            json!({"forZones": zones, "forNodes": nodes}),
        ),
        (Value::Null, Value::Null),
    ] {
        cluster.patch(
            "services",
            "web",
            json!({"spec": {"trafficDistribution": distribution}}),
        );
        cluster.settle();
        for endpoint in cluster.list("endpointslices")[0]["endpoints"]
            .as_array()
            .unwrap()
        {
            let is_ready = endpoint["conditions"]["ready"] == true;
            assert_eq!(
                endpoint["hints"],
                if is_ready {
                    expected.clone()
                } else {
                    Value::Null
                }
            );
        }
    }
}

#[test]
fn endpoint_conditions_and_named_ports() {
    let mut cluster = cluster(json!({}));
    check(&mut cluster, &["null:"], &[]);
    pod(&mut cluster, 0, true, 8080);
    pod(&mut cluster, 1, false, 8080);
    pod(&mut cluster, 2, true, 9090);
    check(
        &mut cluster,
        &["8080: 10.1.0.1+rs 10.1.0.2+", "9090: 10.1.0.3+rs"],
        &["8080: 10.1.0.1 | 10.1.0.2", "9090: 10.1.0.3 | "],
    );
    let slice = cluster
        .list("endpointslices")
        .into_iter()
        .find(|slice| slice["ports"][0]["port"] == 8080)
        .unwrap();
    assert_eq!(slice["endpoints"][0]["zone"], "z");
    assert_eq!(slice["endpoints"][0]["targetRef"]["name"], "p000");
    let mut terminating = cluster.objects[&("pods".into(), Key::new("default", "p000"))].clone();
    terminating["metadata"]["deletionTimestamp"] = json!(cluster.now.to_string());
    cluster.put("pods", terminating);
    check(
        &mut cluster,
        &["8080: 10.1.0.1+st 10.1.0.2+", "9090: 10.1.0.3+rs"],
        &["8080:  | 10.1.0.2", "9090: 10.1.0.3 | "],
    );
}

#[test]
fn publish_not_ready_addresses() {
    let mut cluster = cluster(json!({"publishNotReadyAddresses": true, "clusterIP": "None"}));
    pod(&mut cluster, 0, false, 8080);
    check(&mut cluster, &["8080: 10.1.0.1+r"], &["8080: 10.1.0.1 | "]);
    let labels = &cluster.list("endpointslices")[0]["metadata"]["labels"];
    assert_eq!(labels["service.kubernetes.io/headless"], "");
}

#[test]
fn slices_have_100_endpoints_and_change_minimally() {
    let mut cluster = cluster(json!({}));
    for number in 0..250 {
        pod(&mut cluster, number, true, 8080);
    }
    cluster.settle();
    let mut sizes: Vec<usize> = cluster
        .list("endpointslices")
        .iter()
        .map(|slice| slice["endpoints"].as_array().unwrap().len())
        .collect();
    sizes.sort_unstable();
    assert_eq!(sizes, [50, 100, 100]);
    let before = cluster.list("endpointslices");
    cluster.remove("pods", &Key::new("default", "p007"));
    cluster.settle();
    let after = cluster.list("endpointslices");
    let changed = before.iter().filter(|slice| !after.contains(slice)).count();
    assert_eq!((changed, after.len()), (1, 3));
}

#[test]
fn endpoints_are_deleted_with_their_service() {
    let mut cluster = cluster(json!({}));
    cluster.settle();
    assert_eq!(cluster.list("endpoints").len(), 1);
    cluster.remove("services", &Key::new("default", "web"));
    cluster.settle();
    assert!(cluster.list("endpoints").is_empty());
}

/// Stores manually created Endpoints.
fn put_endpoints(cluster: &mut FakeCluster, metadata: Value, ready: &[&str], unready: &[&str]) {
    let list = |all: &[&str]| all.iter().map(|ip| json!({"ip": ip})).collect::<Vec<_>>();
    let ports = json!([{"name": "http", "port": 5432}]);
    let subset =
        json!({"addresses": list(ready), "notReadyAddresses": list(unready), "ports": ports});
    let mut endpoints = json!({"metadata": metadata, "subsets": [subset]});
    endpoints["metadata"]["name"] = json!("web");
    cluster.put("endpoints", endpoints);
}

fn set_selector(cluster: &mut FakeCluster, selector: Value) {
    let mut service = cluster.list("services").remove(0);
    service["spec"]["selector"] = selector;
    cluster.put("services", service);
}

#[test]
fn manual_endpoints_are_mirrored() {
    let mut cluster = cluster(json!({"selector": null}));
    let metadata = json!({
        "labels": {"tier": "db"},
        "annotations": {"note": "x", "kubectl.kubernetes.io/last-applied-configuration": "{}"},
    });
    put_endpoints(&mut cluster, metadata, &["192.0.2.1"], &["192.0.2.2"]);
    check(
        &mut cluster,
        &["5432: 192.0.2.1+r 192.0.2.2+"],
        &["5432: 192.0.2.1 | 192.0.2.2"],
    );
    let copy = &cluster.list("endpointslices")[0]["metadata"];
    let labels = json!({
        "tier": "db",
        "kubernetes.io/service-name": "web",
        "endpointslice.kubernetes.io/managed-by": "endpointslicemirroring-controller.k8s.io",
    });
    assert_eq!(
        (&copy["labels"], &copy["annotations"]),
        (&labels, &json!({"note": "x"}))
    );
    assert_eq!(copy["ownerReferences"][0]["kind"], "Endpoints");

    put_endpoints(&mut cluster, json!({}), &["192.0.2.3"], &[]);
    check(
        &mut cluster,
        &["5432: 192.0.2.3+r"],
        &["5432: 192.0.2.3 | "],
    );
    assert_eq!(
        cluster.list("endpointslices")[0]["metadata"]["annotations"],
        json!({})
    );

    cluster.remove("services", &Key::new("default", "web"));
    cluster.settle();
    assert!(cluster.list("endpointslices").is_empty());
}

#[test]
fn excluded_endpoints_are_not_mirrored() {
    for metadata in [
        json!({"labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}}),
        json!({"annotations": {"control-plane.alpha.kubernetes.io/leader": "{}"}}),
    ] {
        let mut cluster = cluster(json!({"selector": null}));
        put_endpoints(&mut cluster, metadata, &["192.0.2.1"], &[]);
        check(&mut cluster, &[], &["5432: 192.0.2.1 | "]);
    }
}

#[test]
fn at_most_1000_addresses_per_subset_are_mirrored() {
    let mut cluster = cluster(json!({"selector": null}));
    let all: Vec<String> = (0..1001)
        .map(|number| format!("10.2.{}.{}", number / 250, number % 250 + 1))
        .collect();
    put_endpoints(
        &mut cluster,
        json!({}),
        &all.iter().map(String::as_str).collect::<Vec<_>>(),
        &[],
    );
    cluster.settle();
    let sizes = cluster
        .list("endpointslices")
        .into_iter()
        .map(|slice| slice["endpoints"].as_array().unwrap().len());
    assert_eq!(sizes.sum::<usize>(), 1000);
}

#[test]
fn changed_selector_replaces_slices() {
    let mut cluster = cluster(json!({"selector": null}));
    pod(&mut cluster, 0, true, 8080);
    put_endpoints(&mut cluster, json!({}), &["192.0.2.1"], &[]);
    check(
        &mut cluster,
        &["5432: 192.0.2.1+r"],
        &["5432: 192.0.2.1 | "],
    );
    set_selector(&mut cluster, json!({"app": "web"}));
    check(&mut cluster, &["8080: 10.1.0.1+rs"], &["8080: 10.1.0.1 | "]);
    set_selector(&mut cluster, Value::Null);
    check(&mut cluster, &["8080: 10.1.0.1+r"], &["8080: 10.1.0.1 | "]);
    cluster.remove("endpoints", &Key::new("default", "web"));
    cluster.settle();
    assert!(cluster.list("endpointslices").is_empty());
}

#[test]
fn each_family_has_its_slices_and_endpoints_have_the_primary_one() {
    let mut cluster = cluster(json!({"ipFamilies": ["IPv6", "IPv4"]}));
    pod(&mut cluster, 0, true, 8080);
    cluster.patch(
        "pods",
        "p000",
        json!({"status": {"podIPs": [{"ip": "10.1.0.1"}, {"ip": "fd01::1"}]}}),
    );
    check(
        &mut cluster,
        &["8080: 10.1.0.1+rs", "8080: fd01::1+rs"],
        &["8080: fd01::1 | "],
    );
    cluster.patch("services", "web", json!({"spec": {"ipFamilies": ["IPv6"]}}));
    check(&mut cluster, &["8080: fd01::1+rs"], &["8080: fd01::1 | "]);
}

#[test]
fn slices_of_an_app_show_that_its_workloads_are_scaled_to_zero() {
    let is_stopped = |cluster: &mut FakeCluster| {
        cluster.settle();
        cluster.list("endpointslices")[0]["metadata"]["labels"][STOPPED_LABEL].is_string()
    };
    for plural in ["deployments", "statefulsets"] {
        let mut cluster = cluster(json!({}));
        cluster.patch(
            "services",
            "web",
            json!({"metadata": {"labels": {APP_LABEL: "shop"}}}),
        );
        assert!(!is_stopped(&mut cluster));

        let labels = json!({"app": "web"});
        let template = json!({"metadata": {"labels": labels}});
        let spec =
            json!({"replicas": 0, "selector": {"matchLabels": labels}, "template": template});
        cluster.put(plural, json!({"metadata": {"name": "web"}, "spec": spec}));
        assert!(is_stopped(&mut cluster));

        cluster.patch(plural, "web", json!({"spec": {"replicas": 1}}));
        assert!(!is_stopped(&mut cluster));
    }
}
