//! Replacement of the last pod of a service: its requests can end, and new ones wait for its
//! successor.

use std::net::SocketAddr;
use std::time::Duration;

use gateway_core::model::{Config, Protocol, Service, StreamRoute};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::backend::Backend;
use crate::fixture::{
    Client, Gateway, backends, config, connect, exchange, get, http_config, route, service, until,
};

async fn post(path: &'static str) -> (u16, String) {
    let response = Client::http1(connect().await)
        .await
        .post(path, "body")
        .await;
    (response.status().as_u16(), response.into_body())
}

/// Starts a gateway whose service `web` waits for a pod, and sends requests to it. Each task
/// returns status and body.
async fn held_requests(
    count: usize,
    path: &'static str,
) -> (Gateway, Vec<JoinHandle<(u16, String)>>) {
    let gateway = Gateway::start(awaiting_pod()).await;
    let requests: Vec<_> = (0..count).map(|_| tokio::spawn(post(path))).collect();

    until(async || gateway.metric("connections_total").await == Some(count as u64)).await;
    sleep(Duration::from_millis(100)).await;
    assert!(!requests.iter().any(JoinHandle::is_finished));
    (gateway, requests)
}

/// Returns a listener whose backlog is filled by the returned connection, so it drops each SYN.
async fn full_listener() -> (TcpListener, TcpStream) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let listener = socket.listen(0).unwrap();
    let waiting = TcpStream::connect(listener.local_addr().unwrap()).await;
    (listener, waiting.unwrap())
}

/// Returns the number of sockets in the network of the test that are in the state SYN-SENT.
fn connecting_sockets() -> usize {
    let table = std::fs::read_to_string("/proc/thread-self/net/tcp").unwrap();
    table
        .lines()
        .filter(|line| line.split_whitespace().nth(3) == Some("02"))
        .count()
}

/// Returns a configuration in which the service `shop` has taken the place of `web`.
fn renamed(endpoint: SocketAddr) -> Config {
    Config {
        services: [("shop".to_owned(), service(&[endpoint]))].into(),
        ..http_config(route("shop"), &[])
    }
}

fn awaiting_pod() -> Config {
    let web = Service {
        awaits_pod: true,
        ..Service::default()
    };
    config(vec![("", Protocol::Http(vec![route("web")]))], web)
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
    gateway.configure(renamed(backend.address));
    assert_eq!(
        requests.remove(0).await.unwrap(),
        (200, "POST /order body".to_owned())
    );
}

pub async fn held_requests_are_paced_for_a_renamed_service_that_is_already_running() {
    let (gateway, requests) = held_requests(40, "/hang").await;
    let (pod, _waiting) = full_listener().await;
    gateway.configure(renamed(pod.local_addr().unwrap()));

    // Eight requests connect, each with up to two sockets. The table is not read atomically.
    until(async || connecting_sockets() > 8).await;
    assert!(connecting_sockets() < 30);

    // Established connections let the others go on, although no response arrives.
    rustix::net::listen(&pod, 5).unwrap();
    let backend = Backend::on(pod, None);
    until(async || backend.requests().len() == 40).await;
    requests.iter().for_each(JoinHandle::abort);
}

pub async fn held_request_does_not_miss_a_pod_that_is_removed_at_once() {
    let (gateway, mut requests) = held_requests(1, "/order").await;
    let (pod, _waiting) = full_listener().await;
    gateway.configure(http_config(route("web"), &[pod.local_addr().unwrap()]));
    until(async || connecting_sockets() > 0).await;

    gateway.apply(awaiting_pod()).await;
    assert!(gateway.is_busy());

    let _backend = Backend::on(pod, None);
    assert_eq!(requests.remove(0).await.unwrap().0, 200);
    until(async || !gateway.is_busy()).await;
}

pub async fn retried_request_follows_a_renamed_service() {
    let (pod, _waiting) = full_listener().await;
    let gateway = Gateway::start(http_config(route("web"), &[pod.local_addr().unwrap()])).await;
    let request = tokio::spawn(post("/order"));
    until(async || connecting_sockets() > 0).await;
    gateway.apply(awaiting_pod()).await;
    until(async || has_retried(&gateway).await).await;

    let backend = Backend::start().await;
    gateway.configure(renamed(backend.address));
    assert_eq!(request.await.unwrap(), (200, "POST /order body".to_owned()));
}

pub async fn held_request_fails_when_no_pod_is_expected_any_more() {
    let (gateway, mut requests) = held_requests(1, "/order").await;
    gateway.configure(http_config(route("web"), &[]));
    let (status, body) = requests.remove(0).await.unwrap();
    assert!(
        status == 503 && body.contains("no ready endpoints"),
        "{status} {body}"
    );
}

