//! Exec, attach and logs between a client and a simulated node agent.

use futures::{SinkExt as _, StreamExt as _};
use http::{HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Error, Message, client::IntoClientRequest as _},
};

use crate::agent::{self, Agent};
use crate::support::{Cluster, POD, cluster_with_pod};

pub type Socket = WebSocketStream<tokio_rustls::client::TlsStream<tokio::net::TcpStream>>;

pub async fn socket(
    cluster: &Cluster,
    path: &str,
    protocol: &'static str,
) -> Result<Socket, Error> {
    let stream = cluster.connect(Some(&cluster.admin()), "http/1.1").await;
    let mut request = format!("wss://kubernetes{path}")
        .into_client_request()
        .expect("a request");
    if !protocol.is_empty() {
        request
            .headers_mut()
            .insert("sec-websocket-protocol", HeaderValue::from_static(protocol));
    }
    let (socket, response) = tokio_tungstenite::client_async(request, stream).await?;
    let accepted = response
        .headers()
        .get("sec-websocket-protocol")
        .map(HeaderValue::as_bytes);
    assert_eq!(accepted.unwrap_or_default(), protocol.as_bytes());
    Ok(socket)
}

/// Returns everything that the server sends, by channel.
async fn output(socket: &mut Socket) -> [Vec<u8>; 4] {
    let mut channels: [Vec<u8>; 4] = Default::default();
    while let Some(Ok(message)) = socket.next().await {
        if let Message::Binary(bytes) = message {
            let (channel, data) = bytes.split_first().expect("a channel");
            channels[usize::from(*channel)].extend_from_slice(data);
        }
    }
    channels
}

fn status(channels: &[Vec<u8>; 4]) -> Value {
    serde_json::from_slice(&channels[3]).expect("a Status")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_returns_output_and_exit_code() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    for protocol in ["v4.channel.k8s.io", "v5.channel.k8s.io"] {
        let path = format!("{POD}/exec?command=exit&command=3&stdout=true&stderr=true");
        let mut socket = socket(&cluster, &path, protocol).await.expect("a socket");
        let channels = output(&mut socket).await;
        assert_eq!(
            (&channels[1][..], &channels[2][..]),
            (&b"out\n"[..], &b"err\n"[..])
        );
        let status = status(&channels);
        assert_eq!(
            status["details"]["causes"][0],
            json!({"reason": "ExitCode", "message": "3"}),
            "{status}"
        );
    }
    cluster.stop().await;
}

/// kubectl before 1.34 loses output that arrives before its streams exist.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_waits_until_the_client_reads() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let path = format!("{POD}/exec?command=exit&command=0&stdout=true");
    let mut socket = socket(&cluster, &path, "v5.channel.k8s.io")
        .await
        .expect("a socket");
    let first = socket
        .next()
        .await
        .expect("a message")
        .expect("a connection");
    assert!(first.is_ping(), "{first}");
    assert_eq!(output(&mut socket).await[1], b"out\n");
    cluster.stop().await;
}

