//! Tests the replicas and conditions that result from metrics.

use super::*;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::api_resources::ApiResources;
use crate::framework::write::RestMapping;

const AUTOSCALERS: &str = "horizontalpodautoscalers";
const QUEUE: &str = "/apis/external.metrics.k8s.io/v1/namespaces/default/queue?labelSelector=a%3Db";

/// State of a pod that requests 100m CPU, with its usage in millicores.
#[derive(Clone, Copy)]
enum PodState {
    Ready(i32),
    Starting(i32),
    Unmeasured,
}
use PodState::{Ready, Starting, Unmeasured};

struct Workload {
    cluster: FakeCluster,
    replicas: i64,
}

fn cpu() -> Value {
    json!({
        "type": "Resource",
        "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}},
    })
}

fn queue() -> Value {
    json!({
        "type": "External",
        "external": {
            "metric": {"name": "queue", "selector": {"matchLabels": {"a": "b"}}},
            "target": {"type": "AverageValue", "averageValue": "1"},
        },
    })
}

/// Returns a behavior without windows and rate limits.
fn immediate() -> Value {
    let rules = json!({
        "stabilizationWindowSeconds": 0,
        "policies": [{"type": "Pods", "value": 99, "periodSeconds": 1}],
    });
    json!({"scaleUp": rules, "scaleDown": rules})
}

impl Workload {
    fn new(mut spec: Value, pods: &[PodState]) -> Workload {
        let mut cluster = FakeCluster::new(1, &[HorizontalController::NAME]);
        let mut served = ApiResources::default();
        served.add(
            RestMapping::new("apps", "v1", "Deployment", "deployments", true),
            &[],
            true,
        );
        for group in [
            metrics::RESOURCE_GROUP,
            metrics::CUSTOM_GROUP,
            metrics::EXTERNAL_GROUP,
        ] {
            served.preferred_versions.insert(group.into(), "v1".into());
        }
        cluster
            .manager
            .update(cluster.now, |cache| cache.set_api_resources(served));
        spec["scaleTargetRef"] =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        spec["maxReplicas"] = 30.into();
        cluster.put(
            AUTOSCALERS,
            json!({"metadata": {"name": "web"}, "spec": spec}),
        );
        let mut workload = Workload {
            cluster,
            replicas: pods.len().try_into().unwrap(),
        };
        workload.set_pods(pods);
        workload
    }

    fn set_pods(&mut self, pods: &[PodState]) {
        let mut items = Vec::new();
        let now = self.cluster.now;
        for (index, state) in pods.iter().enumerate() {
            let metadata = json!({"name": format!("p{index}"), "labels": {"app": "web"}});
            let since = add_seconds(
                now,
                if matches!(state, Starting(_)) {
                    -2
                } else {
                    -60
                },
            )
            .to_string();
            let pod = json!({
                "metadata": metadata,
                "spec": {
                    "containers": [{"name": "main", "resources": {"requests": {"cpu": "100m"}}}],
                },
                "status": {
                    "phase": "Running",
                    "startTime": since,
                    "conditions": [{
                        "type": "Ready",
                        "status": "True",
                        "lastTransitionTime": since,
                    }],
                },
            });
            self.cluster.put("pods", pod);
            if let Ready(usage) | Starting(usage) = state {
                items.push(
                    json!({"metadata": metadata, "timestamp": now.to_string(), "window": "0m5.001s",
                    "containers": [{"name": "main", "usage": {"cpu": format!("{usage}m")}}]}),
                );
            }
        }
        self.respond(
            "/apis/metrics.k8s.io/v1/namespaces/default/pods?labelSelector=app%3Dweb",
            json!(items),
        );
    }

    fn respond(&mut self, path: &str, items: Value) {
        self.cluster
            .documents
            .insert(path.into(), json!({"items": items}));
    }

