//! Tests of the Ingress controller.

mod annotations;

use gateway_core::model::{Filter, Redirect};
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use super::*;
use crate::fake_cluster::FakeCluster;
use crate::framework::plan::{LiveRead, LiveReadResult};
use crate::framework::write::{ObjectRef, RestMapping};
use crate::network::gateway::classes::ClassController;
use crate::network::gateway::test_cluster::{
    self, NODE, config, http_routes, put_certificate, put_service, served,
};

fn cluster() -> FakeCluster {
    let mut cluster = test_cluster::cluster(&[ClassController::NAME, IngressController::NAME]);
    cluster.serve(&[]);
    cluster
}

fn backend(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"number": 80}}})
}

/// Creates an Ingress of the class `orlop`, one second after the previous one.
fn put_ingress(cluster: &mut FakeCluster, name: &str, host: &str, service: &str) {
    let rule = json!({
        "host": host,
        "http": {"paths": [{"pathType": "Prefix", "path": "/", "backend": backend(service)}]},
    });
    cluster.advance(1);
    cluster.put(
        "ingresses",
        json!({"metadata": {"name": name}, "spec": {"ingressClassName": "orlop", "rules": [rule]}}),
    );
}

fn addresses(cluster: &FakeCluster, name: &str) -> Value {
    cluster.get("ingresses", name)["status"]["loadBalancer"]["ingress"].clone()
}

#[test]
fn nothing_is_published_without_an_ingress() {
    let mut cluster = cluster();
    put_certificate(&mut cluster, "default", "unused");
    put_ingress(&mut cluster, "shop", "a.example", "web");
    assert_eq!(
        served(&mut cluster),
        ["0.0.0.0:80 'a.example' shop>default/web:http"]
    );
    assert!(config(&mut cluster).certificates.is_empty());
    assert_eq!(addresses(&cluster, "shop"), json!([{"ip": NODE}]));

    // A deletion is also noticed by a controller that starts later.
    cluster.delete("ingresses", "shop");
    cluster.restart();
    cluster.settle();
    assert_eq!(cluster.names("secrets"), "unused");
}

#[test]
fn ingresses_of_other_controllers_are_left_alone() {
    let mut cluster = cluster();
    put_ingress(&mut cluster, "shop", "a.example", "web");
    cluster.patch(
        "ingresses",
        "shop",
        json!({"spec": {"ingressClassName": null}}),
    );
    assert_eq!(served(&mut cluster).len(), 1);

    // Traefik serves Ingresses without a class even if its class is not the default.
    let traefik = json!({
        "metadata": {"name": "traefik"},
        "spec": {"controller": "traefik.io/ingress-controller"},
    });
    cluster.put("ingressclasses", traefik);
    assert_eq!(
        (served(&mut cluster).len(), addresses(&cluster, "shop")),
        (0, Value::Null)
    );

    let status = json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.1"}]}});
    for (annotation, field) in [
        (None, "traefik"),
        (None, "unknown"),
        (Some("traefik"), "orlop"),
    ] {
        let metadata = json!({"annotations": {CLASS_ANNOTATION: annotation}});
        cluster.patch(
            "ingresses",
            "shop",
            json!({"metadata": metadata, "spec": {"ingressClassName": field}, "status": status}),
        );
        assert_eq!(served(&mut cluster).len(), 0);
        assert_eq!(cluster.get("ingresses", "shop")["status"], status);
    }
}

