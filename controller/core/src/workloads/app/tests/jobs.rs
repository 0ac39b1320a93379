//! Tests of when the Jobs of an App run.

use super::*;

fn objects(migration: &str, image: &str) -> [Value; 2] {
    let spec = json!({"template": template("migrate", migration)});
    [
        object("batch/v1", "Job", "migrate", spec),
        deployment("web", image, "migrate=completed"),
    ]
}

impl Shop {
    fn finish(&mut self, job: &str, condition: &str) {
        let condition =
            json!({"type": condition, "status": "True", "message": "too many failures"});
        self.0
            .patch("jobs", job, json!({"status": {"conditions": [condition]}}));
        self.wait(0);
    }

    /// Gives a Job a pod that runs.
    fn start(&mut self, name: &str) {
        let job = self.0.get("jobs", name);
        let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": name,
            "controller": true, "uid": job["metadata"]["uid"]});
        let mut pod = job["spec"]["template"].clone();
        pod["metadata"]["name"] = json!(name);
        pod["metadata"]["ownerReferences"] = json!([owner]);
        self.0.put("pods", pod);
        self.wait(0);

        let container = json!({"name": "c", "ready": true, "state": {"running": {}}});
        self.0.patch(
            "pods",
            name,
            json!({"status": {"containerStatuses": [container]}}),
        );
        self.wait(0);
    }

    fn migrated() -> Self {
        let mut shop = Self::new();
        shop.deploy(&objects("m1", "v1"));
        assert_eq!(shop.images(), "");
        shop.finish("migrate-1", "Complete");
        shop.wait(60);
        assert_eq!(
            (shop.phases().as_str(), shop.images().as_str()),
            ("1 Succeeded", "web:v1")
        );
        shop
    }
}

/// podman-compose#1330 and #1467: a one-shot service ran again.
#[test]
fn job_runs_once_for_each_change_even_if_it_is_deleted() {
    let mut shop = Shop::migrated();
    shop.0.delete("jobs", "migrate-1");
    shop.deploy(&objects("m1", "v2"));
    assert_eq!(
        (shop.0.names("jobs").as_str(), shop.images().as_str()),
        ("", "web:v2")
    );
    shop.deploy(&objects("m2", "v3"));
    shop.deploy(&objects("m2", "v4"));
    assert_eq!(
        (shop.0.names("jobs").as_str(), shop.images().as_str()),
        ("migrate-3", "web:v2")
    );
    shop.finish("migrate-3", "Complete");
    assert_eq!(
        (shop.0.names("jobs").as_str(), shop.images().as_str()),
        ("migrate-3", "web:v4")
    );
}

#[test]
fn failed_job_rolls_back_without_a_run_and_a_retry_runs_it_again() {
    let mut shop = Shop::migrated();
    shop.deploy(&objects("m2", "v2"));
    shop.finish("migrate-2", "Failed");
    assert_eq!(
        (shop.0.names("jobs").as_str(), shop.images().as_str()),
        ("migrate-2", "web:v1")
    );
    let expected = "revision 2 has failed (JobFailed): Job/migrate-2 has failed: too many failures; rolled back";
    assert!(shop.ready().contains(expected), "{}", shop.ready());
    shop.deploy_spec(json!({"objects": objects("m2", "v2"), "retry": 1}));
    assert_eq!(shop.0.names("jobs"), "migrate-3");
}

#[test]
fn neither_rollback_nor_undo_runs_an_earlier_job() {
    let mut shop = Shop::migrated();
    shop.deploy(&objects("m2", "unready"));
    shop.finish("migrate-2", "Complete");
    shop.wait(300);
    assert_eq!(
        (shop.phases().as_str(), shop.0.names("jobs").as_str()),
        ("1 Succeeded, 2 RolledBack", "migrate-2")
    );
    shop.deploy(&objects("m2", "v3"));
    shop.deploy_spec(json!({"objects": objects("m1", "v1"), "rollbackTo": 1}));
    assert_eq!(
        (shop.0.names("jobs").as_str(), shop.images().as_str()),
        ("migrate-2", "web:v1")
    );
}

