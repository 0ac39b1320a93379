//! Tests of releases whose nodes have outages, or pull images.

use api_typed::next_images::{NODE_FEATURE, NextImages, PullResult};

use super::data::{with_route, writer};
use super::*;

const ERRORS: &str = "/apis/history.orlop.dev/v1alpha1/namespaces/default/routeerrors";

impl Shop {
    /// Returns a cluster with the nodes `a` and `b`, in which revision 1 runs on `a`.
    fn on_nodes(objects: &[Value]) -> Self {
        let mut shop = Self::with_settings(&ControllerSettings {
            awaits_nodes: true,
            ..ControllerSettings::default()
        });
        for name in ["a", "b"] {
            let ready = json!({"type": "Ready", "status": "True"});
            let status = json!({"conditions": [ready], "declaredFeatures": [NODE_FEATURE]});
            shop.0.put(
                "nodes",
                json!({"metadata": {"name": name}, "status": status}),
            );
        }
        shop.count_errors(0);
        shop.deploy(objects);
        shop.pass(80, None);
        assert_eq!(shop.phases(), "1 Succeeded");
        shop
    }

    /// Lets time pass, with heartbeats of all nodes except `silent`.
    fn pass(&mut self, seconds: i64, silent: Option<&str>) {
        for _ in 0..seconds / 2 {
            self.0.advance(2);
            self.0.report_heartbeats(silent);
            self.wait(0);
        }
    }

    fn count_errors(&mut self, total: u64) {
        let errors = json!({"total": total, "clients": [[0, total / 2], [1, total / 2]]});
        let routes = json!({"Ingress/web": {"during": {"errors": errors}}});
        let summary = json!({"incomplete": false, "silentNodes": [], "routes": routes});
        self.0.documents.insert(ERRORS.to_owned(), summary);
    }

    fn answer_pull(&mut self, result: &PullResult) {
        let mut pod: Pod = serde_json::from_value(self.0.list("pods").remove(0)).unwrap();
        let answer = NextImages::of(&pod).unwrap().condition(result);
        let conditions = pod.status.as_mut().unwrap().conditions.as_mut().unwrap();
        conditions.push(answer);
        self.0.put("pods", json!(pod));
        self.pass(4, None);
    }

    #[track_caller]
    fn assert_second(&self, phase: &str) {
        assert_eq!(
            self.phases(),
            format!("1 Succeeded, 2 {phase}"),
            "{}",
            self.ready()
        );
    }
}

fn web(image: &str) -> Vec<Value> {
    with_route("web", &[deployment("web", image, "")])
}

#[test]
fn deadline_stands_still_while_a_node_of_the_release_is_silent() {
    let mut shop = Shop::on_nodes(&web("v1"));
    shop.deploy(&web("unready"));
    shop.pass(200, None);
    shop.pass(400, Some("a"));
    assert!(shop.ready().contains("waiting for node a: "));

    shop.pass(90, Some("b"));
    shop.assert_second("Progressing");
    shop.pass(30, Some("b"));
    shop.assert_second("RolledBack");
}

#[test]
fn time_without_reports_does_not_count() {
    for is_restarted in [false, true] {
        let mut shop = Shop::on_nodes(&web("v1"));
        shop.deploy(&web("unready"));
        if is_restarted {
            shop.0.restart();
            shop.serve();
        }
        shop.wait(1000);

        shop.pass(290, None);
        shop.assert_second("Progressing");
        shop.pass(30, None);
        shop.assert_second("RolledBack");
    }
}

#[test]
fn errors_count_only_if_they_outlast_an_outage() {
    for silent in ["a", "b"] {
        for (later_errors, phase) in [(0, "Succeeded"), (60, "RolledBack")] {
            let mut shop = Shop::on_nodes(&web("v1"));
            shop.deploy(&web("v2"));
            shop.pass(10, None);

            // The errors come before the silence is noticed.
            shop.count_errors(60);
            shop.pass(4, None);
            shop.pass(100, Some(silent));
            shop.assert_second("Observing");

            shop.count_errors(later_errors);
            shop.pass(80, None);
            shop.assert_second(phase);
        }
    }
}

#[test]
fn another_node_cannot_excuse_errors_for_ever() {
    let mut shop = Shop::on_nodes(&web("v1"));
    shop.deploy(&web("v2"));
    shop.count_errors(60);
    shop.pass(330, Some("b"));
    shop.assert_second("RolledBack");
}

#[test]
fn crashes_during_an_outage_do_not_count() {
    let mut shop = Shop::on_nodes(&web("v1"));
    shop.deploy(&web("v2"));
    shop.pass(10, Some("a"));
    shop.crash("web");
    shop.pass(4, Some("a"));
    shop.pass(10, None);
    shop.assert_second("Observing");
}

#[test]
fn nothing_is_applied_until_the_image_of_a_writer_is_pulled() {
    let mut shop = Shop::on_nodes(&[writer("db", "v1")]);
    shop.deploy(&[
        writer("db", "v2"),
        deployment("web", "v2", ""),
        config("settings", "2"),
    ]);
    shop.pass(200, None);
    assert!(shop.ready().ends_with("node a is pulling v2"));
    assert_eq!(shop.images(), "db:v1");
    assert!(shop.0.list("configmaps").is_empty());

    shop.answer_pull(&PullResult::Pulled);
    assert_eq!(shop.images(), "db:v2 web:v2");
}

#[test]
fn failed_pull_leaves_the_pod_running() {
    let mut shop = Shop::on_nodes(&[writer("db", "v1")]);
    let uid = shop.0.list("pods")[0]["metadata"]["uid"].clone();
    shop.deploy(&[writer("db", "v2")]);
    shop.answer_pull(&PullResult::Failed("not found".into()));
    shop.pass(310, None);

    shop.assert_second("RolledBack");
    assert!(shop.ready().contains("node a cannot pull v2: not found"));
    let pod: Pod = serde_json::from_value(shop.0.list("pods").remove(0)).unwrap();
    assert_eq!(uid, pod.uid());
    assert_eq!(NextImages::of(&pod), None);
}

#[test]
fn failed_pull_without_the_new_pull_secret_proves_nothing() {
    let mut shop = Shop::on_nodes(&[writer("db", "v1")]);
    let account = json!({"metadata": {"name": "default"}, "imagePullSecrets": [{"name": "login"}]});
    shop.0.put("serviceaccounts", account);
    shop.deploy(&[writer("db", "v2")]);
    shop.answer_pull(&PullResult::Failed("unauthorized".into()));
    assert_eq!(shop.images(), "db:v2");
}

#[test]
fn node_that_answers_no_requests_is_not_asked() {
    let mut shop = Shop::on_nodes(&[writer("db", "v1")]);
    let mut node = shop.0.list("nodes").remove(0);
    node["status"]["declaredFeatures"] = json!([]);
    shop.0.put("nodes", node);
    shop.deploy(&[writer("db", "v2")]);
    assert_eq!(shop.images(), "db:v2");
}
