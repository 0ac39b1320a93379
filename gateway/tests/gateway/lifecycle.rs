//! Sockets and processes, while the configuration changes and processes end.

use std::cell::Cell;

use gateway_core::model::{Config, Protocol};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::backend::Backend;
use crate::fixture::*;

async fn is_served() -> bool {
    exchange(connect().await, &get("a.test", "/"))
        .await
        .starts_with("HTTP/1.1 200")
}

/// Sends requests until `is_done`, on new connections and on one that stays open. All must succeed.
async fn load(is_done: &Cell<bool>) {
    let mut client = Client::http1(connect().await).await;
    while !is_done.get() {
        assert!(is_served().await);
        let response = client.post("/", "body").await;
        assert_eq!(response.body(), "POST / body");
        if response.headers().contains_key("connection") {
            client = Client::http1(connect().await).await;
        }
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
}

pub async fn process_has_no_privileges_and_runs_only_with_listeners() {
    let gateway = Gateway::start(http_config(route("web"), &[])).await;
    let process = &gateway.processes()[0];
    let status = std::fs::read_to_string(process.join("status")).unwrap();
    for line in [
        "Uid:\t65520\t65520\t65520",
        "Gid:\t65520\t65520\t65520",
        "CapPrm:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
    ] {
        assert!(status.contains(line), "{line} is missing from {status}");
    }
    gateway.configure(Config::default());
    until(async || !process.exists()).await;
    until(async || TcpStream::connect(ADDRESS).await.is_err()).await;
    assert_eq!(gateway.processes().len(), 1);
}

pub async fn port_in_use_is_reported_and_retried() {
    let backend = Backend::start().await;
    let other = TcpSocket::new_v4().unwrap();
    // Even a program that offers to share its port keeps it.
    other.set_reuseport(true).unwrap();
    other.bind("0.0.0.0:80".parse().unwrap()).unwrap();
    let other = other.listen(1).unwrap();
    let mut gateway = Gateway::new(http_config(route("web"), &[backend.address]));
    gateway.start_agent();
    until(async || !gateway.errors.lock().is_empty()).await;
    let message = gateway.errors.lock()[0].to_string();
    assert!(
        message.starts_with("cannot listen on 127.0.0.1:80: the port is in use by "),
        "{message}"
    );
    assert!(message.contains(" (PID "), "{message}");
    assert!(gateway.processes().is_empty());
    drop(other);
    until(async || !gateway.processes().is_empty()).await;
    assert!(is_served().await);
    assert_eq!(gateway.errors.lock().len(), 1);
}

pub async fn waiting_request_leaves_an_unreachable_endpoint() {
    let backend = Backend::start().await;
    let silent = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let lost = silent.local_addr().unwrap();
    let gateway = Gateway::start(http_config(route("web"), &[lost])).await;
    let lose_node = async {
        let connection = silent.accept().await.unwrap();
        let config = http_config(route("web"), &[backend.address]);
        gateway.configure(Config {
            unreachable_addresses: [lost.ip()].into(),
            ..config
        });
        connection
    };
    assert!(tokio::join!(is_served(), lose_node).0);
}

pub async fn endpoint_that_never_responds_is_avoided() {
    let backend = Backend::start().await;
    let stalled = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let endpoints = [stalled.local_addr().unwrap(), backend.address];
    let _gateway = Gateway::start(http_config(route("web"), &endpoints)).await;

    // Round robin would send every second request to the stalled endpoint.
    let receive_request = async || {
        let (connection, _) = stalled.accept().await.unwrap();
        connection.readable().await.unwrap();
    };
    until(async || {
        for _ in 0..5 {
            tokio::select! {
                is_served = is_served() => assert!(is_served),
                () = receive_request() => return false,
            }
        }
        true
    })
    .await;
}

pub async fn wildcard_and_specific_address_share_a_port() {
    let backend = Backend::start().await;
    let mut config = http_config(route("web"), &[backend.address]);
    let gateway = Gateway::start(config.clone()).await;
    let mut open = Client::http1(connect().await).await;
    assert_eq!(open.post("/", "").await.status(), 200);
    let has_status = async |address: &str, status: &str| match TcpStream::connect(address).await {
        Ok(stream) => exchange(stream, &get("a.test", "/"))
            .await
            .starts_with(&format!("HTTP/1.1 {status}")),
        Err(_) => false,
    };
    config.listeners.push(listener(
        "0.0.0.0:80",
        vec![("", Protocol::Http(Vec::new()))],
    ));
    gateway.configure(config.clone());
    until(async || has_status("127.0.0.2:80", "404").await).await;
    // The node does not have the second address.
    for address in ["127.0.0.3:80", "192.0.2.1:80"] {
        config.listeners.push(listener(
            address,
            vec![("", Protocol::Http(vec![route("web")]))],
        ));
    }
    gateway.configure(config);
    until(async || has_status("127.0.0.3:80", "200").await).await;
    assert!(is_served().await && has_status("127.0.0.2:80", "404").await);
    assert_eq!(open.post("/", "").await.status(), 200);
    assert_eq!(*gateway.errors.lock(), []);
}

pub async fn rollouts_drop_no_request_and_no_websocket() {
    let mut pods = vec![Backend::start().await];
    let gateway = Gateway::start(http_config(route("web"), &[pods[0].address])).await;
    let mut websocket = WebSocket::open().await;
    let is_done = Cell::new(false);
    let rollouts = async {
        for port in 1000..1020 {
            let new = Backend::start().await;
            // Stands for a pod that has closed its port before the gateway knows it.
            let stopped = ([127, 0, 0, 1], port).into();
            gateway.configure(http_config(route("web"), &[stopped, new.address]));
            until(async || new.requests().len() > 10).await;
            pods.push(new);
            websocket.assert_works().await;
        }
        is_done.set(true);
    };
    tokio::join!(rollouts, load(&is_done), load(&is_done));
    assert!(gateway.metric(r#"retries_total{route="web"}"#).await > Some(0));
    assert_eq!(gateway.processes().len(), 1);
}

pub async fn crash_refuses_no_connection() {
    let backend = Backend::start().await;
    let gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    for crash in 0..3 {
        assert!(is_served().await);
        gateway.kill_processes();
        until(async || !gateway.processes()[crash].exists()).await;
    }
    assert!(is_served().await);
    assert_eq!(gateway.processes().len(), 4);
}

pub async fn next_agent_adopts_or_replaces_the_process() {
    let first = Backend::start().await;
    let second = Backend::start().await;
    let mut gateway = Gateway::start(http_config(route("web"), &[first.address])).await;
    let mut websocket = WebSocket::open().await;
    let is_done = Cell::new(false);
    let restarts = async {
        gateway.stop_agent().await;
        assert!(is_served().await);
        gateway.configure(http_config(route("web"), &[second.address]));
        gateway.start_agent();
        until(async || !second.requests().is_empty()).await;
        assert_eq!(gateway.processes().len(), 1);

        // Another executable has the same effect as other options.
        gateway.stop_agent().await;
        gateway.options.memory_limit += 1;
        gateway.start_agent();
        let old_socket = gateway
            .dir()
            .join("gateway")
            .join(gateway.processes()[0].file_name().unwrap());
        until(async || !old_socket.exists()).await;
        assert_eq!(
            gateway.metric("memory_limit_bytes").await,
            Some(gateway.options.memory_limit)
        );
        websocket.assert_works().await;
        drop(websocket);
        until(async || !gateway.processes()[0].exists()).await;
        is_done.set(true);
    };
    tokio::join!(restarts, load(&is_done));
    assert_eq!(*gateway.errors.lock(), []);
}
