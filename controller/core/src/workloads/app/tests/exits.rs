//! Tests of services that exit with status 0.

use api_typed::app::{MAY_COMPLETE, restart};

use super::*;

fn seed(image: &str) -> Value {
    let mut seed = deployment("seed", image, "");
    seed["spec"]["template"]["metadata"]["annotations"] = json!({MAY_COMPLETE: "true"});
    seed
}

impl Shop {
    fn seed_pods(&self) -> Vec<Value> {
        let mut pods = self.0.list("pods");
        pods.retain(|pod| pod["metadata"]["labels"]["app"] == "seed");
        pods
    }

    /// Returns the phases of the pods of `seed`.
    fn seed_phases(&self) -> String {
        let pods = self.seed_pods();
        let mut phases: Vec<String> = pods
            .iter()
            .map(|pod| text(&pod["status"]["phase"]))
            .collect();
        phases.sort();
        phases.join(" ")
    }

    /// Lets one running pod of `seed` exit with status 0.
    fn exit_seed(&mut self) {
        let mut pods = self.seed_pods().into_iter();
        let mut pod = pods
            .find(|pod| pod["status"]["phase"] == "Running")
            .unwrap();
        let ready = json!({"type": "Ready", "status": "False"});
        pod["status"] = json!({"phase": "Succeeded", "conditions": [ready]});
        self.0.put("pods", pod);
        self.wait(0);
    }
}

#[test]
fn service_stays_exited_without_its_pod_until_its_restart() {
    let mut seed = seed("v1");
    let mut shop = Shop::with(&[seed.clone(), deployment("web", "v1", "seed")]);

    shop.exit_seed();
    assert!(shop.status().workloads[0].is_exited());
    assert_eq!(shop.seed_phases(), "Succeeded");

    let name = text(&shop.seed_pods()[0]["metadata"]["name"]);
    shop.0.delete("pods", &name);
    shop.deploy(&[seed.clone(), deployment("web", "v2", "seed")]);
    assert_eq!(shop.ready(), "True: revision 2 is ready");
    assert_eq!(shop.seed_phases(), "");

    restart(&mut seed, "now");
    shop.deploy(&[seed]);
    assert_eq!(shop.seed_phases(), "Running");
    assert!(!shop.status().workloads[0].has_exited_pods);
}

#[test]
fn replica_that_has_exited_is_neither_replaced_nor_missed() {
    let mut seed = seed("v1");
    seed["spec"]["replicas"] = json!(2);
    let mut shop = Shop::with(&[seed]);

    shop.exit_seed();

    assert_eq!(shop.seed_phases(), "Running Succeeded");
    assert_eq!(shop.ready(), "True: revision 1 is ready");
    assert!(shop.status().workloads[0].has_exited_pods);
}

#[test]
fn rollback_starts_an_exited_service_only_if_it_ran_before_the_release() {
    for (had_exited, expected) in [(false, "Running"), (true, "")] {
        let mut shop = Shop::with(&[seed("v1"), web("v1")]);
        if had_exited {
            shop.exit_seed();
        }
        shop.deploy(&[seed("v2"), web("unready")]);
        shop.exit_seed();

        shop.wait(300);

        assert_eq!(shop.phases(), "1 Succeeded, 2 RolledBack");
        assert_eq!(shop.images(), "seed:v1 web:v1");
        assert_eq!(shop.seed_phases(), expected);
    }
}
