//! Revokes each kind of identity in each way, while it has each kind of stream open.

use std::net::SocketAddr;
use std::time::Duration;

use admin_types::{bootstrap_token, logins};
use apiserver::pki::{COMPONENT_LIFETIME, CertificateAuthority};
use apiserver::storage_keys::KEYRING;
use apiserver_core::jwt;
use build_protocol::UPGRADE_PROTOCOL;
use futures::future::{LocalBoxFuture, join_all};
use futures::{FutureExt as _, StreamExt as _};
use http::{HeaderValue, Method, StatusCode, header};
use jiff::Timestamp;
use preconditions::timeouts::scaled;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use store::Txn;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use super::raw_sockets::{codes, read_to_end};
use super::tokens::token;
use crate::agent::{self, Agent};
use crate::oidc::{Issuer, cluster_with_issuer};
use crate::proxy::with_running_pod;
use crate::support::{Cluster, POD};

const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const WATCH: &str = "/api/v1/services?watch=1";
const NODE: &str = "/api/v1/nodes/n1";
const BLOB: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";
/// Large enough to be streamed.
const BLOB_SIZE: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Identity {
    User,
    ExpiringUser,
    Login,
    CiLogin,
    Node,
    NodeWithFinalizer,
    Server,
    Token,
    ExpiringToken,
    BoundToken,
    JoinToken,
    IdToken,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Expiry,
    PruneCa,
    PruneTokenKey,
    Delete(&'static str),
    Unbind,
    RevokeLogin,
    ReplaceNode,
    RemoveMember,
}

const ROWS: &[(Identity, Way)] = &[
    (Identity::User, Way::PruneCa),
    (Identity::User, Way::Unbind),
    (Identity::ExpiringUser, Way::Expiry),
    (Identity::Login, Way::RevokeLogin),
    (Identity::Login, Way::PruneCa),
    (Identity::CiLogin, Way::RevokeLogin),
    (Identity::Node, Way::PruneCa),
    (Identity::Node, Way::Delete(NODE)),
    (Identity::Node, Way::ReplaceNode),
    (Identity::NodeWithFinalizer, Way::Delete(NODE)),
    (Identity::Server, Way::PruneCa),
    (Identity::Server, Way::RemoveMember),
    (Identity::Token, Way::PruneTokenKey),
    (
        Identity::Token,
        Way::Delete("/api/v1/namespaces/default/serviceaccounts/robot"),
    ),
    (Identity::ExpiringToken, Way::Expiry),
    (
        Identity::BoundToken,
        Way::Delete("/api/v1/namespaces/default/secrets/binding"),
    ),
    (
        Identity::JoinToken,
        Way::Delete("/api/v1/namespaces/kube-system/secrets/bootstrap-token-aaaaaa"),
    ),
    (Identity::IdToken, Way::Expiry),
    (Identity::IdToken, Way::Unbind),
];

enum Credential {
    /// Certificate and key, both PEM.
    Certificate(String, String),
    Token(String),
}

/// Name of an open stream, and a future that completes when it has ended.
type Stream = (String, LocalBoxFuture<'static, ()>);

impl Credential {
    async fn connect(&self, cluster: &Cluster, protocol: &str) -> TlsStream<TcpStream> {
        match self {
            Credential::Certificate(certificate, key) => {
                cluster.connect_with_key(certificate, key, protocol).await
            }
            Credential::Token(_) => cluster.connect(None, protocol).await,
        }
    }

    fn authorization(&self) -> String {
        match self {
            Credential::Certificate(..) => "none".to_owned(),
            Credential::Token(token) => format!("Bearer {token}"),
        }
    }

    fn request(&self, path: &str) -> String {
        let authorization = self.authorization();
        format!(
            "GET {path} HTTP/1.1\r\nhost: k\r\nconnection: close\r\nauthorization: {authorization}\r\n\r\n"
        )
    }

    async fn open_response(&self, cluster: &Cluster, path: &str) -> Stream {
        self.send(cluster, path, &self.request(path), 200).await
    }

    /// Opens a build that waits for its Dockerfile.
    async fn open_build(&self, cluster: &Cluster) -> Stream {
        let authorization = self.authorization();
        let request = format!(
            "POST /v2/_builds/default HTTP/1.1\r\nhost: k\r\nconnection: upgrade\r\nupgrade: {UPGRADE_PROTOCOL}\r\n\
             authorization: {authorization}\r\n\r\n"
        );
        self.send(cluster, "build", &request, 101).await
    }

    async fn send(&self, cluster: &Cluster, name: &str, request: &str, code: u16) -> Stream {
        let mut stream = self.connect(cluster, "http/1.1").await;
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.expect("a response");
        assert_eq!(
            String::from_utf8_lossy(&status),
            format!("HTTP/1.1 {code}"),
            "{name}"
        );

        (name.to_owned(), read_to_end(stream).map(drop).boxed_local())
    }

    async fn open_websocket(
        &self,
        cluster: &Cluster,
        path: &str,
        protocol: Option<&'static str>,
    ) -> Stream {
        let mut request = format!("wss://kubernetes{path}")
            .into_client_request()
            .expect("a request");
        let headers = request.headers_mut();
        headers.insert(
            header::AUTHORIZATION,
            self.authorization().parse().expect("a header"),
        );
        if let Some(protocol) = protocol {
            headers.insert(
                header::SEC_WEBSOCKET_PROTOCOL,
                HeaderValue::from_static(protocol),
            );
        }
        let stream = self.connect(cluster, "http/1.1").await;
        let (mut socket, _) = tokio_tungstenite::client_async(request, stream)
            .await
            .expect("a WebSocket");

        let ended = async move {
            while let Some(Ok(message)) = socket.next().await {
                if message.is_close() {
                    break;
                }
            }
        };
        (format!("WebSocket {path}"), ended.boxed_local())
    }

    /// Opens a connection that sends nothing.
    async fn open_idle(&self, cluster: &Cluster, protocol: &str) -> Stream {
        let stream = self.connect(cluster, protocol).await;
        (
            format!("connection {protocol}"),
            read_to_end(stream).map(drop).boxed_local(),
        )
    }

    async fn open_tunnel(&self, cluster: &Cluster) -> Stream {
        let client = agent::over(self.connect(cluster, "h2").await).await;
        let (mut requests, heartbeats) = agent::register(client.clone(), "n1").await;

        let ended = async move {
            let _open = (client, heartbeats);
            while let Ok(Some(_)) = requests.message().await {}
        };
        ("tunnel".to_owned(), ended.boxed_local())
    }
}

async fn create(cluster: &Cluster, path: &str, object: &Value) -> Value {
    let (status, response) = cluster.admin_client().await.post(path, object).await;
    assert!(status.is_success(), "{path}: {response}");
    response
}

/// Starts the server of the pod and of the blobs. Its responses never end.
async fn start_backend() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let address = listener.local_addr().expect("an address");
    let respond = |mut stream: TcpStream| async move {
        stream.read_u8().await?;
        let response = format!(
            "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: {BLOB_SIZE}\r\n\r\nfirst"
        );
        stream.write_all(response.as_bytes()).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(stream));
        }
    });
    address
}

