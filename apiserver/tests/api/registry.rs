//! The image registry behind the server: authentication, RBAC, audit log and metrics, and the pod
//! of a build.

use apiserver::{AuditOptions, AuditPolicy, LogRotation};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use build_protocol::{
    Event, FrameReader, PodOptions, Request, Start, UPGRADE_PROTOCOL, write_frame,
};
use http::{Method, StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use crate::support::{Client, Cluster};

const TAGS: &str = "/v2/default/shop/tags/list";
const NAMESPACE: &str = "/api/v1/namespaces/default";

/// Returns a token of the ServiceAccount `default`, which has no permissions.
async fn token(admin: &mut Client) -> String {
    admin
        .post(
            &format!("{NAMESPACE}/serviceaccounts"),
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    let path = format!("{NAMESPACE}/serviceaccounts/default/token");
    let (_, issued) = admin.post(&path, &json!({"spec": {}})).await;
    issued["status"]["token"]
        .as_str()
        .expect("a token")
        .to_owned()
}

async fn bind(admin: &mut Client, role: &str) {
    let binding = json!({"metadata": {"name": role}, "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": "default"}]});
    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    assert_eq!(admin.post(path, &binding).await.0, StatusCode::CREATED);
}

#[tokio::test]
async fn token_is_the_password_and_rbac_decides() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, nonResourceURLs: ['/v2/*']}]}";
    let policy = AuditPolicy::parse(policy).unwrap();
    let audit = AuditOptions {
        policy,
        path: path.clone(),
        rotation: LogRotation::default(),
    };
    let cluster = Cluster::start_with(|options| options.audit = Some(audit)).await;
    let mut admin = cluster.admin_client().await;
    let token = token(&mut admin).await;
    let get = async |path: &str, password: &str| {
        let mut client = cluster.client(None).await;
        let mut request = client.request(Method::GET, path, "");
        let basic = format!("Basic {}", BASE64.encode(format!("any:{password}")));
        request
            .headers_mut()
            .insert(header::AUTHORIZATION, basic.parse().unwrap());
        client.send(request).await.into_parts().0
    };
    let (status, body) = cluster.client(None).await.get("/v2/").await;
    assert_eq!(
        (status, &body["errors"][0]["code"]),
        (StatusCode::UNAUTHORIZED, &json!("UNAUTHORIZED"))
    );
    let challenge = get("/v2/", "wrong").await;
    assert_eq!(
        challenge.headers[header::WWW_AUTHENTICATE],
        "Basic realm=\"orlop\""
    );
    assert_eq!(
        challenge.headers["docker-distribution-api-version"],
        "registry/2.0"
    );
    assert_eq!(get("/v2/", &token).await.status, StatusCode::OK);
    assert_eq!(get("/apis", &token).await.status, StatusCode::UNAUTHORIZED);
    assert_eq!(get(TAGS, &token).await.status, StatusCode::FORBIDDEN);
    bind(&mut admin, "view").await;
    assert_eq!(get(TAGS, &token).await.status, StatusCode::NOT_FOUND);
    assert_eq!(
        cluster
            .client(None)
            .await
            .with_token(&token)
            .get(TAGS)
            .await
            .0,
        StatusCode::NOT_FOUND
    );
    let (_, metrics) = admin.text(Method::GET, "/metrics", "").await;
    assert!(metrics.contains("subresource=\"v2\"") && !metrics.contains("tags/list"));
    cluster.stop().await;

    let log = std::fs::read_to_string(path).unwrap();
    let mut events = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let denied = events
        .find(|event| event["responseStatus"]["code"] == 403)
        .expect("an event");
    assert_eq!(denied["requestURI"], TAGS);
    assert_eq!(
        denied["annotations"]["authorization.k8s.io/decision"],
        "forbid"
    );
    assert!(!log.contains(&token));
}

/// Starts a build, and reads events until one contains a text.
async fn build_until(mut client: Client, text: &str) -> FrameReader<TokioIo<Upgraded>> {
    let mut request = client.request(Method::POST, "/v2/_builds/default", "");
    request
        .headers_mut()
        .insert(header::CONNECTION, "Upgrade".parse().unwrap());
    request
        .headers_mut()
        .insert(header::UPGRADE, UPGRADE_PROTOCOL.parse().unwrap());
    let mut io = TokioIo::new(
        hyper::upgrade::on(client.send(request).await)
            .await
            .expect("upgraded"),
    );
    let start = Start {
        namespace_uid: String::new(),
        dockerfile: "FROM scratch".into(),
        dockerfile_name: "Dockerfile".into(),
        tags: vec!["cluster.local/default/shop".into()],
        options: Default::default(),
        secrets: Default::default(),
        no_cache: false,
        pull: false,
        pod: PodOptions {
            memory: Some("1Gi".into()),
            ..PodOptions::default()
        },
        context: format!("sha256:{}", "0".repeat(64)).parse().unwrap(),
    };
    write_frame(&mut io, &Request::Start(Box::new(start)))
        .await
        .unwrap();
    let mut reader = FrameReader::new(io);
    read_until(&mut reader, text).await;
    reader
}

async fn read_until(reader: &mut FrameReader<TokioIo<Upgraded>>, text: &str) {
    let mut seen = String::new();
    while !seen.contains(text) {
        let event = reader.read::<Event>().await.unwrap();
        seen += &format!(
            "{:?}",
            event.unwrap_or_else(|| panic!("no {text:?} in {seen}"))
        );
    }
}

#[tokio::test]
async fn pod_of_a_build_passes_the_baseline_level_but_not_the_restricted_one() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let token = token(&mut admin).await;
    bind(&mut admin, "edit").await;
    admin
        .post(
            "/api/v1/nodes",
            &json!({"metadata": {"name": "a", "labels": {"kubernetes.io/arch": "arm64"}}}),
        )
        .await;
    let _agent = crate::agent::Agent::start(&cluster, "a").await;
    let enforce = async |level: &str| {
        let namespace = json!({"metadata": {"name": "default", "labels": {"pod-security.kubernetes.io/enforce": level}}});
        assert_eq!(
            cluster
                .admin_client()
                .await
                .json(Method::PUT, NAMESPACE, &namespace)
                .await
                .0,
            StatusCode::OK
        );
    };
    enforce("restricted").await;
    build_until(
        cluster.client(None).await.with_token(&token),
        "enforce=baseline",
    )
    .await;
    enforce("baseline").await;
    let mut events = build_until(
        cluster.client(None).await.with_token(&token),
        "waiting for pod",
    )
    .await;

    let (_, pods) = admin.get(&format!("{NAMESPACE}/pods")).await;
    let pod = &pods["items"][0];
    assert!(pod["spec"]["volumes"].is_null(), "it has no token: {pod}");
    assert!(
        pod["spec"]["priority"] == i32::MIN && pod["spec"]["preemptionPolicy"] == "Never",
        "{pod}"
    );
    let name = pod["metadata"]["name"].as_str().unwrap();
    admin
        .json(
            Method::DELETE,
            &format!("{NAMESPACE}/pods/{name}"),
            &Value::Null,
        )
        .await;
    read_until(&mut events, "it was deleted").await;
    let build = pod["metadata"]["labels"]["orlop.dev/build"]
        .as_str()
        .unwrap();
    let (_, build) = admin
        .get(&format!(
            "/apis/orlop.dev/v1/namespaces/default/builds/{build}"
        ))
        .await;
    assert_eq!(
        json!([build["status"]["phase"], build["status"]["podName"]]),
        json!(["Failed", name])
    );
    drop(events);
    cluster.stop().await;
}