#[test]
fn ingresses_share_hostnames_and_the_older_comes_first() {
    let mut cluster = cluster();
    cluster.put(
        "ingresses",
        json!({"metadata": {"name": "default"}, "spec": {"defaultBackend": backend("web")}}),
    );
    put_ingress(&mut cluster, "z", "a.example", "web");
    put_ingress(&mut cluster, "y", "a.example", "web");
    put_ingress(&mut cluster, "other", "b.test", "web");
    put_ingress(&mut cluster, "wildcard", "*.example", "web");
    let served: Vec<String> = served(&mut cluster)
        .iter()
        .map(|line| line.replace(">default/web:http", ""))
        .collect();
    let expected = [
        "0.0.0.0:80 '' z y other wildcard default",
        "0.0.0.0:80 '*.example' z y wildcard default",
        "0.0.0.0:80 'a.example' z y wildcard default",
        "0.0.0.0:80 'b.test' other default",
    ];
    assert_eq!(served, expected);
}

#[test]
fn certificate_is_published_only_while_it_is_valid_and_used() {
    let mut cluster = cluster();
    put_ingress(&mut cluster, "shop", "a.example", "web");
    cluster.patch(
        "ingresses",
        "shop",
        json!({"spec": {"tls": [{"hosts": ["a.example"], "secretName": "tls"}]}}),
    );
    assert_eq!(
        served(&mut cluster)[1],
        "0.0.0.0:443 'a.example' [] shop>default/web:http"
    );
    assert_eq!(
        cluster.log,
        ["InvalidConfiguration: Secret default/tls does not exist"]
    );

    for _renewal in 0..2 {
        let certificate = put_certificate(&mut cluster, "default", "tls");
        assert_eq!(
            config(&mut cluster).certificates["default/tls"].chain_pem,
            certificate
        );
    }
    assert_eq!(
        served(&mut cluster)[1],
        "0.0.0.0:443 'a.example' [default/tls] shop>default/web:http"
    );

    for (patch, problem) in [
        (
            json!({"data": {"tls.key": ""}}),
            "has no unencrypted private key in tls.key",
        ),
        (
            json!({"data": {"tls.crt": "eA=="}}),
            "has no valid certificate in tls.crt",
        ),
    ] {
        put_certificate(&mut cluster, "default", "tls");
        cluster.patch("secrets", "tls", patch);
        assert!(config(&mut cluster).certificates.is_empty());
        assert!(
            cluster.log.last().unwrap().contains(problem),
            "{:?}",
            cluster.log
        );
    }
}

#[test]
fn certificate_also_serves_a_hostname_that_its_entry_does_not_list() {
    for (host, is_covered) in [("a.example", true), ("b.example", false)] {
        let mut cluster = cluster();
        put_certificate(&mut cluster, "default", "tls");
        put_ingress(&mut cluster, "shop", host, "web");
        let tls = json!([{"hosts": ["www.example"], "secretName": "tls"}]);
        cluster.patch(
            "ingresses",
            "shop",
            json!({"spec": {"ingressClassName": "nginx", "tls": tls}}),
        );

        let https = format!("0.0.0.0:443 '{host}' [default/tls]");
        assert_eq!(
            served(&mut cluster)
                .iter()
                .any(|line| line.starts_with(&https)),
            is_covered
        );
        let redirect = Filter::Redirect(Redirect::to_https());
        assert_eq!(
            http_routes(&mut cluster)[0].filters.contains(&redirect),
            is_covered
        );

        // The certificates of rcgen expire in the year 4096.
        cluster.now = "4097-01-01T00:00:00Z".parse().unwrap();
        cluster.restart();
        assert!(
            !served(&mut cluster)
                .iter()
                .any(|line| line.starts_with(&https))
        );
    }
}

