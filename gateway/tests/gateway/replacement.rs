//! Replacement of the last pod of a service: its requests can end, and new ones wait for its successor.

use std::time::{Duration, Instant};

use gateway_core::model::{Config, Protocol, Service};
use tokio::net::TcpSocket;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::backend::Backend;
use crate::fixture::{Client, Gateway, config, connect, exchange, get, http_config, route, service, until};

async fn post(path: &'static str) -> (u16, String) {
    let response = Client::http1(connect().await).await.post(path, "body").await;
    (response.status().as_u16(), response.into_body())
}

/// Starts a gateway whose service `web` waits for a pod, and sends requests to it. Each task returns status and body.
async fn held_requests(count: usize, path: &'static str) -> (Gateway, Vec<JoinHandle<(u16, String)>>) {
    let web = Service { awaits_pod: true, ..Service::default() };
    let gateway = Gateway::start(config(vec![("", Protocol::Http(vec![route("web")]))], web)).await;
    let requests: Vec<_> = (0..count).map(|_| tokio::spawn(post(path))).collect();

    until(async || gateway.metric("connections_total").await == Some(count as u64)).await;
    sleep(Duration::from_millis(100)).await;
    assert!(!requests.iter().any(JoinHandle::is_finished));
    (gateway, requests)
}

pub async fn held_requests_reach_the_next_pod_once() {
    let (gateway, requests) = held_requests(20, "/order").await;
    let backend = Backend::start().await;
    gateway.configure(http_config(route("web"), &[backend.address]));
    for request in requests {
        assert_eq!(request.await.unwrap().0, 200);
    }
    assert_eq!(backend.requests().len(), 20);
}

pub async fn held_request_waits_for_a_pod_that_accepts_it_late() {
    let (gateway, mut requests) = held_requests(1, "/order").await;
    let pod = TcpSocket::new_v4().unwrap();
    pod.bind(([127, 0, 0, 1], 0).into()).unwrap();
    gateway.configure(http_config(route("web"), &[pod.local_addr().unwrap()]));

    // New requests are held only in the first ten seconds of the pod.
    sleep(Duration::from_secs(11)).await;
    let _backend = Backend::on(pod.listen(8).unwrap(), None);
    assert_eq!(requests.remove(0).await.unwrap().0, 200);
}

pub async fn held_request_follows_a_renamed_service() {
    let (gateway, mut requests) = held_requests(1, "/order").await;
    let backend = Backend::start().await;
    let services = [("shop".to_owned(), service(&[backend.address]))].into();
    gateway.configure(Config { services, ..http_config(route("shop"), &[]) });
    assert_eq!(requests.remove(0).await.unwrap(), (200, "POST /order body".to_owned()));
}

pub async fn held_requests_are_paced_for_a_renamed_service_that_is_already_running() {
    let (gateway, requests) = held_requests(40, "/hang").await;
    let backend = Backend::start().await;
    let services = [("shop".to_owned(), service(&[backend.address]))].into();

    let renamed = Instant::now();
    gateway.configure(Config { services, ..http_config(route("shop"), &[]) });
    until(async || backend.requests().len() == 40).await;

    // Without responses, the last four requests wait for nine turns of 25 ms.
    assert!(renamed.elapsed() >= Duration::from_millis(225), "{:?}", renamed.elapsed());
    requests.iter().for_each(JoinHandle::abort);
}

pub async fn held_request_fails_when_no_pod_is_expected_any_more() {
    let (gateway, mut requests) = held_requests(1, "/order").await;
    gateway.configure(http_config(route("web"), &[]));
    let (status, body) = requests.remove(0).await.unwrap();
    assert!(status == 503 && body.contains("no ready endpoints"), "{status} {body}");
}

pub async fn removed_endpoint_is_in_use_until_its_response_has_ended() {
    let backend = Backend::start().await;
    let gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    let mut client = Client::http1(connect().await).await;
    let response = client.begin("/hang-in-body", "").await.unwrap();

    gateway.configure(http_config(route("web"), &[]));
    until(async || exchange(connect().await, &get("a.test", "/")).await.starts_with("HTTP/1.1 503")).await;
    let finished = tokio::spawn(gateway::finish_requests(gateway.dir().to_owned()));
    sleep(Duration::from_millis(100)).await;
    assert!(!finished.is_finished());

    drop((response, client));
    timeout(Duration::from_millis(1500), finished).await.unwrap().unwrap();
}