    /// Evaluates once, advances to the time of the next evaluation, and returns the replicas.
    fn sync(&mut self) -> i64 {
        let scale = json!({
            "spec": {"replicas": self.replicas},
            "status": {"replicas": self.replicas, "selector": "app=web"},
        });
        self.cluster.documents.insert(
            "/apis/apps/v1/namespaces/default/deployments/web/scale".into(),
            scale,
        );
        let plan = self
            .cluster
            .plan::<HorizontalController>(&Key::new("default", "web"));
        for action in plan.actions() {
            match &action.write {
                ApiWrite::Patch {
                    subresource: Some("scale"),
                    body,
                    ..
                } => self.replicas = body["spec"]["replicas"].as_i64().unwrap(),
                _ => self.cluster.apply(action.clone()),
            }
        }
        self.cluster.now = plan.requeue_at.unwrap();
        self.replicas
    }

    fn sync_with_queue(&mut self, length: i32) -> i64 {
        self.respond(QUEUE, json!([{"value": length.to_string()}]));
        self.sync()
    }

    fn reason(&self, condition: &str) -> String {
        let autoscaler = &self.cluster.list(AUTOSCALERS)[0];
        let mut conditions = autoscaler["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter();
        text(&conditions.find(|each| each["type"] == condition).unwrap()["reason"])
    }
}

#[test]
fn cpu_of_starting_and_unmeasured_pods_is_estimated_conservatively() {
    #[track_caller]
    fn check(pods: &[PodState], expected: i64) {
        assert_eq!(
            Workload::new(json!({"metrics": [cpu()], "behavior": immediate()}), pods).sync(),
            expected
        );
    }
    check(&[Ready(100), Ready(150)], 5);
    check(&[Ready(54), Ready(54)], 2);
    check(&[Ready(0), Ready(0)], 1);
    check(&[Ready(9000)], 30);
    check(&[Ready(0); 31], 30);
    check(&[Ready(50), Starting(900)], 2);
    check(&[Ready(60), Starting(900), Starting(900)], 3);
    check(&[Ready(200), Starting(900)], 4);
    check(&[Ready(200), Unmeasured], 4);
    check(&[Ready(40), Unmeasured], 2);
    check(&[Ready(0), Ready(0), Ready(0), Unmeasured], 2);
    check(&[Unmeasured, Unmeasured], 2);
}

#[test]
fn step_in_load_settles_without_oscillation() {
    let mut workload = Workload::new(json!({"metrics": [cpu()]}), &[Ready(1000)]);
    let start = workload.cluster.now;
    for expected in [4, 8, 16, 20] {
        assert_eq!(workload.sync(), expected);
        let mut pods = vec![Starting(500); expected.try_into().unwrap()];
        pods[0] = Ready(1000);
        workload.set_pods(&pods);
    }
    assert!(workload.cluster.now < add_seconds(start, 30));
    workload.set_pods(&[Ready(5); 20]);
    assert_eq!(
        (workload.sync(), &*workload.reason(ABLE_TO_SCALE)),
        (20, "ScaleDownStabilized")
    );
    assert!(
        workload
            .cluster
            .plan::<HorizontalController>(&Key::new("default", "web"))
            .is_empty()
    );
    workload.cluster.advance(300);
    assert_eq!(workload.sync(), 2);
}

#[test]
fn missing_metric_prevents_only_scaling_down() {
    let mut workload = Workload::new(
        json!({"metrics": [cpu(), queue()], "behavior": immediate()}),
        &[Ready(0); 2],
    );
    assert_eq!(
        (workload.sync(), &*workload.reason(SCALING_ACTIVE)),
        (2, "FailedGetExternalMetric")
    );
    workload.set_pods(&[Ready(100); 2]);
    assert_eq!((workload.sync(), workload.sync_with_queue(7)), (4, 7));
}

#[test]
fn container_pods_and_object_metrics_are_read() {
    let check = |metric: Value, path: &str, expected: i64| {
        let mut workload = Workload::new(json!({"metrics": [metric]}), &[Ready(30)]);
        let path = format!("/apis/custom.metrics.k8s.io/v1/namespaces/default/{path}");
        workload.respond(
            &path,
            json!([{"describedObject": {"name": "p0"}, "value": "30m"}]),
        );
        assert_eq!(workload.sync(), expected, "{metric}");
    };
    let target = json!({"type": "AverageValue", "averageValue": "10m"});
    for (container, expected) in [("main", 3), ("other", 1)] {
        let source = json!({"name": "cpu", "container": container, "target": target});
        check(
            json!({"type": "ContainerResource", "containerResource": source}),
            "",
            expected,
        );
    }
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "rate"}, "target": target}});
    check(
        pods,
        "pods/*/rate?metricLabelSelector=&labelSelector=app%3Dweb",
        3,
    );
    let object = json!({"metric": {"name": "rate"}, "target": {"type": "Value", "value": "15m"},
        "describedObject": {"apiVersion": "apps/v1beta1", "kind": "Deployment", "name": "d"}});
    check(
        json!({"type": "Object", "object": object}),
        "deployments.apps/d/rate?metricLabelSelector=",
        2,
    );
}