/// Creates the repository `shop`, whose blob is on the node of the pod.
async fn create_image(cluster: &Cluster) {
    let images = "/apis/orlop.dev/v1/namespaces/default/images";
    let image = json!({"apiVersion": "orlop.dev/v1", "kind": "Image", "metadata": {"name": "shop"},
        "spec": {"repository": "shop"}});
    create(cluster, images, &image).await;

    let blob =
        json!({"size": BLOB_SIZE, "linkTime": Timestamp::now().to_string(), "holders": ["node-1"]});
    let patch = json!({"status": {"blobs": {BLOB: blob}}});
    let mut admin = cluster.admin_client().await;
    let mut request = admin.request(
        Method::PATCH,
        &format!("{images}/shop/status"),
        patch.to_string(),
    );
    request.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/merge-patch+json"),
    );
    assert_eq!(admin.send(request).await.status(), StatusCode::OK);
}

fn certificate(
    cluster: &Cluster,
    user: &str,
    group: Option<&str>,
    lifetime: Duration,
) -> Credential {
    let issued = cluster
        .ca
        .issue_client(user, group, lifetime)
        .expect("issued");
    Credential::Certificate(issued.cert_pem.clone(), issued.key_pem.as_str().to_owned())
}

/// Adds a signing request to `body`, and posts it as a user in `system:masters`.
async fn request_certificate(
    cluster: &Cluster,
    user: &str,
    path: &str,
    mut body: Value,
) -> Credential {
    let issued = cluster
        .ca
        .issue_client(user, Some("system:masters"), COMPONENT_LIFETIME)
        .expect("issued");
    let key = KeyPair::generate().expect("a key");
    let csr = CertificateParams::default()
        .serialize_request(&key)
        .expect("a request")
        .pem()
        .expect("PEM");
    body["csr"] = csr.into();

    let mut client = cluster.client(Some(&issued)).await;
    let (_, response) = client.post(path, &body).await;
    let certificate = response["certificate"].as_str().expect("a certificate");
    Credential::Certificate(certificate.to_owned(), key.serialize_pem())
}

