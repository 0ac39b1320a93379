//! Hosts that join as a node: certificate renewal, and joining again after the Node was deleted.

use std::time::{Duration, SystemTime};

use admin_types::{JOIN_SERVER, NODE_BOOTSTRAPPERS, SERVER_BOOTSTRAPPERS, bootstrap_token};
use http::{Method, StatusCode};
use overlay::status::{HostReport, ServerReport};
use preconditions::wait::until;
use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair};
use serde_json::{Value, json};

use crate::relay_client::{JOIN, connect_to_relay, wait_for_hosts};
use crate::support::{Client, Cluster};

const NODE: &str = "/api/v1/nodes/n1";
const RENEW: &str = "/orlop/v1/certificate";

/// Joins as `n1`, or renews the certificate. Returns the status, the response and a client with the
/// certificate.
async fn certificate(
    cluster: &Cluster,
    client: &mut Client,
    path: &str,
) -> (StatusCode, Value, Option<Client>) {
    let key = KeyPair::generate().expect("a key");
    let request = CertificateParams::default()
        .serialize_request(&key)
        .expect("a request");
    let body = json!({"name": "n1", "csr": request.pem().expect("PEM")});
    let (status, response) = client.post(path, &body).await;
    let client = match response["certificate"].as_str() {
        Some(certificate) => Some(
            cluster
                .client_with_key(certificate, &key.serialize_pem())
                .await,
        ),
        None => None,
    };
    (status, response, client)
}

async fn register(client: &mut Client) -> (StatusCode, Value) {
    client
        .post(
            "/api/v1/nodes",
            &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}}),
        )
        .await
}

