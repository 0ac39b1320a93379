//! Tests of stopped workloads.

use api_typed::app::{restart, stop};

use super::*;

fn stopped(mut entry: Value) -> Value {
    stop(&mut entry, "stop");
    entry
}

#[test]
fn crashes_of_a_dependent_do_not_undo_a_stop() {
    let db = deployment("db", "v1", "");
    let web = deployment("web", "v1", "db=healthy");
    let mut shop = Shop::with(&[db.clone(), web.clone()]);

    shop.deploy(&[stopped(db.clone()), web.clone()]);
    shop.crash("web");
    shop.wait(60);
    assert_eq!(shop.phases(), "1 Succeeded, 2 Succeeded");
    assert_eq!(shop.0.get("deployments", "db")["spec"]["replicas"], 0);

    shop.deploy(&[db, web]);
    assert_eq!(shop.0.get("deployments", "db")["spec"]["replicas"], 1);
}

#[test]
fn stopped_job_is_deleted_and_does_not_run_until_its_restart() {
    let worker = object(
        "batch/v1",
        "Job",
        "worker",
        json!({"template": template("worker", "v1")}),
    );
    let mut shop = Shop::new();
    shop.deploy(std::slice::from_ref(&worker));
    assert_eq!(shop.0.names("jobs"), "worker-1");

    let mut worker = stopped(worker);
    shop.deploy(std::slice::from_ref(&worker));
    assert_eq!(shop.0.names("jobs"), "");
    shop.wait(60);
    assert_eq!(shop.ready(), "True: revision 2 is ready");

    restart(&mut worker, "now");
    shop.deploy(&[worker]);
    assert_eq!(shop.0.names("jobs"), "worker-3");
}
