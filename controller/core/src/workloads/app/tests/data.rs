//! Tests of rollbacks and deadlines of workloads with volumes.

use super::*;

/// Image whose pods start only by [`Shop::set_pods`].
const SLOW: &str = "unready";
const WAY_BACK: &str = "orlop rollout undo app/shop -n default --with-data";

/// Returns a Deployment with a probe that writes to the claim `data`.
pub(super) fn writer(name: &str, image: &str) -> Value {
    let mut writer = deployment(name, image, "");
    writer["spec"]["strategy"]["type"] = json!("Recreate");
    let pod = &mut writer["spec"]["template"]["spec"];
    pod["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    pod["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/data"}]);
    pod["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 1}});
    writer
}

fn db(image: &str, password: &str) -> Value {
    let mut db = writer("db", image);
    db["spec"]["template"]["spec"]["containers"][0]["args"] = json!([password]);
    db
}

fn with_policy(mut workload: Value, policy: &str) -> Value {
    workload["metadata"]["annotations"][app::ROLLBACK] = json!(policy);
    workload
}

/// Returns the workloads, with the Ingress `web` for the workload `backend`.
pub(super) fn with_route(backend: &str, workloads: &[Value]) -> Vec<Value> {
    let service = object(
        "v1",
        "Service",
        "web",
        json!({"selector": {"app": backend}}),
    );
    let spec = json!({"defaultBackend": {"service": {"name": "web"}}});
    let ingress = object("networking.k8s.io/v1", "Ingress", "web", spec);
    workloads
        .iter()
        .cloned()
        .chain([service, ingress])
        .collect()
}

impl Shop {
    /// Reports that the pods of a Deployment run, with this status of the condition `Ready`.
    fn set_pods(&mut self, name: &str, ready: &str) {
        let now = self.0.now.to_string();
        let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": now});
        for mut pod in self.0.list("pods") {
            if pod["metadata"]["labels"]["app"] == name {
                pod["status"] = json!({"phase": "Running", "conditions": [condition]});
                self.0.put("pods", pod);
            }
        }
        self.wait(0);
    }

    /// Lets the deadline pass, and then the time for which a rollback observes a kept image.
    fn miss_deadline(&mut self) {
        self.wait(300);
        self.wait(10);
    }

    fn password(&self) -> String {
        let db = self.0.get("deployments", "db");
        text(&db["spec"]["template"]["spec"]["containers"][0]["args"][0])
    }

    #[track_caller]
    fn assert_runs(&self, phase: Phase, images: &str) {
        let ready = self.ready();
        assert_eq!(self.status().phase, Some(phase), "{ready}");
        assert_eq!(self.images(), images, "{ready}");
        assert_eq!(ready.contains(WAY_BACK), phase == Phase::Failed, "{ready}");
    }
}

#[test]
fn only_the_last_started_image_stays_through_many_rollbacks() {
    let mut shop = Shop::with(&[db("v1", "old"), web("v1")]);
    shop.deploy(&[db("v2", "new"), web(SLOW)]);
    shop.miss_deadline();
    shop.assert_runs(Phase::RolledBack, "db:v2 web:v1");
    assert_eq!(shop.password(), "old");

    // This image never starts, and revision 2 expires meanwhile.
    for attempt in 0..MAX_REVISIONS {
        shop.deploy(&[db(SLOW, &attempt.to_string()), web("v1")]);
        shop.miss_deadline();
        shop.assert_runs(Phase::RolledBack, "db:v2 web:v1");
    }

    // The image has worked, so only the password is to blame.
    shop.deploy(&[db("v2", "wrong"), web("v1")]);
    shop.crash("db");
    shop.assert_runs(Phase::RolledBack, "db:v2 web:v1");
    assert_eq!(shop.password(), "old");
}

#[test]
fn image_of_a_superseded_revision_stays() {
    let mut shop = Shop::with(&[writer("db", "v1")]);
    shop.deploy(&[writer("db", "v2")]);
    shop.deploy(&[writer("db", SLOW)]);
    shop.miss_deadline();
    shop.assert_runs(Phase::RolledBack, "db:v2");
}

#[test]
fn crashes_stop_the_release_if_the_image_stays() {
    let check = |old: Value, new: Value, phase, images| {
        let mut shop = Shop::with(&[old]);
        shop.deploy(&[new]);
        shop.crash("web");
        shop.assert_runs(phase, images);
    };
    let always = with_policy(writer("web", "v2"), "always");
    check(
        writer("web", "v1"),
        writer("web", "v2"),
        Phase::Failed,
        "web:v2",
    );
    check(writer("web", "v1"), always, Phase::RolledBack, "web:v1");
    check(
        web("v1"),
        with_policy(web("v2"), "never"),
        Phase::Failed,
        "web:v2",
    );
    // The old image does not get the new volume.
    check(web("v1"), writer("web", "v2"), Phase::RolledBack, "web:v1");
}

#[test]
fn release_goes_on_when_a_migration_ends_after_the_deadline() {
    let mut shop = Shop::with(&[web("v1"), db("v1", "old")]);
    shop.deploy(&[web(SLOW), db(SLOW, "new")]);
    shop.set_pods("db", "False");
    let pods = shop.0.names("pods");

    shop.miss_deadline();
    shop.assert_runs(Phase::Failed, "db:unready web:unready");
    assert_eq!(shop.0.names("pods"), pods);

    shop.set_pods("db", "True");
    shop.wait(10);
    shop.set_pods("web", "True");
    shop.wait(60);
    shop.assert_runs(Phase::Succeeded, "db:unready web:unready");
}

#[test]
fn rollback_waits_for_a_pod_that_starts_just_as_the_release_fails() {
    let cache = deployment("cache", "v1", "");
    let client = |image| deployment("web", image, "cache");
    let mut shop = Shop::with(&[cache.clone(), db("v1", "old"), client("v1")]);
    shop.deploy(&[cache, db(SLOW, "new"), client("v2")]);
    shop.crash("web");
    shop.set_pods("db", "False");
    shop.wait(100);
    shop.assert_runs(Phase::RollingBack, "cache:v1 db:unready web:v1");

    shop.miss_deadline();
    shop.assert_runs(Phase::Failed, "cache:v1 db:unready web:v1");
    assert_eq!(shop.password(), "new");

    shop.set_pods("db", "True");
    assert_eq!(shop.password(), "old");
    assert_eq!(shop.images(), "cache:v1 db:unready web:v1");
}

#[test]
fn volume_passes_its_image_only_to_the_same_program() {
    let check = |writers: &[Value], phase, images| {
        let mut shop = Shop::with(&[writer("db", "pg:1"), web("v1")]);
        shop.deploy(&[writers, &[web(SLOW)]].concat());
        shop.miss_deadline();
        shop.assert_runs(phase, images);
    };
    check(
        &[writer("sql", "pg:2")],
        Phase::RolledBack,
        "db:pg:2 web:v1",
    );
    check(
        &[writer("sql", "fork:2")],
        Phase::Failed,
        "sql:fork:2 web:unready",
    );
    let with_backup = [writer("db", "pg:1"), writer("backup", "pg:2")];
    check(&with_backup, Phase::RolledBack, "db:pg:1 web:v1");
}

#[test]
fn errors_at_the_gateway_stop_the_release_if_a_rollback_cannot_help() {
    for (backend, web_image, phase, images) in [
        ("db", "v2", Phase::Failed, "db:v2 web:v2"),
        ("web", "v1", Phase::Failed, "db:v2 web:v1"),
        ("web", "v2", Phase::RolledBack, "db:v2 web:v1"),
    ] {
        let mut shop = Shop::new();
        shop.deploy(&with_route(backend, &[writer("db", "v1"), web("v1")]));
        shop.wait(75);

        shop.deploy(&with_route(backend, &[writer("db", "v2"), web(web_image)]));
        shop.fail_requests();
        shop.wait(10);
        shop.assert_runs(phase, images);
    }
}

#[test]
fn exits_count_only_when_the_other_services_have_had_time_to_start() {
    let mut shop = Shop::with(&[deployment("db", "v1", ""), web("v1")]);
    shop.deploy(&[deployment("db", "v2", ""), web("v2")]);
    shop.wait(30);
    shop.crash("web");
    shop.assert_runs(Phase::Observing, "db:v2 web:v2");

    shop.wait(30);
    shop.crash("web");
    shop.assert_runs(Phase::RolledBack, "db:v1 web:v1");
}

#[test]
fn crashing_services_do_not_excuse_each_other() {
    let mut shop = Shop::with(&[deployment("db", "v1", ""), web("v1")]);
    shop.deploy(&[deployment("db", "v2", ""), web("v2")]);
    shop.crash("web");
    shop.crash("db");
    assert_eq!(
        shop.status().revisions[1].reason.as_deref(),
        Some("Crashed")
    );
}

#[test]
fn workload_that_an_earlier_orlop_has_kept_is_not_replaced() {
    let spec =
        |objects: &[Value]| json!({"objects": objects, "rollout": {"adaptiveDeadline": true}});
    let mut shop = Shop::new();
    shop.deploy_spec(spec(&[db("v1", "old")]));
    shop.wait(60);
    shop.deploy_spec(spec(&[db("v2", "new")]));
    let pods = shop.0.names("pods");

    let mut revisions = shop.status().revisions;
    revisions[1].phase = Phase::RolledBack;
    let status = json!({"phase": "RolledBack", "targetRevision": 1, "revisions": revisions,
        "kept": [{"service": "db", "revision": 2}], "startedImages": null});
    shop.0.patch("apps", "shop", json!({"status": status}));
    shop.wait(60);
    assert_eq!(shop.0.names("pods"), pods);

    shop.deploy(&[db(SLOW, "new")]);
    shop.miss_deadline();
    shop.assert_runs(Phase::RolledBack, "db:v2");
}
