//! Tests of rollbacks and deadlines of workloads with data.

use super::*;

fn writer(name: &str, image: &str) -> Value {
    let mut writer = deployment(name, image, "");
    writer["spec"]["strategy"]["type"] = json!("Recreate");
    let pod = &mut writer["spec"]["template"]["spec"];
    pod["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
    pod["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/data"}]);
    pod["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 1}});
    writer
}

impl Shop {
    /// Reports that the node has accepted the pods of a Deployment so many seconds ago, and that they run.
    fn report_start(&mut self, name: &str, seconds: i64) {
        let started = crate::framework::time::add_seconds(self.0.now, -seconds).to_string();
        for mut pod in self
            .0
            .list("pods")
            .into_iter()
            .filter(|pod| pod["metadata"]["labels"]["app"] == name)
        {
            pod["status"]["phase"] = json!("Running");
            pod["status"]["startTime"] = json!(started);
            self.0.put("pods", pod);
        }
        self.wait(0);
    }
}

#[test]
fn database_stays_at_its_last_working_revision_through_several_rollbacks() {
    let mut shop = Shop::with(&[writer("db", "v1"), web("v1")]);
    shop.deploy(&[writer("db", "v2"), web("unready")]);
    shop.wait(300);
    shop.wait(10);
    assert_eq!(
        (shop.status().phase, shop.images().as_str()),
        (Some(Phase::RolledBack), "db:v2 web:v1")
    );
    assert!(
        shop.ready()
            .contains("db stays at revision 2, because it has started with its data")
    );

    shop.deploy(&[writer("db", "unready"), web("v1")]);
    shop.wait(300);
    shop.wait(10);
    assert_eq!(
        (shop.status().phase, shop.images().as_str()),
        (Some(Phase::RolledBack), "db:v2 web:v1")
    );
}

#[test]
fn job_without_dependencies_does_not_reach_the_database_that_is_replaced() {
    let job = |image| {
        object(
            "batch/v1",
            "Job",
            "migrate",
            json!({"template": template("migrate", image)}),
        )
    };
    let mut shop = Shop::with(&[writer("db", "v1")]);
    shop.write_spec(json!({"objects": [job("m1"), writer("db", "unready")]}));
    shop.0.settle();
    assert_eq!(shop.0.names("jobs"), "");
    assert_eq!(
        shop.status().workloads[0].message,
        "waiting until the earlier pods of db have stopped"
    );

    shop.wait(0);
    assert_eq!(shop.0.names("jobs"), "migrate-2");
}

#[test]
fn errors_at_the_gateway_roll_back_a_service_that_names_a_database() {
    for (name, value, expected) in [
        ("DATABASE_HOST", "db.shop.svc", "v1"),
        ("DATABASE_URL", "postgres://app:secret@db:5432/app", "v1"),
        ("CACHE", "db:6379", "v1"),
        ("POSTGRES_USER", "db", "v2"),
        ("DATABASE_URL", "postgres://db:secret@elsewhere/db", "v2"),
        ("PGHOST", "app", "v2"),
    ] {
        let objects = |tag: &str| {
            let mut app = writer("app", &format!("cluster.local/shop/app:{tag}"));
            app["spec"]["template"]["spec"]["containers"][0]["env"] =
                json!([{"name": name, "value": value}]);
            [
                app,
                writer("db", "v1"),
                object("networking.k8s.io/v1", "Ingress", "web", json!({})),
            ]
        };
        let mut shop = Shop::new();
        shop.deploy(&objects("v1"));
        shop.wait(75);

        shop.deploy(&objects("v2"));
        shop.fail_requests();
        shop.wait(10);
        assert_eq!(
            shop.status().revisions[1].reason.as_deref(),
            Some("GatewayErrors")
        );
        assert_eq!(
            shop.images(),
            format!("app:cluster.local/shop/app:{expected} db:v1"),
            "{name}={value}"
        );
    }
}

#[test]
fn errors_at_the_gateway_keep_a_built_database_that_names_the_store_of_its_backups() {
    let objects = |tag: &str| {
        let client = |name: &str, address: &str| {
            let mut client = writer(name, &format!("cluster.local/shop/{name}:{tag}"));
            client["spec"]["template"]["spec"]["containers"][0]["env"] =
                json!([{"name": "URL", "value": address}]);
            client
        };
        let ingress = object("networking.k8s.io/v1", "Ingress", "web", json!({}));
        [
            client("app", "db:5432"),
            client("db", "http://store:9000"),
            writer("store", "v1"),
            ingress,
        ]
    };
    let mut shop = Shop::new();
    shop.deploy(&objects("v1"));
    shop.wait(75);

    shop.deploy(&objects("v2"));
    shop.fail_requests();
    shop.wait(10);
    assert_eq!(
        shop.images(),
        "app:cluster.local/shop/app:v1 db:cluster.local/shop/db:v2 store:v1"
    );
}

#[test]
fn workload_with_a_route_gets_a_multiple_of_its_usual_start_time_unless_it_declares_one() {
    for (start_period, expected) in [(None, Phase::RolledBack), (Some("60"), Phase::Progressing)] {
        let spec = |image| {
            let mut web = writer("web", image);
            web["metadata"]["annotations"] = json!({app::START_PERIOD: start_period.unwrap_or("")});
            let service = object("v1", "Service", "web", json!({"selector": {"app": "web"}}));
            let backend = json!({"defaultBackend": {"service": {"name": "web"}}});
            let ingress = object("networking.k8s.io/v1", "Ingress", "web", backend);
            json!({"objects": [web, service, ingress], "rollout": {"adaptiveDeadline": true}})
        };
        let mut shop = Shop::new();
        shop.deploy_spec(spec("v1"));
        shop.report_start("web", 5);
        shop.wait(75);

        shop.deploy_spec(spec("unready"));
        shop.report_start("web", 0);
        shop.wait(19);
        assert_eq!(shop.status().phase, Some(Phase::Progressing));
        shop.wait(1);
        assert_eq!(shop.status().phase, Some(expected));
    }
}