#[test]
fn behavior_limits_the_changes() {
    let check = |mut rules: Value, lengths: [i32; 3], expected: [i64; 3]| {
        rules
            .as_object_mut()
            .unwrap()
            .entry("stabilizationWindowSeconds")
            .or_insert(0.into());
        rules["policies"] = json!([{"type": "Pods", "value": 1, "periodSeconds": 30},
            {"type": "Percent", "value": 50, "periodSeconds": 30}]);
        let spec =
            json!({"metrics": [queue()], "behavior": {"scaleUp": rules, "scaleDown": rules}});
        let mut workload = Workload::new(spec, &[Unmeasured; 10]);
        // The first write fails, and must not count.
        workload.sync_with_queue(lengths[0]);
        workload.replicas = 10;
        assert_eq!(
            lengths.map(|length| workload.sync_with_queue(length)),
            expected,
            "{rules}"
        );
    };
    check(json!({}), [99; 3], [15, 15, 23]);
    check(json!({}), [0; 3], [5, 5, 2]);
    check(json!({"selectPolicy": "Min"}), [99; 3], [11, 11, 12]);
    check(json!({"selectPolicy": "Disabled"}), [0, 99, 0], [10; 3]);
    check(
        json!({"stabilizationWindowSeconds": 30}),
        [12, 14, 14],
        [10, 12, 14],
    );
    check(json!({"tolerance": "0.35"}), [13, 7, 14], [10, 10, 14]);
}

#[test]
fn scales_from_zero_unless_a_user_has_set_it() {
    let spec = json!({"metrics": [queue()], "minReplicas": 0, "behavior": immediate()});
    let mut workload = Workload::new(spec, &[Unmeasured]);
    assert_eq!(
        [0, 0, 3].map(|length| workload.sync_with_queue(length)),
        [0, 0, 3]
    );
    workload.replicas = 0;
    assert_eq!(
        (workload.sync(), &*workload.reason(SCALING_ACTIVE)),
        (0, "ScalingDisabled")
    );
}

#[test]
fn two_autoscalers_of_the_same_pods_do_not_scale() {
    let mut workload = Workload::new(json!({"metrics": [queue()]}), &[Unmeasured]);
    workload.sync_with_queue(1);
    let spec = workload.cluster.list(AUTOSCALERS)[0]["spec"].clone();
    let other = Key::new("default", "web2");
    workload.cluster.put(
        AUTOSCALERS,
        json!({"metadata": {"name": "web2"}, "spec": spec}),
    );
    workload.cluster.plan::<HorizontalController>(&other);
    assert_eq!(
        (
            workload.sync_with_queue(3),
            &*workload.reason(SCALING_ACTIVE)
        ),
        (1, "AmbiguousSelector")
    );
    workload.cluster.remove(AUTOSCALERS, &other);
    assert_eq!(workload.sync(), 3);
}
