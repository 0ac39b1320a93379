//! Simulated hosts of the overlay network. The tests of the crate `explain` use this file too.

use std::time::Duration;

use overlay::peers::{PublicKey, Registration};
use overlay::protocol::{ALPN, ToServer, encode_message};
use overlay::status::HostReport;
use preconditions::wait::until;
use rcgen::{CertificateParams, KeyPair};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio_util::task::AbortOnDropHandle;

use crate::support::{Client, Cluster};

pub const JOIN: &str = "/orlop/v1/join/node";

/// Joins as the node of a server, and connects to the relay with a WireGuard key and a report.
pub async fn connect_to_relay(
    cluster: &Cluster,
    server: &str,
    key: u8,
    report: HostReport,
) -> AbortOnDropHandle<()> {
    let user = apiserver::node_names::server_node_user(server);
    let issued = cluster.ca.issue_client(
        &user.name,
        Some("system:masters"),
        Duration::from_secs(3600),
    );
    let pair = KeyPair::generate().expect("a key");
    let csr = CertificateParams::default()
        .serialize_request(&pair)
        .expect("a request")
        .pem()
        .expect("PEM");
    let mut client = cluster.client(Some(&issued.expect("issued"))).await;
    let (_, response) = client
        .post(JOIN, &json!({"name": server, "csr": csr}))
        .await;
    let certificate = response["certificate"].as_str().expect("a certificate");
    let protocol = std::str::from_utf8(ALPN).expect("text");
    let mut stream = cluster
        .connect_with_key(certificate, &pair.serialize_pem(), protocol)
        .await;
    let registration = Registration {
        keys: vec![PublicKey([key; 32])],
        ..Registration::default()
    };
    let mut messages = vec![
        ToServer::Hello {
            version: String::new(),
            protocol: 0,
            relays: true,
        },
        ToServer::Register(registration),
    ];
    // A report counts only once the host is in the peer list.
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            for frame in messages.iter().map(encode_message) {
                let length = u32::try_from(frame.len())
                    .expect("a small frame")
                    .to_be_bytes();
                if stream
                    .write_all(&[&length[..], &frame].concat())
                    .await
                    .and(stream.flush().await)
                    .is_err()
                {
                    return;
                }
            }
            messages = vec![ToServer::Report(report.clone())];
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }))
}

/// Waits until exactly this number of hosts is in the overlay network, and each has reported.
pub async fn wait_for_hosts(admin: &mut Client, count: usize) {
    until("the peer list is updated", async || {
        let status = admin.get(overlay::status::PATH).await.1;
        let hosts = status["hosts"].as_array().expect("hosts");
        hosts.len() == count && hosts.iter().all(|host| host["report"].is_object())
    })
    .await;
}
