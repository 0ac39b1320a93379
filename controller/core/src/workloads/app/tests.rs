//! Tests of the App controller, together with the controllers of Deployments and ReplicaSets.

mod data;
mod exits;
mod jobs;
mod nodes;
mod objects;
mod orphans;
mod stops;

use api_typed::app::{DEPENDS_ON, MAX_REVISIONS, WorkloadState};
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolumeClaim, Secret, Service};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use super::*;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::write::RestMapping;
use crate::workloads::deployment::DeploymentController;
use crate::workloads::replica_set::ReplicaSetController;

/// Cluster with the App `shop`. Pods with the image `unready` never become ready.
struct Shop(FakeCluster);

impl Shop {
    fn new() -> Self {
        Self::with_settings(&ControllerSettings::default())
    }

    fn with_settings(settings: &ControllerSettings) -> Self {
        let controllers = [
            AppController::NAME,
            DeploymentController::NAME,
            ReplicaSetController::NAME,
        ];
        let mut shop = Self(FakeCluster::with(settings, 1, &controllers));
        shop.serve();
        shop
    }

    /// Returns a cluster in which revision 1 has these objects, and has succeeded.
    fn with(objects: &[Value]) -> Self {
        let mut shop = Self::new();
        shop.deploy(objects);
        shop.wait(60);
        assert_eq!(shop.phases(), "1 Succeeded");
        shop
    }

    fn serve(&mut self) {
        self.0.serve(&[
            RestMapping::of::<ConfigMap>(),
            RestMapping::of::<Deployment>(),
            RestMapping::of::<Ingress>(),
            RestMapping::of::<k8s_openapi::api::rbac::v1::Role>(),
            RestMapping::of::<Job>(),
            RestMapping::of::<Node>(),
            RestMapping::of::<PersistentVolumeClaim>(),
            RestMapping::of::<Pod>(),
            RestMapping::of::<Secret>(),
            RestMapping::of::<Service>(),
        ]);
    }

    fn write_spec(&mut self, spec: Value) {
        let mut app = self
            .0
            .list("apps")
            .pop()
            .unwrap_or_else(|| json!({"metadata": {"name": "shop"}}));
        app["spec"] = spec;
        self.0.put("apps", app);
    }

    fn deploy_spec(&mut self, spec: Value) {
        self.write_spec(spec);
        self.wait(0);
    }

    fn deploy(&mut self, objects: &[Value]) {
        self.deploy_spec(json!({"objects": objects}));
    }

    /// Lets time pass, and then all pods start that can.
    fn wait(&mut self, seconds: i64) {
        self.0.advance(seconds);
        for _ in 0..12 {
            self.0.settle();
            self.0.run_pods(100, |pod| {
                pod["spec"]["containers"][0]["image"] != "unready"
            });
        }
        self.0.settle();
    }

    /// Lets the gateways report errors of the Ingress `web`, when the release is 10 seconds old.
    fn fail_requests(&mut self) {
        let counts = json!({"during": {"errors": {"total": 60, "clients": [[0, 30], [1, 30]]}}});
        let summary =
            json!({"incomplete": false, "silentNodes": [], "routes": {"Ingress/web": counts}});
        let path =
            "/apis/history.orlop.dev/v1alpha1/namespaces/default/routeerrors?routes=Ingress%2Fweb";
        self.0
            .documents
            .insert(format!("{path}&releaseSeconds=10&sinceSeconds=8"), summary);
    }

    fn status(&self) -> AppStatus {
        serde_json::from_value(self.0.get("apps", "shop")["status"].clone()).unwrap()
    }

