//! Protocol upgrades: a connection switches only if both sides agree, and data after a request is
//! never misinterpreted.

use super::raw_sockets::{assert_responsive, codes, exchange, user};
use crate::agent::Agent;
use crate::support::{Cluster, POD, cluster_with_pod};

const NEXT: &str = "GET /version HTTP/1.1\r\nhost: k\r\nconnection: close\r\n\r\n";
const WEBSOCKET: &str = "connection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
    sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\nsec-websocket-protocol: v5.channel.k8s.io\r\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordinary_requests_cannot_upgrade() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let to_http2 = "connection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAoAAA\r\n";
    for upgrade in [WEBSOCKET, to_http2] {
        for path in [
            "/version",
            "/api/v1/namespaces",
            "/healthz",
            "/api/v1/nodes/none/proxy/",
        ] {
            let request = format!("GET {path} HTTP/1.1\r\nhost: k\r\n{upgrade}\r\n{NEXT}");
            let responses = exchange(&cluster, Some(&admin), request).await;
            let codes = codes(&responses);
            assert!(
                codes.len() == 2 && !codes.contains(&101) && codes[1] == 200,
                "{path}: {responses}"
            );
        }
    }
    // An HTTP/1.1 connection cannot become an HTTP/2 connection or a tunnel.
    for start in [
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "CONNECT 127.0.0.1:1 HTTP/1.1\r\nhost: 127.0.0.1:1\r\n\r\n",
    ] {
        let responses = exchange(&cluster, Some(&admin), format!("{start}{NEXT}")).await;
        assert!(
            codes(&responses).first().is_none_or(|code| *code >= 400),
            "{start}: {responses}"
        );
    }
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_after_a_rejected_upgrade_have_the_same_user() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let unprivileged = user(&cluster, "nobody");
    let smuggled = "GET /api/v1/namespaces HTTP/1.1\r\nhost: k\r\nconnection: close\r\n\r\n";
    for path in [
        "exec?command=exit&command=0&stdout=true",
        "portforward?ports=80",
        "proxy/",
    ] {
        let request = format!("GET {POD}/{path} HTTP/1.1\r\nhost: k\r\n{WEBSOCKET}\r\n{smuggled}");
        let responses = exchange(&cluster, Some(&unprivileged), &request).await;
        assert_eq!(codes(&responses), [403, 403], "{path}: {responses}");
    }
    // Repeated upgrades with an unsupported protocol are rejected separately.
    let unknown = WEBSOCKET.replace("v5.channel", "v9.channel");
    let path = format!("{POD}/exec?command=exit&command=0&stdout=true");
    let request = format!("GET {path} HTTP/1.1\r\nhost: k\r\n{unknown}\r\n");
    let responses = exchange(
        &cluster,
        Some(&cluster.admin()),
        format!("{request}{request}{NEXT}"),
    )
    .await;
    assert_eq!(codes(&responses), [400, 400, 200], "{responses}");
    cluster.stop().await;
}
