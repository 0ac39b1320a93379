use client_core::reflector::CacheChange;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;

use super::*;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::cache::Key;
use crate::framework::controller::Controller;

fn resource(group: &'static str, kind: &'static str, plural: &'static str) -> RestMapping {
    RestMapping::new(group, "v1", kind, plural, true)
}

/// Returns a cluster that only runs the ResourceQuota controller.
fn cluster() -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[ResourceQuotaController::NAME]);
    let served = [
        resource("", "Pod", "pods"),
        resource("", "Service", "services"),
        resource("", "ConfigMap", "configmaps"),
        resource("", "PersistentVolumeClaim", "persistentvolumeclaims"),
        resource("apps", "Deployment", "deployments"),
        resource("resource.k8s.io", "ResourceClaim", "resourceclaims"),
    ];
    cluster.serve(&served);
    cluster
}

fn pod(name: &str, cpu: &str) -> Value {
    json!({"metadata": {"name": name, "generation": 1}, "spec": {"containers": [
        {"name": "c", "resources": {"requests": {"cpu": cpu}}}]}})
}

fn used(cluster: &FakeCluster) -> String {
    let quota = &cluster.list("resourcequotas")[0];
    quota::format_list(&quota::amounts(&quota["status"]["used"]))
}

fn quota(hard: Value) -> Value {
    json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})
}

#[test]
fn existing_objects_are_counted() {
    let mut cluster = cluster();
    cluster.put("pods", pod("a", "100m"));
    cluster.put("pods", pod("b", "200m"));
    cluster.put(
        "deployments",
        json!({"metadata": {"name": "d"}, "spec": {"selector": {}, "template": {}}}),
    );
    cluster.put(
        "resourcequotas",
        quota(json!({
            "pods": "5",
            "requests.cpu": "2",
            "count/deployments.apps": "3",
            "services": "1",
        })),
    );
    cluster.settle();
    assert_eq!(
        used(&cluster),
        "count/deployments.apps=1,pods=2,requests.cpu=300m,services=0"
    );
    assert_eq!(
        text(&cluster.list("resourcequotas")[0]["status"]["hard"]["requests.cpu"]),
        "2"
    );
}

#[test]
fn deleted_and_finished_pods_reduce_the_usage() {
    let mut cluster = cluster();
    cluster.put(
        "resourcequotas",
        quota(json!({"count/pods": "5", "pods": "5", "requests.cpu": "2"})),
    );
    cluster.put("pods", pod("a", "100m"));
    cluster.put("pods", pod("b", "200m"));
    cluster.settle();
    assert_eq!(used(&cluster), "count/pods=2,pods=2,requests.cpu=300m");
    let mut finished = pod("a", "100m");
    finished["status"] = json!({"phase": "Succeeded"});
    finished["metadata"]["uid"] = cluster.list("pods")[0]["metadata"]["uid"].clone();
    cluster.put("pods", finished);
    cluster.settle();
    assert_eq!(used(&cluster), "count/pods=2,pods=1,requests.cpu=200m");
    cluster.remove("pods", &Key::new("default", "b"));
    cluster.settle();
    assert_eq!(used(&cluster), "count/pods=1,pods=0,requests.cpu=0");
}

#[test]
fn terminating_pod_does_not_count_after_its_grace_period() {
    let mut cluster = cluster();
    let mut terminating = pod("a", "100m");
    terminating["metadata"]["deletionTimestamp"] = json!(cluster.now.to_string());
    terminating["metadata"]["deletionGracePeriodSeconds"] = json!(30);
    cluster.put("pods", terminating);
    cluster.put("resourcequotas", quota(json!({"pods": "5"})));
    cluster.settle();
    assert_eq!(used(&cluster), "pods=1");
    cluster.advance(32);
    cluster.settle();
    assert_eq!(used(&cluster), "pods=0");
}

#[test]
fn pods_and_claims_add_up_for_an_extended_resource() {
    let mut cluster = cluster();
    let mut requesting = pod("a", "1");
    requesting["spec"]["containers"][0]["resources"]["requests"]["d.io/gpu"] = json!("1");
    cluster.put("pods", requesting);
    let requests = json!([{"name": "r", "exactly": {"deviceClassName": "gpu", "count": 2}}]);
    cluster.put(
        "resourceclaims",
        json!({"metadata": {"name": "c"}, "spec": {"devices": {"requests": requests}}}),
    );
    cluster.put("resourcequotas", quota(json!({"requests.d.io/gpu": "5"})));
    cluster.settle();
    assert_eq!(used(&cluster), "requests.d.io/gpu=1");
    cluster.put(
        "deviceclasses",
        json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "d.io/gpu"}}),
    );
    cluster.settle();
    assert_eq!(used(&cluster), "requests.d.io/gpu=3");
}