fn assert_must_join(status: StatusCode, response: &Value) {
    assert_eq!(status, StatusCode::FORBIDDEN, "{response}");
    let message = response["message"].as_str().unwrap_or_default();
    assert!(
        message.contains("the Node of this host was deleted; restart the agent with --join"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_joins_again_after_its_node_was_deleted() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let (status, response, host) = certificate(&cluster, &mut admin, JOIN).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let mut host = host.expect("a certificate");
    let (status, response, _) = certificate(&cluster, &mut host, RENEW).await;
    assert_must_join(status, &response);
    let (status, node) = register(&mut host).await;
    assert_eq!(status, StatusCode::CREATED, "{node}");
    let (status, response, renewed) = certificate(&cluster, &mut host, RENEW).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let mut host = renewed.expect("a certificate");
    let (status, response, _) = certificate(&cluster, &mut host, RENEW).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let (status, response, _) = certificate(&cluster, &mut admin, JOIN).await;
    assert_eq!(status, StatusCode::CONFLICT, "{response}");

    assert_eq!(admin.text(Method::DELETE, NODE, "").await.0, StatusCode::OK);
    let mut host = cluster.reconnect(&host).await;
    let (status, response, _) = certificate(&cluster, &mut host, RENEW).await;
    assert_must_join(status, &response);
    let (status, response) = host.get("/api/v1/services").await;
    assert_must_join(status, &response);
    let (status, response) = register(&mut host).await;
    assert_must_join(status, &response);
    // The agent must see that its pods were deleted, and stop them.
    let (status, pods) = host
        .get("/api/v1/pods?fieldSelector=spec.nodeName%3Dn1")
        .await;
    assert_eq!(status, StatusCode::OK, "{pods}");

    // Another host takes the name.
    let (status, response, other) = certificate(&cluster, &mut admin, JOIN).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let mut other = other.expect("a certificate");
    let (status, node) = register(&mut other).await;
    assert_eq!(status, StatusCode::CREATED, "{node}");
    let mut host = cluster.reconnect(&host).await;
    let (status, error) = host.get(NODE).await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{error}");
    let message = error["message"].as_str().unwrap_or_default();
    assert!(
        message.contains("another host has joined as this node"),
        "{message}"
    );
    assert_eq!(
        certificate(&cluster, &mut host, RENEW).await.0,
        StatusCode::FORBIDDEN
    );
    assert_eq!(
        certificate(&cluster, &mut other, RENEW).await.0,
        StatusCode::OK
    );
    cluster.stop().await;
}

/// Agents of local clusters have certificates without UID.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_without_uid_gets_one_when_it_is_renewed() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let mut host = cluster.client(Some(&cluster.node_certificate("n1"))).await;
    for _ in 0..2 {
        assert_eq!(register(&mut host).await.0, StatusCode::CREATED);
        assert_eq!(admin.text(Method::DELETE, NODE, "").await.0, StatusCode::OK);
    }
    let (status, response, _) = certificate(&cluster, &mut host, RENEW).await;
    assert_must_join(status, &response);
    assert_eq!(register(&mut host).await.0, StatusCode::CREATED);
    // The response to the first request could be lost.
    let (status, response, _) = certificate(&cluster, &mut host, RENEW).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let (status, response, renewed) = certificate(&cluster, &mut host, RENEW).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let mut renewed = renewed.expect("a certificate");
    assert_eq!(
        certificate(&cluster, &mut renewed, RENEW).await.0,
        StatusCode::OK
    );
    assert_eq!(admin.text(Method::DELETE, NODE, "").await.0, StatusCode::OK);
    let (status, response) = register(&mut cluster.reconnect(&renewed).await).await;
    assert_must_join(status, &response);
    cluster.stop().await;
}

/// Joins as `n1` or renews the certificate, and returns the new key.
async fn certify(client: &mut Client, path: &str) -> KeyPair {
    let key = KeyPair::generate().expect("a key");
    let request = CertificateParams::default()
        .serialize_request(&key)
        .expect("a request");
    let (status, response) = client
        .post(
            path,
            &json!({"name": "n1", "csr": request.pem().expect("PEM")}),
        )
        .await;
    assert_eq!(status, StatusCode::OK, "{response}");
    key
}

/// Connects as the host `uid` with a certificate that is valid for a day from `start`.
async fn connect(cluster: &Cluster, uid: &str, key: &KeyPair, start: SystemTime) -> Client {
    let ca = cluster.ca.keyring().ca.current;
    let issuer =
        Issuer::from_ca_cert_pem(&ca.certificate, KeyPair::from_pem(&ca.key).expect("a key"));
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "system:nodes");
    params
        .distinguished_name
        .push(DnType::CommonName, "system:node:n1");
    params
        .distinguished_name
        .push(DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]), uid);
    params.not_before = start.into();
    params.not_after = (start + Duration::from_secs(86_400)).into();
    let certificate = params
        .signed_by(key, &issuer.expect("the CA"))
        .expect("signed");
    cluster
        .client_with_key(&certificate.pem(), &key.serialize_pem())
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_allows_only_the_renewal_and_only_with_the_current_key() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let now = SystemTime::now() - Duration::from_secs(60);
    let weeks = Duration::from_secs(35 * 86_400);
    let first = certify(&mut admin, JOIN).await;
    let claim = cluster
        .store
        .snapshot()
        .get(b"/claims/nodename/n1")
        .expect("a claim")
        .value();
    let uid = std::str::from_utf8(&claim).expect("a UID");
    assert_eq!(
        register(&mut connect(&cluster, uid, &first, now).await)
            .await
            .0,
        StatusCode::CREATED
    );
    assert_eq!(
        connect(&cluster, uid, &first, now + weeks)
            .await
            .get(NODE)
            .await
            .0,
        StatusCode::OK
    );

    let mut expired = connect(&cluster, uid, &first, now - weeks).await;
    let (status, error) = expired.get(NODE).await;
    assert_eq!(status, StatusCode::UNAUTHORIZED, "{error}");
    assert!(
        error["message"]
            .as_str()
            .is_some_and(|message| message.contains("the server's clock")),
        "{error}"
    );
    // The response to the first renewal could be lost.
    let lost = certify(&mut expired, RENEW).await;
    let second = certify(&mut expired, RENEW).await;
    let mut host = connect(&cluster, uid, &second, now).await;
    assert_eq!(host.get(NODE).await.0, StatusCode::OK);
    until("the use of the key is recorded", async || {
        let snapshot = cluster.store.snapshot();
        let keys = snapshot
            .get(b"/claims/nodekey/n1")
            .expect("the keys")
            .value();
        serde_json::from_slice::<Value>(&keys).expect("JSON")["next"].is_null()
    })
    .await;
    for (key, start) in [
        (&first, now - weeks),
        (&first, now + weeks),
        (&lost, now - weeks),
    ] {
        let mut stale = connect(&cluster, uid, key, start).await;
        assert_eq!(
            certificate(&cluster, &mut stale, RENEW).await.0,
            StatusCode::FORBIDDEN
        );
    }

    assert_eq!(admin.text(Method::DELETE, NODE, "").await.0, StatusCode::OK);
    let mut deleted = connect(&cluster, uid, &second, now - weeks).await;
    assert_eq!(
        certificate(&cluster, &mut deleted, RENEW).await.0,
        StatusCode::FORBIDDEN
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_server_takes_over_only_its_own_node() {
    let cluster = Cluster::start().await;
    let join_as = async |server: &str| {
        let user = apiserver::node_names::server_node_user(server);
        let issued = cluster.ca.issue_client(
            &user.name,
            Some("system:masters"),
            Duration::from_secs(3600),
        );
        certificate(
            &cluster,
            &mut cluster.client(Some(&issued.expect("issued"))).await,
            JOIN,
        )
        .await
    };
    let mut before = join_as("s1").await.2.expect("a certificate");
    assert_eq!(register(&mut before).await.0, StatusCode::CREATED);
    assert_eq!(join_as("s2").await.0, StatusCode::CONFLICT);
    let mut restored = join_as("s1").await.2.expect("a certificate");
    assert_eq!(
        certificate(&cluster, &mut restored, RENEW).await.0,
        StatusCode::OK
    );
    let mut before = cluster.reconnect(&before).await;
    assert!(
        certificate(&cluster, &mut before, RENEW)
            .await
            .0
            .is_client_error(),
        "the previous host is rejected"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn annotated_node_passes_only_to_the_server_of_its_name() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let join_as = async |server: &str| {
        let user = apiserver::node_names::server_node_user(server);
        let issued = cluster.ca.issue_client(
            &user.name,
            Some("system:masters"),
            Duration::from_secs(3600),
        );
        certificate(
            &cluster,
            &mut cluster.client(Some(&issued.expect("issued"))).await,
            JOIN,
        )
        .await
    };
    let node = |metadata: Value| json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata});
    let labelled = node(json!({"name": "n1", "labels": {"disk": "ssd"}}));

    let mut agent = certificate(&cluster, &mut admin, JOIN)
        .await
        .2
        .expect("a certificate");
    assert_eq!(
        agent.post("/api/v1/nodes", &labelled).await.1["metadata"]["labels"],
        json!({"disk": "ssd"})
    );
    assert_eq!(join_as("n1").await.0, StatusCode::CONFLICT);
    assert_eq!(admin.text(Method::DELETE, NODE, "").await.0, StatusCode::OK);

    let mut agent = certificate(&cluster, &mut admin, JOIN)
        .await
        .2
        .expect("a certificate");
    let annotated = node(json!({"name": "n1", "annotations": {"orlop.dev/promote-to-server": ""}}));
    assert_eq!(
        agent.post("/api/v1/nodes", &annotated).await.0,
        StatusCode::FORBIDDEN
    );
    assert_eq!(
        admin.post("/api/v1/nodes", &annotated).await.0,
        StatusCode::CREATED
    );
    assert_eq!(
        certificate(&cluster, &mut admin, JOIN).await.0,
        StatusCode::CONFLICT
    );
    assert_eq!(join_as("s1").await.0, StatusCode::CONFLICT);
    assert_eq!(join_as("n1").await.0, StatusCode::OK);
    assert_eq!(admin.text(Method::DELETE, NODE, "").await.0, StatusCode::OK);

    // Only the Node of a server is created with a role.
    let mut server = join_as("n1").await.2.expect("a certificate");
    let created = server.post("/api/v1/nodes", &labelled).await.1;
    assert_eq!(
        created["metadata"]["labels"]["node-role.kubernetes.io/control-plane"], "",
        "{created}"
    );
    cluster.stop().await;
}