pub async fn removed_endpoint_is_in_use_until_its_response_has_ended() {
    let backend = Backend::start().await;
    let gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    let mut client = Client::http1(connect().await).await;
    let response = client.begin("/hang-in-body", "").await.unwrap();

    gateway.apply(http_config(route("web"), &[])).await;
    assert!(gateway.is_busy());

    // After ten seconds, the endpoint would be released anyway.
    drop((response, client));
    let released = until(async || !gateway.is_busy());
    timeout(Duration::from_secs(5), released).await.unwrap();
}

pub async fn long_poll_does_not_keep_a_removed_endpoint_for_ever() {
    let backend = Backend::start().await;
    let gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    let request = tokio::spawn(post("/hang"));
    until(async || backend.requests().len() == 1).await;

    gateway.apply(awaiting_pod()).await;
    assert!(gateway.is_busy());
    until(async || !gateway.is_busy()).await;
    assert!(!request.is_finished());
    request.abort();
}

pub async fn event_stream_does_not_keep_a_removed_endpoint() {
    let pod = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let gateway = Gateway::start(http_config(route("web"), &[pod.local_addr().unwrap()])).await;
    let mut client = connect().await;
    client
        .write_all(get("a.test", "/").as_bytes())
        .await
        .unwrap();

    let (mut stream, _) = pod.accept().await.unwrap();
    stream.read_u8().await.unwrap();
    let response = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: 1\n\n";
    stream.write_all(response).await.unwrap();
    client.read_u8().await.unwrap();

    gateway.apply(awaiting_pod()).await;
    assert!(!gateway.is_busy());
}

async fn has_retried(gateway: &Gateway) -> bool {
    let metrics = gateway::metrics(gateway.dir().to_owned()).await;
    let mut counters = metrics
        .lines()
        .filter(|line| !line.starts_with('#') && line.contains("retries_total"));
    counters.any(|line| !line.ends_with(" 0"))
}

/// Checks a request whose connection to the last pod is established after that was removed.
async fn check_late_connection(protocol: Protocol) {
    let with_service = |web| config(vec![("", protocol.clone())], web);

    let (full, _waiting) = full_listener().await;
    let address = full.local_addr().unwrap();

    let gateway = Gateway::start(with_service(service(&[address]))).await;
    let request = tokio::spawn(post("/order"));
    until(async || connecting_sockets() > 0).await;
    gateway
        .apply(with_service(Service {
            awaits_pod: true,
            ..Service::default()
        }))
        .await;
    let previous = Backend::on(full, None);
    until(async || request.is_finished() || has_retried(&gateway).await).await;

    let next = Backend::start().await;
    gateway.configure(with_service(service(&[next.address])));
    assert_eq!(request.await.unwrap().0, 200);
    assert_eq!([previous.requests().len(), next.requests().len()], [0, 1]);
}

pub async fn request_that_connects_late_waits_for_the_next_pod() {
    check_late_connection(Protocol::Http(vec![route("web")])).await;
}

pub async fn relay_that_connects_late_waits_for_the_next_pod() {
    let route = StreamRoute {
        name: "web".into(),
        hostnames: Vec::new(),
        backends: backends("web"),
    };
    check_late_connection(Protocol::Tcp(vec![route])).await;
}

/// Sends the body of a request after its endpoint was replaced by `next`. Returns the requests of
/// the removed endpoint.
async fn send_late_body(next: &[SocketAddr]) -> Vec<String> {
    let previous = Backend::start().await;
    let gateway = Gateway::start(http_config(route("web"), &[previous.address])).await;
    let mut client = connect().await;

    // The gateway asks for the body when it has routed the request.
    let head = "POST /order HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\ncontent-length: 4\r\n\
                expect: 100-continue\r\n\r\n";
    client.write_all(head.as_bytes()).await.unwrap();
    client.readable().await.unwrap();
    gateway.apply(http_config(route("web"), next)).await;
    assert!(!gateway.is_busy());

    let response = exchange(client, "body").await;
    assert!(response.contains("HTTP/1.1 200"), "{response}");
    previous.requests()
}

pub async fn request_with_a_late_body_goes_to_the_next_pod() {
    let next = Backend::start().await;
    assert!(send_late_body(&[next.address]).await.is_empty());
    assert_eq!(next.requests(), ["POST /order body"]);
}

pub async fn request_with_a_late_body_goes_to_the_removed_pod_if_no_other_is_expected() {
    assert_eq!(send_late_body(&[]).await, ["POST /order body"]);
}