    fn phases(&self) -> String {
        let revisions = self.status().revisions;
        revisions
            .iter()
            .map(|revision| format!("{} {:?}", revision.number, revision.phase))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Returns status and message of the condition `Ready`.
    fn ready(&self) -> String {
        let ready = self.status().conditions.remove(0);
        format!("{}: {}", ready.status, ready.message)
    }

    /// Returns the Deployments as `NAME:IMAGE`.
    fn images(&self) -> String {
        let show = |deployment: &Value| {
            let image = &deployment["spec"]["template"]["spec"]["containers"][0]["image"];
            format!("{}:{}", text(&deployment["metadata"]["name"]), text(image))
        };
        self.0
            .list("deployments")
            .iter()
            .map(show)
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Lets the pods of a Deployment crash three times.
    fn crash(&mut self, name: &str) {
        for restarts in 0..3 {
            self.0.advance(1);
            let exit = json!({"terminated": {"exitCode": 7, "containerID": "c", "finishedAt": self.0.now.to_string()}});
            let container = json!({"name": "c", "image": "", "imageID": "", "ready": false, "containerID": "c",
                "restartCount": restarts, "lastState": exit, "state": {"waiting": {"reason": "CrashLoopBackOff"}}});
            for mut pod in self
                .0
                .list("pods")
                .into_iter()
                .filter(|pod| pod["metadata"]["labels"]["app"] == name)
            {
                pod["status"]["containerStatuses"] = json!([container]);
                self.0.put("pods", pod);
            }
            self.wait(0);
        }
    }

    /// Makes the pods of a Deployment permanently unready.
    fn break_pods(&mut self, name: &str) {
        for mut pod in self
            .0
            .list("pods")
            .into_iter()
            .filter(|pod| pod["metadata"]["labels"]["app"] == name)
        {
            pod["status"]["conditions"] = json!([{"type": "Ready", "status": "False"}]);
            self.0.put("pods", pod);
        }
        self.wait(0);
    }
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn config(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": value}})
}

fn template(name: &str, image: &str) -> Value {
    json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

fn deployment(name: &str, image: &str, depends_on: &str) -> Value {
    let spec = json!({"replicas": 1, "selector": {"matchLabels": {"app": name}}, "template": template(name, image),
        "strategy": {"type": "RollingUpdate"}});
    let mut deployment = object("apps/v1", "Deployment", name, spec);
    deployment["metadata"]["annotations"] = json!({DEPENDS_ON: depends_on});
    deployment
}

fn web(image: &str) -> Value {
    deployment("web", image, "")
}

#[test]
fn workloads_start_in_order_and_the_revision_is_observed() {
    let mut shop = Shop::new();
    let objects = [
        deployment("web", "v1", "db=healthy"),
        deployment("db", "v1", ""),
        config("c", "1"),
    ];
    shop.write_spec(json!({"objects": objects}));
    shop.0.settle();
    assert_eq!(
        (shop.images().as_str(), shop.0.names("configmaps").as_str()),
        ("db:v1", "c")
    );
    assert_eq!(
        shop.status().workloads[1].message,
        "waiting until db is healthy"
    );
    assert!(
        shop.ready()
            .starts_with("False: revision 1 is being rolled out: Deployment/db: 0 of 1")
    );
    shop.wait(0);
    shop.wait(59);
    assert_eq!(
        (shop.phases().as_str(), shop.ready().as_str()),
        ("1 Observing", "True: revision 1 is ready")
    );
    shop.wait(1);
    assert_eq!(
        (shop.phases().as_str(), shop.images().as_str()),
        ("1 Succeeded", "db:v1 web:v1")
    );
    shop.break_pods("db");
    assert!(
        shop.ready().starts_with("False: Deployment/db: 0 of 1"),
        "{}",
        shop.ready()
    );
}

#[test]
fn changed_workload_is_written_by_the_first_plan_and_alone() {
    let objects = |image| {
        [
            deployment("db", "v1", ""),
            deployment("web", image, "db=healthy"),
            config("c", "1"),
        ]
    };
    let mut shop = Shop::with(&objects("v1"));
    shop.write_spec(json!({"objects": objects("v2")}));
    let plan = shop.0.plan::<AppController>(&Key::new("default", "shop"));
    let names: Vec<_> = plan
        .actions()
        .map(|action| action.write.key().name.chars().take(6).collect::<String>())
        .collect();
    assert_eq!(names, ["shop-2", "shop", "web"]);
}

/// argo-rollouts#1297: a rollback must bring the configuration back.
#[test]
fn missed_deadline_rolls_all_objects_back() {
    let mut shop = Shop::with(&[web("v1"), config("c", "1"), config("removed", "1")]);
    shop.deploy(&[web("unready"), config("c", "2"), config("added", "2")]);
    shop.wait(299);
    assert_eq!(shop.0.names("configmaps"), "added c removed");
    shop.wait(1);
    assert_eq!(
        (shop.phases().as_str(), shop.images().as_str()),
        ("1 Succeeded, 2 RolledBack", "web:v1")
    );
    assert_eq!(shop.0.names("configmaps"), "c removed");
    assert_eq!(shop.0.get("configmaps", "c")["data"]["k"], "1");
    let expected = "RollingBack: revision 2 has failed (NotReady): Deployment/web is not ready after 300 seconds";
    assert!(
        shop.0.log.iter().any(|event| event.starts_with(expected)),
        "{:#?}",
        shop.0.log
    );
    assert!(shop.ready().starts_with("False: revision 2 has failed"));
}

#[test]
fn leader_can_change_after_any_write() {
    for writes in 1..4 {
        let mut shop = Shop::with(&[web("v1"), config("c", "1"), config("removed", "1")]);
        shop.write_spec(
            json!({"objects": [web("unready"), config("c", "2"), config("added", "2")]}),
        );
        for _ in 0..16 {
            shop.0
                .restart_after::<AppController>(&Key::new("default", "shop"), writes);
            shop.serve();
            shop.0.advance(40);
        }
        shop.wait(0);
        assert_eq!(
            (shop.phases().as_str(), shop.images().as_str()),
            ("1 Succeeded, 2 RolledBack", "web:v1")
        );
        assert_eq!(
            (
                shop.0.names("configmaps").as_str(),
                shop.0.list("controllerrevisions").len()
            ),
            ("c removed", 2)
        );
    }
}

#[test]
fn crashes_roll_back_also_those_of_an_unchanged_workload() {
    for name in ["web", "worker"] {
        let mut shop = Shop::with(&[web("v1"), deployment("worker", "v1", "")]);
        shop.deploy(&[web("v2"), deployment("worker", "v1", "")]);
        shop.crash(name);
        let failed = shop.status().revisions.remove(1);
        assert_eq!(
            (failed.phase, failed.reason.as_deref()),
            (Phase::RolledBack, Some("Crashed"))
        );
        assert_eq!(failed.workload, Some(format!("Deployment/{name}")));
        let pod = failed.pod.unwrap();
        assert!(pod.name.starts_with(name), "{pod:?}");
        assert_eq!(
            (pod.restarts, pod.message.as_str()),
            (2, "container c exited with code 7")
        );
    }
}

#[test]
fn workload_that_was_unhealthy_before_is_only_a_warning_unless_it_is_needed() {
    for (depends_on, phase) in [
        ("", Phase::Succeeded),
        ("worker=healthy", Phase::RolledBack),
    ] {
        let objects = |image| {
            [
                deployment("web", image, depends_on),
                deployment("worker", "v1", ""),
            ]
        };
        let mut shop = Shop::with(&objects("v1"));
        shop.break_pods("worker");
        shop.deploy(&objects("v2"));
        shop.crash("worker");
        shop.wait(300);
        let last = shop.status().revisions.remove(1);
        assert_eq!(last.phase, phase);
        assert!(
            last.message
                .unwrap()
                .starts_with("Deployment/worker is not ready")
        );
        assert!(shop.ready().starts_with("False"));
    }
}

#[test]
fn errors_at_the_gateway_roll_back() {
    let ingress = object("networking.k8s.io/v1", "Ingress", "web", json!({}));
    let mut shop = Shop::new();
    shop.deploy(&[web("v1"), ingress.clone()]);
    shop.wait(75);
    assert!(
        shop.status().revisions[0]
            .message
            .as_ref()
            .unwrap()
            .contains("were not observed")
    );
    shop.deploy(&[web("v2"), ingress]);
    shop.fail_requests();
    shop.wait(10);
    assert_eq!(
        shop.status().revisions[1].reason.as_deref(),
        Some("GatewayErrors")
    );
    assert!(
        shop.status()
            .revisions
            .remove(1)
            .pod
            .unwrap()
            .name
            .starts_with("web-")
    );
    assert_eq!(shop.images(), "web:v1");
}

#[test]
fn failure_without_a_fallback_stops_and_a_retry_is_judged_again() {
    let objects = [
        deployment("db", "unready", ""),
        deployment("web", "v1", "db=healthy"),
    ];
    let mut shop = Shop::new();
    shop.deploy(&objects);
    shop.wait(300);
    assert_eq!(
        (shop.phases().as_str(), shop.images().as_str()),
        ("1 Failed", "db:unready")
    );
    assert_eq!(shop.status().workloads[0].state, WorkloadState::Failed);
    shop.deploy_spec(json!({"objects": objects, "retry": 1}));
    shop.wait(299);
    assert_eq!(shop.phases(), "1 Failed, 2 Progressing");
    shop.wait(1);
    assert_eq!(shop.phases(), "1 Failed, 2 Failed");
}

#[test]
fn failure_without_a_fallback_ends_when_the_crashes_do() {
    let mut shop = Shop::new();
    shop.deploy(&[web("v1")]);
    shop.crash("web");
    shop.wait(60);
    assert_eq!(shop.phases(), "1 Failed");

    let mut pod = shop.0.list("pods").remove(0);
    let now = shop.0.now.to_string();
    pod["status"]["conditions"] =
        json!([{"type": "Ready", "status": "True", "lastTransitionTime": now}]);
    let container = &mut pod["status"]["containerStatuses"][0];
    container["restartCount"] = json!(3);
    container["state"] = json!({"running": {"startedAt": now}});
    shop.0.put("pods", pod);
    shop.wait(5);
    assert_eq!(shop.phases(), "1 Failed");

    shop.wait(10);
    assert_eq!(
        (shop.phases().as_str(), shop.status().failure()),
        ("1 Observing", None)
    );
    shop.wait(60);
    assert_eq!(
        (shop.phases().as_str(), shop.ready().as_str()),
        ("1 Succeeded", "True: revision 1 is ready")
    );
}

#[test]
fn rollback_can_be_turned_off() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.deploy_spec(json!({"objects": [web("unready")], "rollout": {"autoRollback": false}}));
    shop.wait(300);
    assert_eq!(
        (shop.phases().as_str(), shop.images().as_str()),
        ("1 Succeeded, 2 Failed", "web:unready")
    );
}

#[test]
fn failed_rollback_is_reported() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.deploy(&[web("unready")]);
    shop.break_pods("web");
    shop.wait(300);
    assert_eq!(shop.phases(), "1 Succeeded, 2 RollingBack");
    shop.wait(300);
    assert!(
        shop.ready()
            .contains("the rollback to revision 1 has failed too; Deployment/web"),
        "{}",
        shop.ready()
    );
}

#[test]
fn changed_controller_revision_is_never_applied() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.deploy(&[web("unready")]);
    let name = shop.status().revisions.remove(0).name;
    shop.0.patch(
        "controllerrevisions",
        &name,
        json!({"data": {"objects": [web("evil")]}}),
    );
    shop.wait(300);
    assert_eq!(
        (shop.phases().as_str(), shop.images().as_str()),
        ("1 Succeeded, 2 Failed", "web:unready")
    );
    assert!(shop.ready().contains("is missing or was changed"));
}

#[test]
fn ten_revisions_are_kept_and_the_fallback_is_one_of_them() {
    let mut shop = Shop::with(&[config("c", "0")]);
    (1..=12).for_each(|value| shop.deploy(&[config("c", &value.to_string())]));
    assert!(
        shop.phases().starts_with("1 Succeeded, 5 Superseded"),
        "{}",
        shop.phases()
    );
    assert_eq!(
        (
            shop.status().revisions.len(),
            shop.0.list("controllerrevisions").len()
        ),
        (MAX_REVISIONS, 10)
    );
}

#[test]
fn step_of_the_clock_changes_no_deadline() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.deploy(&[web("unready")]);
    shop.0.step_wall_clock(100_000);
    shop.wait(299);
    assert_eq!(shop.phases(), "1 Succeeded, 2 Progressing");
    shop.wait(1);
    assert_eq!(shop.phases(), "1 Succeeded, 2 RolledBack");
}