/// Some clients name no protocol, like the oldest versions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_protocol_gets_the_oldest_one() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let path = format!("{POD}/exec?command=exit&command=3&stdout=true&stderr=true");
    let channels = output(&mut socket(&cluster, &path, "").await.expect("a socket")).await;
    assert_eq!(channels[1], b"out\n");
    let message = String::from_utf8_lossy(&channels[3]);
    assert_eq!(
        message,
        "command terminated with non-zero exit code: exit status 3"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn v5_clients_can_close_stdin_and_resize_the_terminal() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let path = format!("{POD}/attach?container=main&stdin=true&stdout=true&tty=true");
    let mut socket = socket(&cluster, &path, "v5.channel.k8s.io")
        .await
        .expect("a socket");
    // Some clients send typed input as text messages.
    let binary = |bytes: &'static [u8]| Message::Binary(bytes.into());
    let resize = binary(b"\x04{\"Width\":80,\"Height\":24}");
    for message in [
        binary(b"\x00hello "),
        resize,
        Message::Text("\0world".into()),
        binary(b"\xff\x00"),
    ] {
        socket.send(message).await.expect("sent");
    }
    let channels = output(&mut socket).await;
    assert_eq!(String::from_utf8_lossy(&channels[1]), "hello 80x24\nworld");
    assert_eq!(
        status(&channels),
        json!({"metadata": {}, "status": "Success"})
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failure_to_start_a_command_is_an_http_error() {
    let cluster = cluster_with_pod().await;
    let path = format!("{POD}/exec?command=refuse&stdout=true");
    let check_error = async |expected: u16, message: &str| {
        let Err(Error::Http(response)) = socket(&cluster, &path, "v5.channel.k8s.io").await else {
            panic!("a socket was opened")
        };
        let body =
            String::from_utf8_lossy(response.body().as_deref().unwrap_or_default()).into_owned();
        assert_eq!(response.status().as_u16(), expected, "{body}");
        assert!(body.contains(message), "{body}");
    };
    check_error(502, "error dialing backend").await;
    let _agent = Agent::start(&cluster, "node-1").await;
    check_error(400, "no such command").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_message_arrives_completely() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let path = format!("{POD}/attach?container=main&stdin=true&stdout=true");
    let mut socket = socket(&cluster, &path, "v5.channel.k8s.io")
        .await
        .expect("a socket");
    let mut message = vec![b'x'; 3 << 20];
    message[0] = 0;
    for message in [message, b"\xff\x00".to_vec()] {
        socket
            .send(Message::Binary(message.into()))
            .await
            .expect("sent");
    }
    let channels = output(&mut socket).await;
    assert_eq!(channels[1].len(), (3 << 20) - 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_needs_an_upgrade() {
    let cluster = cluster_with_pod().await;
    let mut admin = cluster.admin_client().await;
    let (status, body) = admin
        .get(&format!("{POD}/exec?command=true&stdout=true"))
        .await;
    assert_eq!(
        (status, &body["message"]),
        (StatusCode::BAD_REQUEST, &"Upgrade request required".into())
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_plain_text_and_end_on_shutdown() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let mut admin = cluster.admin_client().await;
    let response = admin
        .send(admin.request(Method::GET, &format!("{POD}/log?tailLines=3"), ""))
        .await;
    assert_eq!(response.headers()["content-type"], "text/plain");
    let text = response
        .into_body()
        .collect()
        .await
        .expect("a body")
        .to_bytes();
    assert_eq!(text, "line 0\nline 1\nline 2\n");

    let mut followed = admin
        .send(admin.request(
            Method::GET,
            &format!("{POD}/log?follow=true&tailLines=1"),
            "",
        ))
        .await;
    followed.frame().await.expect("a line").expect("a frame");
    cluster.server.shutdown().await;
    while let Some(Ok(_)) = followed.frame().await {}
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_needs_the_certificate_of_its_node() {
    let cluster = Cluster::start().await;
    let mut client = agent::connect(&cluster, "node-1").await;
    let heartbeat = proto::tunnel::Heartbeat {
        node: "node-2".into(),
    };
    let Err(error) = client.register(futures::stream::iter([heartbeat])).await else {
        panic!("the agent was accepted")
    };
    assert_eq!(error.code(), tonic::Code::PermissionDenied);
    assert!(!cluster.server.tunnels().is_connected("node-2"));

    let agent = Agent::start(&cluster, "node-1").await;
    assert!(cluster.server.tunnels().is_connected("node-1"));
    drop(agent);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_sent_over_websockets() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let path = format!("{POD}/log?tailLines=1");
    for (protocol, expected) in [
        ("binary.k8s.io", Message::binary("line 0\n")),
        ("", Message::binary("line 0\n")),
        ("base64.binary.k8s.io", Message::text("bGluZSAwCg==")),
    ] {
        let socket = socket(&cluster, &path, protocol).await.expect("a socket");
        let messages: Vec<Message> = socket
            .take(3)
            .map(|message| message.expect("a message"))
            .collect()
            .await;
        assert!(
            messages[0].is_empty() && messages[1] == expected && messages[2].is_close(),
            "{messages:?}"
        );
    }
    assert!(socket(&cluster, &path, "unknown").await.is_err());
    cluster.stop().await;
}
