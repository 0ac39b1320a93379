//! The audit log of a running server.

use apiserver::{AuditOptions, AuditPolicy, LogRotation};
use http::Method;
use serde_json::{Value, json};

use crate::support::Cluster;
use crate::watches::Lines;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitManagedFields: true
rules:
- {level: Metadata, resources: [{resources: [secrets]}], omitStages: [RequestReceived]}
- {level: RequestResponse, resources: [{resources: [configmaps]}]}
";

#[tokio::test]
async fn requests_are_logged_with_the_levels_and_stages_of_the_policy() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let policy = AuditPolicy::parse(POLICY).unwrap();
    let audit = AuditOptions {
        policy,
        path: path.clone(),
        rotation: LogRotation::default(),
    };
    let cluster = Cluster::start_with(|options| options.audit = Some(audit)).await;
    let mut admin = cluster.admin_client().await;
    let object = json!({"metadata": {"name": "a"}, "data": {"key": "c2VjcmV0"}});
    admin.get("/api/v1/pods").await;
    admin.post(SECRETS, &object).await;
    admin.post(CONFIG_MAPS, &object).await;
    cluster.client(None).await.get(CONFIG_MAPS).await;
    let mut request = admin.request(Method::POST, CONFIG_MAPS, object.to_string());
    for (name, value) in [
        ("impersonate-user", "ann"),
        ("audit-id", "mine"),
        ("x-forwarded-for", "192.0.2.1"),
    ] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    assert_eq!(admin.send(request).await.headers()["audit-id"], "mine");
    let mut watcher = cluster.admin_client().await;
    let _watch = Lines::open_path(&mut watcher, CONFIG_MAPS, "").await;
    cluster.admin_client().await.get(SECRETS).await;
    cluster.stop().await;

    let log = std::fs::read_to_string(path).unwrap();
    let events: Vec<Value> = log
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let summary = |event: &Value| {
        format!(
            "{} {} {}",
            event["verb"], event["stage"], event["responseStatus"]["code"]
        )
        .replace('"', "")
    };
    assert_eq!(
        events.iter().map(summary).collect::<Vec<_>>(),
        [
            "create ResponseComplete 201",
            "create RequestReceived null",
            "create ResponseComplete 201",
            "list ResponseStarted 401",
            "create RequestReceived null",
            "create ResponseComplete 403",
            "watch RequestReceived null",
            "watch ResponseStarted 200",
            "list ResponseComplete 200",
            "watch ResponseComplete 200"
        ]
    );
    let secret = &events[0];
    let config_map = &events[2];
    let forbidden = &events[5];
    assert_eq!(secret["objectRef"]["name"], "a");
    assert!(!secret.to_string().contains("c2VjcmV0") && !log.contains("managedFields"));
    assert_eq!(config_map["requestObject"], object);
    assert_eq!(config_map["responseObject"]["data"], object["data"]);
    assert_eq!(forbidden["user"]["username"], "kubernetes-admin");
    assert_eq!(forbidden["impersonatedUser"]["username"], "ann");
    assert_eq!(forbidden["sourceIPs"], json!(["192.0.2.1", "127.0.0.1"]));
    assert_eq!(forbidden["responseStatus"]["reason"], "Forbidden");
    assert_eq!(forbidden["requestObject"], Value::Null);
}