async fn cluster_with_overlay() -> Cluster {
    Cluster::start_with(|options| {
        options.overlay.overlay_cidrs = vec!["10.243.0.0/16".parse().unwrap()]
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_a_member_needs_is_deleted_only_after_the_member() {
    let cluster = cluster_with_overlay().await;
    let mut admin = cluster.admin_client().await;
    cluster
        .store
        .add_member("public", "127.0.0.1:2")
        .await
        .expect("a learner");
    let member = cluster
        .store
        .add_member("n1", "127.0.0.1:1")
        .await
        .expect("a learner");
    let report = |name: &str, through_overlay| HostReport {
        servers: vec![ServerReport {
            name: name.to_owned(),
            address: Some(String::new()),
            through_overlay,
        }],
        ..HostReport::default()
    };
    let _public = connect_to_relay(&cluster, "public", 1, report("n1", true)).await;
    let _behind_nat = connect_to_relay(&cluster, "n1", 2, report("public", false)).await;
    assert_eq!(register(&mut admin).await.0, StatusCode::CREATED);
    wait_for_hosts(&mut admin, 2).await;
    for path in [NODE, "/api/v1/nodes"] {
        let (status, error) = admin.text(Method::DELETE, path, "").await;
        assert_eq!(status, StatusCode::FORBIDDEN, "{error}");
        assert!(
            error.contains("reaches n1 only through WireGuard; remove the server"),
            "{error}"
        );
    }
    cluster.store.remove_member(member).await.expect("removed");
    assert_eq!(admin.text(Method::DELETE, NODE, "").await.0, StatusCode::OK);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_the_missing_node_of_a_host_revokes_its_key() {
    let cluster = cluster_with_overlay().await;
    let mut admin = cluster.admin_client().await;
    let _host = connect_to_relay(&cluster, "n1", 1, HostReport::default()).await;
    wait_for_hosts(&mut admin, 1).await;
    let mut other = cluster.client(Some(&cluster.node_certificate("n2"))).await;
    assert_eq!(
        other.text(Method::DELETE, NODE, "").await.0,
        StatusCode::FORBIDDEN
    );
    for (options, expected) in [
        (
            r#"{"preconditions": {"uid": "earlier"}}"#,
            StatusCode::NOT_FOUND,
        ),
        (r#"{"dryRun": ["All"]}"#, StatusCode::OK),
        ("", StatusCode::OK),
        ("", StatusCode::NOT_FOUND),
    ] {
        assert_eq!(
            admin.text(Method::DELETE, NODE, options).await.0,
            expected,
            "{options}"
        );
    }
    wait_for_hosts(&mut admin, 0).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_for_a_single_use_joins_one_host() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let key = KeyPair::generate().expect("a key");
    let csr = CertificateParams::default()
        .serialize_request(&key)
        .expect("a request")
        .pem()
        .expect("PEM");
    let node = (JOIN, NODE_BOOTSTRAPPERS, "csr", csr.as_str());
    let server = (JOIN_SERVER, SERVER_BOOTSTRAPPERS, "address", "127.0.0.1:1");
    for (id, (path, group, field, value), is_single_use, second) in [
        ("aaaaaa", node, false, StatusCode::OK),
        ("bbbbbb", node, true, StatusCode::UNAUTHORIZED),
        ("cccccc", server, true, StatusCode::UNAUTHORIZED),
    ] {
        let data = json!({"token-id": id, "token-secret": "0123456789abcdef", "auth-extra-groups": group,
            "usage-bootstrap-authentication": "true", (bootstrap_token::SINGLE_USE): is_single_use.to_string()});
        let secret = json!({"metadata": {"name": format!("bootstrap-token-{id}")}, "type": bootstrap_token::SECRET_TYPE, "stringData": data});
        assert_eq!(
            admin
                .post("/api/v1/namespaces/kube-system/secrets", &secret)
                .await
                .0,
            StatusCode::CREATED
        );
        let mut host = cluster
            .client(None)
            .await
            .with_token(&format!("{id}.0123456789abcdef"));
        // A join that fails does not count.
        assert!(
            host.post(path, &json!({"name": "-", (field): value}))
                .await
                .0
                .is_client_error()
        );
        for (name, expected) in [("first", StatusCode::OK), ("second", second)] {
            assert_eq!(
                host.post(path, &json!({"name": name, (field): value}))
                    .await
                    .0,
                expected,
                "{id} {name}"
            );
        }
    }
    cluster.stop().await;
}