#[test]
fn failed_reads_withdraw_nothing() {
    let mut cluster = cluster();
    put_ingress(&mut cluster, "shop", "a.example", "web");
    put_certificate(&mut cluster, "default", "tls");
    cluster.patch(
        "ingresses",
        "shop",
        json!({"spec": {"tls": [{"secretName": "tls"}]}}),
    );
    cluster.settle();
    cluster.restart();
    let list = LiveRead::List(RestMapping::of::<Secret>(), "kube-system".into());
    let secret = LiveRead::GetObject(ObjectRef::of::<Secret>(Key::new("default", "tls")));
    let live_reads = [
        (list, LiveReadResult::Listed(Vec::new())),
        (secret.clone(), LiveReadResult::Failed("timeout".into())),
    ]
    .into();
    let mut cx = Context {
        now: cluster.now,
        moment: std::time::Duration::ZERO,
        rng: &mut cluster.rng,
        live_reads: &live_reads,
        failure: None,
    };
    let index = cluster
        .manager
        .controllers()
        .iter()
        .position(|each| each.name == IngressController::NAME)
        .unwrap();
    for _round in 0..2 {
        assert_eq!(
            cluster.manager.plan(index, &only_key()[0], &mut cx),
            Plan::with_live_reads(vec![secret.clone()])
        );
    }
}

#[test]
fn unusable_backend_is_reported_and_affects_only_its_path() {
    let mut cluster = cluster();
    put_ingress(&mut cluster, "good", "a.example", "web");
    put_ingress(&mut cluster, "bad", "a.example", "late");
    assert_eq!(
        served(&mut cluster),
        ["0.0.0.0:80 'a.example' good>default/web:http bad>500"]
    );
    cluster.put(
        "services",
        json!({
            "metadata": {"name": "late"},
            "spec": {"type": "ExternalName", "ports": [{"port": 80}]},
        }),
    );
    assert_eq!(
        served(&mut cluster),
        ["0.0.0.0:80 'a.example' good>default/web:http bad>500"]
    );
    assert!(
        cluster.log[0].ends_with("Service default/late does not exist")
            && cluster.log[1].contains("ExternalName")
    );
    put_service(&mut cluster, "default", "late");
    assert_eq!(
        served(&mut cluster),
        ["0.0.0.0:80 'a.example' good>default/web:http bad>default/late:http"]
    );
}

#[test]
fn annotations_limit_bodies_and_redirect_to_https() {
    let mut cluster = cluster();
    put_ingress(&mut cluster, "shop", "a.example", "web");
    let annotations = json!({"orlop.dev/max-body-size": "2Ki", "orlop.dev/ssl-redirect": "true"});
    cluster.patch(
        "ingresses",
        "shop",
        json!({"metadata": {"annotations": annotations}, "spec": {"tls": [{"secretName": "tls"}]}}),
    );
    let routes = http_routes(&mut cluster);
    assert_eq!(routes[0].filters, [Filter::Redirect(Redirect::to_https())]);
    assert_eq!(routes[0].max_body_bytes, Some(2048));
    assert_eq!(
        served(&mut cluster)[1],
        "0.0.0.0:443 'a.example' [] shop>default/web:http"
    );
}

#[test]
fn oversized_ingress_does_not_affect_others() {
    let mut cluster = cluster();
    let rules: Vec<_> = (0..40)
        .map(|number| json!({"host": format!("h{number}.example")}))
        .collect();
    let spec = json!({
        "ingressClassName": "orlop",
        "rules": rules,
        "tls": vec![json!({"secretName": "a"}); 40],
    });
    cluster.put(
        "ingresses",
        json!({"metadata": {"name": "large"}, "spec": spec}),
    );
    put_ingress(&mut cluster, "shop", "a.example", "web");
    assert_eq!(
        served(&mut cluster),
        ["0.0.0.0:80 'a.example' shop>default/web:http"]
    );
    assert_eq!(addresses(&cluster, "large"), Value::Null);
}

#[test]
fn fragment_does_not_depend_on_other_ingresses() {
    let mut cluster = cluster();
    put_ingress(&mut cluster, "all-hosts", "", "web");
    cluster.settle();
    let before = cluster.list("secrets");
    put_ingress(&mut cluster, "shop", "a.example", "web");
    put_ingress(&mut cluster, "wildcard", "*.example", "web");
    assert_eq!(config(&mut cluster).route_tables["ingress:80"].len(), 3);
    assert!(cluster.list("secrets").contains(&before[0]));
}