#[test]
fn changed_limits_are_applied() {
    let mut cluster = cluster();
    cluster.put(
        "resourcequotas",
        quota(json!({"pods": "5", "configmaps": "1"})),
    );
    cluster.put("configmaps", json!({"metadata": {"name": "m"}}));
    cluster.settle();
    assert_eq!(used(&cluster), "configmaps=1,pods=0");
    let mut changed = cluster.list("resourcequotas").remove(0);
    changed["spec"]["hard"] = json!({"pods": "7"});
    cluster.put("resourcequotas", changed);
    cluster.settle();
    assert_eq!(used(&cluster), "pods=0");
    assert_eq!(
        cluster.list("resourcequotas")[0]["status"]["hard"],
        json!({"pods": "7"})
    );
}

/// Objects that the cache does not contain yet may already be part of the stored usage.
#[test]
fn usage_is_reduced_only_if_a_live_list_confirms_the_cache() {
    let stored: ResourceQuota = serde_json::from_value(json!({
        "metadata": {"name": "q", "namespace": "default", "uid": "u", "resourceVersion": "9"},
        "spec": {"hard": {"pods": "5"}}, "status": {"hard": {"pods": "5"}, "used": {"pods": "2"}}}))
    .expect("a quota");
    let typed = |name: &str, revision: u64| -> Arc<Pod> {
        let mut pod = pod(name, "1");
        pod["metadata"]["namespace"] = "default".into();
        pod["metadata"]["uid"] = name.into();
        pod["metadata"]["resourceVersion"] = revision.to_string().into();
        Arc::new(serde_json::from_value(pod).expect("a pod"))
    };
    let cluster = cluster();
    let _ = cluster.manager.update(cluster.now, |cache| {
        cache.apply(CacheChange::Applied {
            new: Arc::new(stored),
            old: None,
        });
        cache.apply(CacheChange::Applied {
            new: typed("a", 5),
            old: None,
        });
    });
    let index = cluster
        .manager
        .controllers()
        .iter()
        .position(|registered| registered.name == ResourceQuotaController::NAME);
    let plan_with = |live_reads: &LiveReadResults| {
        let mut rng = StdRng::seed_from_u64(1);
        let now = cluster.now;
        let mut cx = Context {
            now,
            moment: Duration::ZERO,
            rng: &mut rng,
            live_reads,
            failure: None,
        };
        cluster.manager.plan(
            index.expect("the controller"),
            &Key::new("default", "q"),
            &mut cx,
        )
    };

    let live_read = LiveRead::List(resource("", "Pod", "pods"), "default".to_owned());
    let first_plan = plan_with(&LiveReadResults::new());
    assert_eq!(first_plan.live_reads, std::slice::from_ref(&live_read));
    let check = |live: &[(&str, u64)], writes: bool| {
        let live = live
            .iter()
            .map(|(name, revision)| typed(name, *revision).metadata.clone())
            .collect();
        let live_read_results =
            LiveReadResults::from([(live_read.clone(), LiveReadResult::Listed(live))]);
        let plan = plan_with(&live_read_results);
        assert_eq!(
            (plan.is_empty(), plan.requeue_at.is_some()),
            (!writes, !writes)
        );
    };
    check(&[("a", 5), ("b", 8)], false);
    check(&[("a", 7)], false);
    check(&[("a", 5)], true);
    check(&[], true);
}

#[test]
fn end_of_any_resize_changes_the_usage() {
    let pod = |status: Value| serde_json::from_value::<Pod>(json!({"status": status})).unwrap();
    let statuses = |memory: &str| {
        let resources = json!({"limits": {"memory": memory}});
        let list = json!([{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0, "resources": resources}]);
        [
            json!({"resources": resources}),
            json!({"containerStatuses": list}),
            json!({"initContainerStatuses": list}),
        ]
    };

    for (before, after) in statuses("250Mi").into_iter().zip(statuses("50Mi")) {
        assert!(
            is_usage_changed(&pod(before), &pod(after.clone())),
            "{after}"
        );
    }
}
