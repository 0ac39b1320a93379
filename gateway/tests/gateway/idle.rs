//! Scale to zero: requests are counted and held, and the agent gets the reports.

use std::net::SocketAddr;
use std::time::Duration;

use gateway::IdleReports;
use gateway_core::error_counts::{self, Query};
use gateway_core::idle::{Phase, Report, Reports, State, Usage};
use gateway_core::model::{Config, Route, Timeouts};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::backend::Backend;
use crate::fixture::{
    Client, Gateway, WebSocket, connect, exchange, get, http_config, route, until,
};

const SERVICE: &str = "shop/web";

fn config(route: Route, (phase, round): (Phase, u64), endpoints: &[SocketAddr]) -> Config {
    let mut config = http_config(route, endpoints);
    config.services.get_mut("web").unwrap().idle_service = Some(SERVICE.into());
    config.idle_services.insert(
        SERVICE.into(),
        State {
            phase,
            round,
            idle_millis: 1000,
            slice_revision: 0,
        },
    );
    config
}

async fn follow_reports(gateway: &Gateway) -> watch::Receiver<Reports> {
    let (sender, reports) = watch::channel(Reports::new());
    let config = gateway.config.borrow().clone();
    let idle = IdleReports::connect(gateway.dir().to_owned(), &config).await;
    tokio::spawn(idle.run(gateway.config.subscribe(), sender));
    reports
}

async fn wait_for(reports: &mut watch::Receiver<Reports>, round: u64, usage: Usage) {
    reports
        .wait_for(|reports| reports.get(SERVICE) == Some(&Report { round, usage }))
        .await
        .unwrap();
}

/// sablier #576 and #713.
pub async fn service_is_idle_only_after_its_last_stream() {
    let backend = Backend::start().await;
    let gateway = Gateway::start(config(
        route("web"),
        (Phase::Running, 1),
        &[backend.address],
    ))
    .await;
    let mut socket = WebSocket::open().await;
    // A connection without a request is no use of the Service.
    let mut client = Client::http1(connect().await).await;
    assert_eq!(client.post("/", "").await.status(), 200);
    let mut reports = follow_reports(&gateway).await;
    sleep(Duration::from_millis(1200)).await;
    assert_eq!(*reports.borrow(), Reports::new());
    socket.assert_works().await;
    drop(socket);
    wait_for(&mut reports, 1, Usage::Idle).await;

    gateway.configure(config(
        route("web"),
        (Phase::Confirming, 2),
        &[backend.address],
    ));
    wait_for(&mut reports, 2, Usage::Holding).await;
    let held = tokio::spawn(async move { client.post("/held", "").await });
    wait_for(&mut reports, 2, Usage::Needed).await;
    assert!(!held.is_finished() && backend.requests().len() == 1);
    gateway.configure(config(
        route("web"),
        (Phase::Running, 3),
        &[backend.address],
    ));
    assert_eq!(held.await.unwrap().status(), 200);
}

/// KEDA http-add-on #854 and #1492.
pub async fn request_at_zero_is_held_until_the_program_listens() {
    let gateway = Gateway::start(config(route("web"), (Phase::Zero, 1), &[])).await;
    let mut reports = follow_reports(&gateway).await;
    let held = tokio::spawn(async {
        Client::http1(connect().await)
            .await
            .post("/order", "body")
            .await
    });
    wait_for(&mut reports, 1, Usage::Needed).await;

    let pod = TcpSocket::new_v4().unwrap();
    pod.bind(([127, 0, 0, 1], 0).into()).unwrap();
    gateway.configure(config(
        route("web"),
        (Phase::Running, 2),
        &[pod.local_addr().unwrap()],
    ));
    reports.wait_for(Reports::is_empty).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    let listener = pod.listen(8).unwrap();
    let backend = Backend::start().await;
    let address = backend.address;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut program = TcpStream::connect(address).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut stream, &mut program).await },
            );
        }
    });
    assert_eq!(held.await.unwrap().status(), 200);
    assert_eq!(backend.requests(), ["POST /order body"]);
}

pub async fn request_is_held_no_longer_than_the_timeout_of_its_route() {
    let timeouts = Timeouts {
        request: Some(Duration::from_millis(100)),
        ..Timeouts::default()
    };
    let _gateway = Gateway::start(config(
        Route {
            timeouts,
            ..route("web")
        },
        (Phase::Zero, 1),
        &[],
    ))
    .await;
    let response = exchange(connect().await, &get("a.test", "/")).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("no pod became ready"),
        "{response}"
    );
}

pub async fn release_probes_start_a_pod_and_do_not_fail_at_zero() {
    let route = Route {
        name: "Ingress/shop/web".into(),
        ..route("web")
    };
    let gateway = Gateway::start(config(route.clone(), (Phase::Zero, 1), &[])).await;
    let mut reports = follow_reports(&gateway).await;
    let probes = async || {
        let routes = vec!["Ingress/web".to_owned()];
        let query = Query {
            namespace: "shop".into(),
            routes,
            observed: 600,
            probe: true,
            ..Query::default()
        };
        let json = gateway::route_errors(
            gateway.dir().to_owned(),
            serde_json::to_string(&query).unwrap(),
        );
        let report: error_counts::Report = serde_json::from_str(&json.await.unwrap()).unwrap();
        report
            .routes
            .get("Ingress/web")
            .map(|counts| counts.during.probes)
    };
    // The process answers before it has its first configuration.
    until(async || probes().await.is_some()).await;
    wait_for(&mut reports, 1, Usage::Needed).await;
    let backend = Backend::start().await;
    gateway.configure(config(route, (Phase::Running, 2), &[backend.address]));
    until(async || probes().await.unwrap().successes > 0).await;
    assert_eq!(probes().await.unwrap().errors, 0);
}