#[test]
fn clock_of_the_previous_leader_delays_no_deadline() {
    let mut shop = Shop::with(&[web("v1")]);
    shop.deploy(&[web("unready")]);
    shop.0.step_wall_clock(-100_000);
    shop.0.restart();
    shop.serve();
    shop.wait(0);
    shop.wait(300);
    assert_eq!(shop.phases(), "1 Succeeded, 2 RolledBack");
}

#[test]
fn idle_deployment_is_ready_and_stays_at_zero() {
    let mut shop = Shop::with(&[web("v1")]);
    let annotations = json!({api_typed::idle::SCALED_TO_ZERO: r#"{"replicas":1,"service":"web"}"#});
    shop.0.patch(
        "deployments",
        "web",
        json!({"metadata": {"annotations": annotations}, "spec": {"replicas": 0}}),
    );
    shop.deploy(&[web("v1"), config("c", "1")]);
    shop.wait(60);
    assert_eq!(shop.phases(), "1 Succeeded, 2 Succeeded");
    assert_eq!(
        shop.status().workloads[0].message,
        "idle; the next request starts it"
    );
}

#[test]
fn settled_app_needs_no_requests() {
    let mut shop = Shop::with(&[web("v1"), config("c", "1")]);
    shop.0.server_available = false;
    assert!(
        shop.0
            .plan::<AppController>(&Key::new("default", "shop"))
            .is_empty()
    );
}
