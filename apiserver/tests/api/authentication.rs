//! Authentication by client certificates, tokens and in-process identities.

use apiserver::pki::{COMPONENT_LIFETIME, CertificateAuthority};
use apiserver::{Identity, User};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use serde_json::json;
use tower::ServiceExt as _;

use crate::support::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificate_authenticates_user() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let (status, _) = admin.get("/api/v1/namespaces/default").await;
    assert_eq!(status, StatusCode::OK);

    let scheduler = cluster
        .ca
        .issue_client("system:kube-scheduler", None, COMPONENT_LIFETIME)
        .expect("issued");
    let mut scheduler = cluster.client(Some(&scheduler)).await;
    let (status, body) = scheduler.get("/api/v1/namespaces/default/secrets").await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{body}");
    let message = body["message"].as_str().unwrap_or_default();
    assert!(
        message.contains(r#"User "system:kube-scheduler" cannot list resource "secrets""#),
        "{message}"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_of_another_ca_is_rejected() {
    let cluster = Cluster::start().await;
    let other_dir = tempfile::tempdir().expect("temporary folder");
    let other_ca = CertificateAuthority::load_or_create(other_dir.path()).expect("a CA");
    let certificate = other_ca
        .issue_client(
            "kubernetes-admin",
            Some("system:masters"),
            COMPONENT_LIFETIME,
        )
        .expect("issued");
    let mut stream = cluster.connect(Some(&certificate), "http/1.1").await;
    // In TLS 1.3, the client notices the rejection only when it reads.
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let _ = stream
        .write_all(b"GET /version HTTP/1.1\r\nhost: kubernetes\r\n\r\n")
        .await;
    let mut response = Vec::new();
    assert!(
        stream.read_to_end(&mut response).await.is_err() && response.is_empty(),
        "the handshake must fail"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_requests_can_only_read_health_and_version() {
    let cluster = Cluster::start().await;
    let mut anonymous = cluster.client(None).await;
    for (path, expected) in [
        ("/healthz", 200),
        ("/livez", 200),
        ("/readyz?verbose", 200),
        ("/readyz/ping", 200),
        ("/version", 200),
        ("/orlop/v1/ca", 200),
        ("/", 401),
        ("/api", 401),
        ("/api/v1/namespaces", 401),
        ("/metrics", 401),
        ("/openapi/v2", 401),
    ] {
        let (status, text) = anonymous.text(Method::GET, path, "").await;
        assert_eq!(status.as_u16(), expected, "{path}: {text}");
    }
    let mut client = cluster.client(None).await.with_token("not.a.token");
    let (status, body) = client.get("/api/v1/namespaces").await;
    assert_eq!(
        (status, &body["reason"]),
        (StatusCode::UNAUTHORIZED, &"Unauthorized".into())
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_account_token_authenticates_until_the_account_is_deleted() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}});
    let (status, body) = admin
        .post("/api/v1/namespaces/default/serviceaccounts", &account)
        .await;
    assert_eq!(status, StatusCode::CREATED, "{body}");
    let request =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let (status, body) = admin
        .post(
            "/api/v1/namespaces/default/serviceaccounts/robot/token",
            &request,
        )
        .await;
    assert_eq!(status, StatusCode::CREATED, "{body}");
    let token = body["status"]["token"]
        .as_str()
        .expect("a token")
        .to_owned();

    let mut robot = cluster.client(None).await.with_token(&token);
    let (status, body) = robot.get("/api/v1/namespaces/default/pods").await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{body}");
    let message = body["message"].as_str().unwrap_or_default();
    assert!(
        message.contains(r#"User "system:serviceaccount:default:robot" cannot list"#),
        "{message}"
    );
    let (status, _) = robot.get("/api").await;
    assert_eq!(
        status,
        StatusCode::OK,
        "all authenticated users can use discovery"
    );

    let (status, _) = admin
        .text(
            Method::DELETE,
            "/api/v1/namespaces/default/serviceaccounts/robot",
            "",
        )
        .await;
    assert_eq!(status, StatusCode::OK);
    let (status, _) = robot.get("/api").await;
    assert_eq!(status, StatusCode::UNAUTHORIZED, "the account is deleted");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_of_a_secret_authenticates_until_the_secret_is_deleted() {
    use api::component::token_secret::{ACCOUNT_NAME, ACCOUNT_UID, CONTROLLER, TYPE};
    use base64::Engine as _;
    const SECRET: &str = "/api/v1/namespaces/default/secrets/ci";

    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let (_, account) = admin
        .post(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "robot"}}),
        )
        .await;
    let annotations = json!({ACCOUNT_NAME: "robot", ACCOUNT_UID: account["metadata"]["uid"]});
    let secret = json!({"metadata": {"name": "ci", "annotations": annotations}, "type": TYPE});
    admin
        .post("/api/v1/namespaces/default/secrets", &secret)
        .await;
    let (status, body) = admin.text(Method::PUT, SECRET, secret.to_string()).await;
    assert!(
        status.is_success() && !body.contains("\"token\""),
        "only the controller gets a token: {body}"
    );

    let name = format!("system:serviceaccount:kube-system:{CONTROLLER}");
    let identity = cluster
        .ca
        .issue_client(&name, Some("system:masters"), COMPONENT_LIFETIME)
        .expect("issued");
    cluster
        .client(Some(&identity))
        .await
        .text(Method::PUT, SECRET, secret.to_string())
        .await;
    let (_, filled) = admin.get(SECRET).await;
    let token =
        base64::prelude::BASE64_STANDARD.decode(filled["data"]["token"].as_str().expect("a token"));
    let mut robot = cluster
        .client(None)
        .await
        .with_token(&String::from_utf8(token.unwrap()).unwrap());
    assert_eq!(robot.get("/api").await.0, StatusCode::OK);

    admin.text(Method::DELETE, SECRET, "").await;
    admin
        .post("/api/v1/namespaces/default/secrets", &secret)
        .await;
    assert_eq!(
        robot.get("/api").await.0,
        StatusCode::UNAUTHORIZED,
        "another Secret has the name"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_process_clients_are_authenticated_by_request_extension() {
    let cluster = Cluster::start().await;
    let call = async |user: Option<User>| {
        let mut request = Request::get("/api/v1/namespaces")
            .body(Full::<Bytes>::default())
            .expect("a request");
        if let Some(user) = user {
            request.extensions_mut().insert(Identity(user));
        }
        let response = cluster
            .server
            .service()
            .oneshot(request)
            .await
            .expect("infallible");
        let status = response.status();
        (
            status,
            response
                .into_body()
                .collect()
                .await
                .expect("a body")
                .to_bytes(),
        )
    };
    let masters = User::authenticated("in-process", &["system:masters".into()]);
    assert_eq!(call(Some(masters)).await.0, StatusCode::OK);
    let unprivileged = User::authenticated("somebody", &[]);
    assert_eq!(call(Some(unprivileged)).await.0, StatusCode::FORBIDDEN);
    assert_eq!(call(None).await.0, StatusCode::UNAUTHORIZED);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_reports_port_in_use() {
    let cluster = Cluster::start().await;
    let options = apiserver::ServerOptions::new(
        vec![cluster.address()],
        cluster.store.clone(),
        cluster.ca.clone(),
    );
    let Err(error) = apiserver::Server::start(options).await else {
        panic!("two servers on one port")
    };
    assert_eq!(
        error.to_string(),
        format!("cannot listen on {}", cluster.address())
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn published_key_verifies_tokens() {
    use base64::Engine as _;
    use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};

    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let (_, issuer) = admin.get("/.well-known/openid-configuration").await;
    assert_eq!(
        issuer["id_token_signing_alg_values_supported"],
        json!(["ES256"])
    );
    let (_, published) = admin.get("/openid/v1/jwks").await;
    let decode = |text: &str| {
        base64::engine::general_purpose::URL_SAFE_NO_PAD
            .decode(text)
            .expect("base64")
    };
    let [x, y] =
        ["x", "y"].map(|name| decode(published["keys"][0][name].as_str().expect("a coordinate")));
    let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, [vec![4], x, y].concat());
    let token = cluster.ca.signing_keys()[0]
        .sign(&json!({}))
        .expect("signed");
    let (message, signature) = token.rsplit_once('.').expect("a signature");
    key.verify(message.as_bytes(), &decode(signature))
        .expect("valid");
    cluster.stop().await;
}