#[test]
fn changed_job_replaces_one_that_hangs_and_a_deleted_one_has_failed() {
    let mut shop = Shop::migrated();
    shop.deploy(&objects("m2", "v2"));
    shop.deploy(&objects("m3", "v3"));
    assert_eq!(shop.0.names("jobs"), "migrate-3");
    shop.0.delete("jobs", "migrate-3");
    shop.wait(0);
    assert_eq!(
        (shop.0.names("jobs").as_str(), shop.status().phase),
        ("", Some(Phase::RolledBack))
    );
}

#[test]
fn first_revision_goes_on_when_a_job_completes_after_its_deadline() {
    let mut shop = Shop::new();
    shop.deploy(&objects("m1", "v1"));
    shop.wait(300);
    assert_eq!(
        (shop.phases().as_str(), shop.images().as_str()),
        ("1 Failed", "")
    );
    shop.finish("migrate-1", "Complete");
    shop.wait(60);
    assert_eq!(
        (shop.phases().as_str(), shop.images().as_str()),
        ("1 Succeeded", "web:v1")
    );
}

#[test]
fn job_gets_its_ttl_when_its_result_is_recorded() {
    let mut objects = objects("m1", "v1");
    objects[0]["spec"]["ttlSecondsAfterFinished"] = json!(0);
    let mut shop = Shop::new();
    shop.deploy(&objects);
    assert_eq!(
        shop.0.get("jobs", "migrate-1")["spec"]["ttlSecondsAfterFinished"],
        Value::Null
    );
    shop.finish("migrate-1", "Complete");
    assert_eq!(
        shop.0.get("jobs", "migrate-1")["spec"]["ttlSecondsAfterFinished"],
        0
    );
}

#[test]
fn nothing_changes_while_a_job_of_an_earlier_revision_runs() {
    for stops_jobs in [false, true] {
        let mut shop = Shop::migrated();
        shop.deploy(&objects("m2", "v2"));
        shop.start("migrate-2");

        let next = [deployment("other", "v3", ""), config("settings", "3")];
        shop.deploy(&next);
        assert_eq!(shop.images(), "web:v1");
        assert_eq!(shop.0.names("configmaps"), "");
        assert!(shop.ready().ends_with("--stop-jobs"), "{}", shop.ready());

        if stops_jobs {
            shop.deploy_spec(json!({"objects": next, "stopJobs": true}));
        } else {
            shop.finish("migrate-2", "Complete");
        }
        assert_eq!(shop.images(), "other:v3");
        assert_eq!(shop.0.names("jobs"), "");
    }
}

#[test]
fn rollback_deletes_a_job_that_has_not_started() {
    let mut shop = Shop::migrated();
    shop.deploy(&objects("m2", "v2"));

    shop.wait(300);

    assert_eq!(shop.phases(), "1 Succeeded, 2 RolledBack");
    assert_eq!(shop.0.names("jobs"), "");
}

#[test]
fn worker_job_is_replaced_by_a_deployment_and_returns_in_a_rollback() {
    let spec = json!({"template": template("old", "v1")});
    let mut worker = object("batch/v1", "Job", "worker", spec);
    worker["metadata"]["annotations"] = json!({"app.orlop.dev/wait-for": "started"});
    let mut shop = Shop::new();
    shop.deploy(&[worker]);
    shop.start("worker-1");
    shop.wait(60);
    assert_eq!(shop.phases(), "1 Succeeded");

    shop.deploy(&[deployment("worker", "v2", "")]);
    assert_eq!(shop.images(), "worker:v2");
    assert_eq!(shop.0.names("jobs"), "");
    shop.0.delete("pods", "worker-1");

    shop.crash("worker");
    shop.start("worker-1");
    assert_eq!(shop.phases(), "1 Succeeded, 2 RolledBack");
    assert_eq!(shop.images(), "");
}
