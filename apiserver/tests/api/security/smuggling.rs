//! Request smuggling: ambiguous message lengths, forged internal headers, and impersonation of
//! proxied requests.

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::Full;

use super::raw_sockets::{assert_responsive, codes, exchange, user};
use crate::agent::Agent;
use crate::support::{Cluster, POD, cluster_with_pod};

const SMUGGLED: &str = "GET /api/v1/secrets HTTP/1.1\r\nhost: k\r\nconnection: close\r\n\r\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ambiguous_message_lengths_are_rejected() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let post = |lines: &str, body: &str| {
        format!(
            "POST /api/v1/namespaces/default/configmaps HTTP/1.1\r\nhost: k\r\n{lines}\r\n{body}"
        )
    };
    for (lines, body) in [
        ("content-length: 5\r\ncontent-length: 6\r\n", "{}"),
        ("content-length: 5, 6\r\n", "{}"),
        ("content-length: +5\r\n", "{}"),
        ("content-length: 0x5\r\n", "{}"),
        ("content-length: -1\r\n", "{}"),
        ("content-length : 2\r\n", "{}"),
        ("content-length: 99999999999999999999\r\n", "{}"),
        ("transfer-encoding: chunked, identity\r\n", "0\r\n\r\n"),
        ("transfer-encoding: xchunked\r\n", "0\r\n\r\n"),
        ("x: a\r\n folded: b\r\n", ""),
        ("x: a\0b\r\n", ""),
        ("x\0: a\r\n", ""),
        (": a\r\n", ""),
        ("no colon\r\n", ""),
        ("transfer-encoding: chunked\r\n", "ffffffffffffffffff\r\n"),
        ("transfer-encoding: chunked\r\n", "-1\r\n"),
        ("transfer-encoding: chunked\r\n", "2;\n{}\r\n0\r\n\r\nx"),
    ] {
        let responses = exchange(
            &cluster,
            Some(&admin),
            post(lines, &format!("{body}{SMUGGLED}")),
        )
        .await;
        let codes = codes(&responses);
        assert!(
            codes.iter().all(|code| *code >= 400),
            "{lines:?}: {responses}"
        );
        assert!(!responses.contains("SecretList"), "{lines:?}: {responses}");
    }
    // If both a length and chunks are given, the server uses the chunks or rejects the request.
    for lines in [
        "content-length: 4\r\ntransfer-encoding: chunked\r\n",
        "transfer-encoding: chunked\r\ncontent-length: 200\r\n",
    ] {
        let hidden = format!("{:x}\r\n{SMUGGLED}\r\n0\r\n\r\n", SMUGGLED.len());
        let last = "GET /version HTTP/1.1\r\nhost: k\r\nconnection: close\r\n\r\n";
        let responses = exchange(
            &cluster,
            Some(&admin),
            post(lines, &format!("{hidden}{last}")),
        )
        .await;
        assert!(!responses.contains("SecretList"), "{lines:?}: {responses}");
        assert!(
            matches!(codes(&responses)[..], [400] | [400, 200] | []),
            "{lines:?}: {responses}"
        );
    }
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn internal_headers_do_not_authenticate() {
    let cluster = cluster_with_pod().await;
    let unprivileged = user(&cluster, "nobody");
    // The identities of in-process clients and other servers cannot be set over the network.
    for (identity, expected) in [(None, 401), (Some(&unprivileged), 403)] {
        for header in [
            "identity: kubernetes-admin",
            "x-identity: system:masters",
            "orlop-leader-term: kube-system/x 1 y",
            "orlop-session: 1",
            "orlop-node: node-1",
            "grpc-metadata: x",
        ] {
            let request = format!(
                "GET /api/v1/secrets HTTP/1.1\r\nhost: k\r\nconnection: close\r\n{header}\r\n\r\n"
            );
            let response = exchange(&cluster, identity, request).await;
            assert_eq!(codes(&response), [expected], "{header}: {response}");
        }
    }
    // A leader term can only restrict a request, not authorize it.
    let mut admin = cluster.admin_client().await;
    let path = "/api/v1/namespaces/default/configmaps";
    for (leader_term, expected) in [("nonsense", 400), ("kube-system/none 1 me", 409)] {
        let mut request = admin.request(Method::POST, path, r#"{"metadata":{"name":"a"}}"#);
        request
            .headers_mut()
            .insert("orlop-leader-term", HeaderValue::from_static(leader_term));
        assert_eq!(
            admin.send(request).await.status().as_u16(),
            expected,
            "{leader_term}"
        );
    }
    // The gRPC services for servers and agents only accept their certificates.
    for identity in [None, Some(&unprivileged), Some(&cluster.admin())] {
        let mut sender = cluster.http2(identity).await;
        for path in [
            "/orlop.peer.v1.RaftPeer/InstallSnapshot",
            "/orlop.tunnel.v1.Tunnel/Register",
            "/orlop.tunnel.v1.Tunnel/Session",
        ] {
            let request = Request::post(format!("https://k{path}"))
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .header("orlop-session", "1")
                .body(Full::new(Bytes::from_static(&[0, 0, 0, 0, 0])))
                .expect("a request");
            let response = sender.send_request(request).await.expect("an answer");
            let status = response
                .headers()
                .get("grpc-status")
                .map(|status| status.as_bytes().to_vec());
            assert!(status.is_some_and(|status| status != b"0"), "{path}");
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impersonation_applies_to_proxied_requests() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let mut admin = cluster.admin_client().await;
    for path in [
        format!("{POD}/proxy/"),
        "/api/v1/nodes/node-1/proxy/pods".to_owned(),
    ] {
        let mut request = admin.request(Method::GET, &path, "");
        request
            .headers_mut()
            .insert("impersonate-user", HeaderValue::from_static("jane"));
        assert_eq!(
            admin.send(request).await.status(),
            StatusCode::FORBIDDEN,
            "{path}"
        );
    }
    cluster.stop().await;
}
