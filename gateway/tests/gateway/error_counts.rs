//! Counts of errors for automatic rollbacks and explanations, and probes.

use gateway_core::error_counts::failures::Scope;
use gateway_core::error_counts::probe::PROBES_PER_ROUND;
use gateway_core::error_counts::{Query, Report, RouteCounts, Tally};
use gateway_core::model::Route;

use crate::backend::Backend;
use crate::fixture::{Gateway, connect_from, exchange, get, http_config, route, until};

pub async fn errors_are_counted_by_client_and_probes_carry_nothing_of_them() {
    let backend = Backend::start().await;
    let route = Route {
        name: "Ingress/shop/web".into(),
        max_body_bytes: Some(1),
        ..route("web")
    };
    let gateway = Gateway::start(http_config(route.clone(), &[backend.address])).await;
    let too_large =
        "POST / HTTP/1.1\r\nhost: a.test\r\ncontent-length: 2\r\nconnection: close\r\n\r\nab";
    for (host, request) in [
        (2, get("a.test", "/")),
        (3, get("a.test", "/fail-once")),
        (3, too_large.into()),
    ] {
        exchange(connect_from(host).await, &request).await;
    }
    let ask = async |namespace: &str, probe: bool| -> Option<RouteCounts> {
        let routes = vec!["Ingress/web".to_owned()];
        let query = Query {
            namespace: namespace.into(),
            routes,
            observed: 600,
            probe,
            ..Query::default()
        };
        let json = gateway::route_errors(
            gateway.dir().to_owned(),
            serde_json::to_string(&query).unwrap(),
        );
        let mut report: Report = serde_json::from_str(&json.await.unwrap()).unwrap();
        assert!(
            report.restarted,
            "the process is younger than the observation"
        );
        report.routes.remove("Ingress/web")
    };
    let during = async || ask("shop", false).await.unwrap().during;
    until(async || during().await.total().requests() == 2).await;
    assert_eq!(ask("other", true).await, None);
    let counts = during().await;
    assert_eq!(
        counts.total(),
        Tally {
            successes: 1,
            errors: 1
        }
    );
    assert_eq!(
        counts.errors.largest(),
        Some(std::net::IpAddr::from([127, 0, 0, 3]).into())
    );
    assert_eq!(
        counts.probed_path,
        Tally {
            successes: 1,
            errors: 0
        }
    );

    // The second query comes too early for another round.
    ask("shop", true).await;
    ask("shop", true).await;
    until(async || during().await.probes.successes >= 3).await;
    gateway.configure(http_config(route, &[]));
    until(async || during().await.probes.requests() >= PROBES_PER_ROUND).await;
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    let counts = during().await;
    assert!(
        counts.probes.errors > 0 && counts.probes.requests() == PROBES_PER_ROUND,
        "{counts:?}"
    );
    assert_eq!(counts.total().requests(), 2);
    assert!(backend.requests()[2..].iter().all(|line| line == "GET / "));
}

pub async fn lasting_failures_are_reported_until_they_end() {
    let backend = Backend::start().await;
    let gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    let scopes_after = async |path: &str| -> Vec<Scope> {
        for _ in 0..3 {
            exchange(connect_from(2).await, &get("a.test", path)).await;
        }
        gateway
            .failures()
            .await
            .series
            .into_iter()
            .map(|series| series.scope)
            .collect()
    };

    let failing = [
        Scope::Service,
        Scope::Endpoint(backend.address),
        Scope::Path("/fail".into()),
    ];
    assert_eq!(scopes_after("/fail").await, failing);
    assert_eq!(scopes_after("/").await, [Scope::Path("/fail".into())]);
    assert!(
        scopes_after("/loop")
            .await
            .contains(&Scope::Loop("/loop".into()))
    );
}