/// Joins as `n1`, the node of a server: such a node can be replaced while its Node exists.
async fn join(cluster: &Cluster) -> Credential {
    let user = apiserver::node_names::server_node_user("s1");
    request_certificate(
        cluster,
        &user.name,
        admin_types::JOIN_NODE,
        json!({"name": "n1"}),
    )
    .await
}

/// Returns the credential of an identity. If it expires, it does so after `lifetime`.
async fn issue(
    cluster: &Cluster,
    issuer: Option<&Issuer>,
    identity: Identity,
    lifetime: Duration,
) -> Credential {
    match identity {
        Identity::User => certificate(cluster, "jane", None, COMPONENT_LIFETIME),
        Identity::ExpiringUser => certificate(cluster, "jane", None, lifetime),
        Identity::Login | Identity::CiLogin => {
            let namespace = (identity == Identity::CiLogin).then_some("default");
            let request = json!({"name": "ada", "namespace": namespace});
            request_certificate(cluster, "root", logins::CREATE, request).await
        }
        Identity::Node | Identity::NodeWithFinalizer => {
            let credential = join(cluster).await;
            let finalizers = Vec::from_iter(
                (identity == Identity::NodeWithFinalizer).then_some("example.com/stay"),
            );
            create(
                cluster,
                "/api/v1/nodes",
                &json!({"metadata": {"name": "n1", "finalizers": finalizers}}),
            )
            .await;
            credential
        }
        Identity::Server => {
            let member = cluster
                .store
                .add_member("s2", "127.0.0.1:1")
                .await
                .expect("a learner");
            let user = format!("system:orlop:server:{member}");
            certificate(
                cluster,
                &user,
                Some("system:orlop:servers"),
                COMPONENT_LIFETIME,
            )
        }
        Identity::Token => Credential::Token(token(cluster, "robot", &json!({})).await),
        Identity::ExpiringToken => {
            let keys = cluster.ca.signing_keys();
            let mut claims =
                jwt::verify(&keys, &token(cluster, "robot", &json!({})).await).expect("valid");
            claims["exp"] = (Timestamp::now() + lifetime).as_second().into();
            Credential::Token(keys[0].sign(&claims).expect("signed"))
        }
        Identity::BoundToken => {
            create(
                cluster,
                "/api/v1/namespaces/default/secrets",
                &json!({"metadata": {"name": "binding"}}),
            )
            .await;
            let spec = json!({"boundObjectRef": {"kind": "Secret", "apiVersion": "v1", "name": "binding"}});
            Credential::Token(token(cluster, "robot", &spec).await)
        }
        Identity::JoinToken => {
            let data = json!({"token-id": "aaaaaa", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
            let secret = json!({"metadata": {"name": "bootstrap-token-aaaaaa"}, "type": bootstrap_token::SECRET_TYPE, "stringData": data});
            create(cluster, "/api/v1/namespaces/kube-system/secrets", &secret).await;
            Credential::Token("aaaaaa.0123456789abcdef".to_owned())
        }
        Identity::IdToken => {
            let seconds = i64::try_from(lifetime.as_secs()).expect("a short time");
            Credential::Token(issuer.expect("an issuer").token("jane", seconds))
        }
    }
}

async fn open_streams(
    cluster: &Cluster,
    identity: Identity,
    way: Way,
    credential: &Credential,
) -> Vec<Stream> {
    // Idle connections come first, so that the server has identified them when the last response
    // has begun.
    let mut streams = Vec::new();
    if matches!(credential, Credential::Certificate(..)) && way != Way::Unbind {
        streams.push(credential.open_idle(cluster, "http/1.1").await);
        streams.push(credential.open_idle(cluster, "h2").await);
    }
    if matches!(identity, Identity::Node | Identity::NodeWithFinalizer) {
        let relay = std::str::from_utf8(overlay::protocol::ALPN).expect("text");
        streams.push(credential.open_idle(cluster, relay).await);
        streams.push(credential.open_tunnel(cluster).await);
    }
    if identity == Identity::Server {
        streams.push(
            credential
                .open_idle(
                    cluster,
                    std::str::from_utf8(store::PEER_PROTOCOL).expect("text"),
                )
                .await,
        );
    }

    // The registry asks RBAC only at the start. A node gets only the images of its pods.
    if way != Way::Unbind && !matches!(identity, Identity::Node | Identity::NodeWithFinalizer) {
        streams.push(credential.open_build(cluster).await);
        streams.push(
            credential
                .open_response(cluster, &format!("/v2/default/shop/blobs/{BLOB}"))
                .await,
        );
    }

    let exec = format!("{POD}/exec?command=cat&stdin=true&stdout=true");
    let attach = format!("{POD}/attach?container=main&stdin=true&stdout=true");
    let forward = format!("{POD}/portforward?ports=80");
    let channels = Some("v4.channel.k8s.io");
    streams.extend([
        credential.open_response(cluster, WATCH).await,
        credential
            .open_response(cluster, &format!("{POD}/log?follow=true"))
            .await,
        credential
            .open_response(cluster, &format!("{POD}:8080/proxy/events"))
            .await,
        credential.open_websocket(cluster, WATCH, None).await,
        credential.open_websocket(cluster, &exec, channels).await,
        credential.open_websocket(cluster, &attach, channels).await,
        credential.open_websocket(cluster, &forward, channels).await,
    ]);
    streams
}

async fn revoke(cluster: &Cluster, way: Way, lifetime: Duration) {
    let delete = async |path: &str| {
        let (status, response) = cluster
            .admin_client()
            .await
            .text(Method::DELETE, path, "")
            .await;
        assert!(status.is_success(), "{path}: {response}");
    };

    match way {
        Way::Expiry => tokio::time::sleep(lifetime).await,
        // The result of a rotation and a prune, without the time that they take.
        Way::PruneCa | Way::PruneTokenKey => {
            let other = CertificateAuthority::load_or_create(&cluster.dir.path().join("other"))
                .expect("a CA");
            let mut keyring = cluster.ca.keyring();
            if way == Way::PruneCa {
                keyring.ca = other.keyring().ca;
            } else {
                keyring.token_key = other.keyring().token_key;
            }
            let txn = Txn::put(KEYRING, serde_json::to_vec(&keyring).expect("JSON"));
            drop(cluster.store.commit(txn).await.expect("stored"));
        }
        Way::Delete(path) => delete(path).await,
        Way::Unbind => delete(&format!("{BINDINGS}/everyone")).await,
        Way::RevokeLogin => {
            let selector = format!("fieldSelector=type%3D{}", logins::SECRET_TYPE);
            delete(&format!(
                "/api/v1/namespaces/{}/secrets?{selector}",
                logins::NAMESPACE
            ))
            .await;
        }
        Way::ReplaceNode => drop(join(cluster).await),
        Way::RemoveMember => {
            let member = cluster.store.membership().next_member_id() - 1;
            cluster.store.remove_member(member).await.expect("removed");
        }
    }
}

async fn check(identity: Identity, way: Way) {
    let (cluster, issuer) = if identity == Identity::IdToken {
        let (cluster, issuer) = cluster_with_issuer().await;
        (cluster, Some(issuer))
    } else {
        (Cluster::start().await, None)
    };
    let cluster = with_running_pod(cluster).await;
    let _agent = Agent::start_with_backend(&cluster, "node-1", start_backend().await).await;
    create_image(&cluster).await;
    let group = "rbac.authorization.k8s.io";
    let binding = json!({"metadata": {"name": "everyone"},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": group, "kind": "Group", "name": "system:authenticated"}]});
    create(&cluster, BINDINGS, &binding).await;

    // On a busy machine, a credential can expire before its streams are open. The next one then
    // lasts longer.
    let mut lifetime = scaled(Duration::from_secs(if way == Way::Expiry {
        5
    } else {
        600
    }));
    let (credential, mut streams) = loop {
        let too_late = tokio::time::sleep(lifetime / 2);
        let credential = issue(&cluster, issuer.as_deref(), identity, lifetime).await;
        let opened = tokio::select! {
            biased;
            () = too_late, if way == Way::Expiry => None,
            streams = open_streams(&cluster, identity, way, &credential) => Some(streams),
        };
        match opened {
            Some(streams) => break (credential, streams),
            None => lifetime *= 2,
        }
    };
    for (name, ended) in &mut streams {
        assert!(
            ended.now_or_never().is_none(),
            "{identity:?} {way:?}: {name} has ended by itself"
        );
    }

    revoke(&cluster, way, lifetime).await;
    let deadline = Instant::now() + scaled(Duration::from_secs(5));
    for (name, ended) in streams {
        assert!(
            timeout_at(deadline, ended).await.is_ok(),
            "{identity:?} {way:?}: {name} is still open"
        );
    }

    // A new request fails in the handshake, or is refused.
    let mut stream = credential.connect(&cluster, "http/1.1").await;
    let _ = stream
        .write_all(credential.request("/api/v1/services").as_bytes())
        .await;
    let response = read_to_end(stream).await;
    assert!(
        matches!(codes(&response)[..], [] | [401 | 403]),
        "{identity:?} {way:?}: {response}"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_ends_when_it_is_revoked() {
    join_all(ROWS.iter().map(|&(identity, way)| check(identity, way))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_cannot_set_finalizers() {
    let cluster = Cluster::start().await;
    let mut host = cluster.client(Some(&cluster.node_certificate("n1"))).await;
    let held = json!({"metadata": {"name": "n1", "finalizers": ["example.com/stay"]}});

    assert_eq!(
        host.post("/api/v1/nodes", &held).await.0,
        StatusCode::FORBIDDEN
    );
    let (status, mut node) = host
        .post("/api/v1/nodes", &json!({"metadata": {"name": "n1"}}))
        .await;
    assert_eq!(status, StatusCode::CREATED, "{node}");

    node["metadata"]["finalizers"] = held["metadata"]["finalizers"].clone();
    assert_eq!(
        host.json(Method::PUT, NODE, &node).await.0,
        StatusCode::FORBIDDEN
    );
    cluster.stop().await;
}
