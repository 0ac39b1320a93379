//! Admission and conversion webhooks over TLS, directly and through the tunnel of a node.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use preconditions::timeouts::default_timeout;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::agent::Agent;
use crate::support::{Client, Cluster, POD, cluster_with_pod};
use crate::watches::Lines;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1";

/// Webhook server on a free port of the loopback interface.
pub struct Webhook {
    /// `https://127.0.0.1:PORT`.
    pub url: String,
    pub address: SocketAddr,
    /// CA certificate in the format of webhook configurations.
    pub ca_bundle: String,
    /// Number of calls.
    pub calls: Arc<AtomicUsize>,
    /// Number of connections.
    connections: Arc<AtomicUsize>,
}

/// Signer of a webhook's certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Signer {
    Ca,
    SelfSigned,
}

type Respond = dyn Fn(&str, &Value) -> Value + Send + Sync;

impl Webhook {
    /// Starts a webhook. `respond` gets the path and the review's `request`, and returns its
    /// `response`.
    pub async fn start(
        name: &str,
        respond: impl Fn(&str, &Value) -> Value + Send + Sync + 'static,
    ) -> Webhook {
        Webhook::signed_by(Signer::Ca, name, Arc::new(respond)).await
    }

    async fn signed_by(signer: Signer, name: &str, respond: Arc<Respond>) -> Webhook {
        let (certificate, key, ca) = certificate(signer, name);
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .expect("a certificate");
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("an address");
        let calls = Arc::new(AtomicUsize::new(0));
        let connections = Arc::new(AtomicUsize::new(0));
        let counts = (calls.clone(), connections.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let respond = respond.clone();
                let (calls, connections) = counts.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else {
                        return;
                    };
                    connections.fetch_add(1, Ordering::SeqCst);
                    let service = service_fn(move |request| {
                        calls.fetch_add(1, Ordering::SeqCst);
                        review(request, respond.clone())
                    });
                    let _ = http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        let url = format!("https://{address}");
        let ca_bundle = BASE64.encode(ca);
        Webhook {
            url,
            address,
            ca_bundle,
            calls,
            connections,
        }
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }
}

/// Returns a certificate for `name`, its key, and the certificate (PEM) of its signer.
fn certificate(
    signer: Signer,
    name: &str,
) -> (
    rustls::pki_types::CertificateDer<'static>,
    PrivateKeyDer<'static>,
    String,
) {
    let key = KeyPair::generate().expect("a key");
    let mut leaf_params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
    let private = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    if signer == Signer::SelfSigned {
        leaf_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = leaf_params.self_signed(&key).expect("signed");
        return (certificate.der().clone(), private, certificate.pem());
    }
    let mut ca_params = CertificateParams::new(Vec::new()).expect("no names");
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_key = KeyPair::generate().expect("a key");
    let ca = ca_params.self_signed(&ca_key).expect("signed");
    let certificate = leaf_params
        .signed_by(&key, &Issuer::new(ca_params, ca_key))
        .expect("signed");
    (certificate.der().clone(), private, ca.pem())
}

async fn review(
    request: Request<Incoming>,
    respond: Arc<Respond>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path().to_owned();
    let body = request
        .into_body()
        .collect()
        .await
        .expect("a body")
        .to_bytes();
    let review: Value = serde_json::from_slice(&body).expect("a review");
    let mut response = respond(&path, &review["request"]);
    if let Some(millis) = response["sleep"].as_u64() {
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }
    if response["broken"] == true {
        let mut error = Response::new(Full::new("it broke".into()));
        *error.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        return Ok(error);
    }
    response["uid"] = review["request"]["uid"].clone();
    let review =
        json!({"kind": review["kind"], "apiVersion": review["apiVersion"], "response": response});
    Ok(Response::new(Full::new(review.to_string().into())))
}

/// A response with a JSON patch.
pub fn patch(operations: &Value) -> Value {
    json!({"allowed": true, "patchType": "JSONPatch", "patch": BASE64.encode(operations.to_string())})
}

/// Configures a webhook for ConfigMaps.
async fn configure(admin: &mut Client, kind: &str, client: Value, extra_fields: Value) {
    let mut hook = json!({"name": "test.example.com", "clientConfig": client, "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "rules": [{"operations": ["CREATE"], "apiGroups": [""],
        "apiVersions": ["v1"], "resources": ["configmaps"]}]});
    for (field, value) in extra_fields.as_object().into_iter().flatten() {
        hook[field] = value.clone();
    }
    let path = format!("{CONFIGURATIONS}/{}s", kind.to_lowercase());
    let (status, response) = admin
        .post(
            &path,
            &json!({"metadata": {"name": "test"}, "webhooks": [hook]}),
        )
        .await;
    assert_eq!(status, StatusCode::CREATED, "{response}");
}

async fn create(admin: &mut Client, name: &str) -> (StatusCode, Value) {
    admin
        .post(CONFIG_MAPS, &json!({"metadata": {"name": name}}))
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutating_webhook_is_called_over_reused_connections() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let add = json!([{"op": "add", "path": "/data", "value": {"from": "webhook"}}]);
    let hook = Webhook::start("127.0.0.1", move |_, _| patch(&add)).await;
    let client = json!({"url": format!("{}/mutate?x=1", hook.url), "caBundle": hook.ca_bundle});
    configure(
        &mut admin,
        "MutatingWebhookConfiguration",
        client,
        Value::Null,
    )
    .await;
    for number in 0..10 {
        let (status, object) = create(&mut admin, &format!("m{number}")).await;
        assert_eq!(
            (status, &object["data"]["from"]),
            (StatusCode::CREATED, &json!("webhook")),
            "{object}"
        );
    }
    assert_eq!(hook.calls(), 10);
    // A connection becomes reusable shortly after the response, so some calls may open another one.
    let connections = hook.connections.load(Ordering::SeqCst);
    assert!(connections < 10, "{connections} connections");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_certificates_are_verified() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let allow: Arc<Respond> = Arc::new(|_, _| json!({"allowed": true}));
    let good = Webhook::start("127.0.0.1", |_, _| json!({"allowed": true})).await;
    let self_signed = Webhook::signed_by(Signer::SelfSigned, "127.0.0.1", allow.clone()).await;
    let wrong_name = Webhook::start("hook.example", |_, _| json!({"allowed": true})).await;
    let self_signed_wrong_name =
        Webhook::signed_by(Signer::SelfSigned, "hook.example", allow).await;
    for (index, (hook, bundle, expected_error)) in [
        (&good, Some(&good), None),
        (&self_signed, Some(&self_signed), None),
        (&good, Some(&self_signed), Some("invalid peer certificate")),
        (
            &wrong_name,
            Some(&wrong_name),
            Some("certificate not valid for name"),
        ),
        (
            &self_signed_wrong_name,
            Some(&self_signed_wrong_name),
            Some("certificate not valid for name"),
        ),
        // This machine trusts no CA that has signed the certificate.
        (&good, None, Some("invalid peer certificate")),
    ]
    .into_iter()
    .enumerate()
    {
        let mut client = json!({"url": hook.url});
        if let Some(bundle) = bundle {
            client["caBundle"] = bundle.ca_bundle.clone().into();
        }
        configure(
            &mut admin,
            "ValidatingWebhookConfiguration",
            client,
            Value::Null,
        )
        .await;
        let (status, response) = create(&mut admin, &format!("m{index}")).await;
        match expected_error {
            None => assert_eq!(status, StatusCode::CREATED, "{index}: {response}"),
            Some(error) => {
                let message = response["message"].as_str().unwrap_or_default();
                assert_eq!(
                    status,
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "{index}: {response}"
                );
                let begin = r#"Internal error occurred: failed calling webhook "test.example.com": failed to call webhook: Post "https://127.0.0.1"#;
                assert!(
                    message.starts_with(begin) && message.contains(error),
                    "{index}: {message}"
                );
            }
        }
        let path = format!("{CONFIGURATIONS}/validatingwebhookconfigurations/test");
        assert_eq!(
            admin.json(Method::DELETE, &path, &Value::Null).await.0,
            StatusCode::OK
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failure_policy_applies_to_slow_and_broken_webhooks() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let hook = Webhook::start("127.0.0.1", |path, _| match path {
        "/slow" => json!({"allowed": true, "sleep": default_timeout().as_secs() * 1000}),
        _ => json!({"broken": true}),
    })
    .await;
    let slow = json!({"url": format!("{}/slow", hook.url), "caBundle": hook.ca_bundle});
    let extra_fields = json!({"timeoutSeconds": 1, "failurePolicy": "Ignore"});
    configure(
        &mut admin,
        "MutatingWebhookConfiguration",
        slow,
        extra_fields,
    )
    .await;
    let start = Instant::now();
    let (status, response) = create(&mut admin, "a").await;
    assert_eq!(status, StatusCode::CREATED, "{response}");
    assert!(
        (Duration::from_secs(1)..default_timeout() / 2).contains(&start.elapsed()),
        "it took {:?}",
        start.elapsed()
    );
    let path = format!("{CONFIGURATIONS}/mutatingwebhookconfigurations/test");
    assert_eq!(
        admin.json(Method::DELETE, &path, &Value::Null).await.0,
        StatusCode::OK
    );
    let broken = json!({"url": format!("{}/broken", hook.url), "caBundle": hook.ca_bundle});
    configure(
        &mut admin,
        "ValidatingWebhookConfiguration",
        broken,
        Value::Null,
    )
    .await;
    let (status, response) = create(&mut admin, "b").await;
    let expected = r#"Internal error occurred: failed calling webhook "test.example.com": failed to call webhook: an error on the server ("it broke") has prevented the request from succeeding"#;
    assert_eq!(
        (status.as_u16(), response["message"].as_str()),
        (500, Some(expected))
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_webhook_is_called_through_the_node_of_its_pod() {
    let cluster = cluster_with_pod().await;
    let mut admin = cluster.admin_client().await;
    let hook = Webhook::start(
        "hook.default.svc",
        |path, _| json!({"allowed": false, "status": {"message": format!("called at {path}")}}),
    )
    .await;
    let _agent = Agent::start_with_backend(&cluster, "node-1", hook.address).await;
    let client = json!({"service": {"namespace": "default", "name": "hook", "path": "/check"}, "caBundle": hook.ca_bundle});
    let service = json!({"metadata": {"name": "hook"}, "spec": {"ports": [{"port": 443, "targetPort": 8443}]}});
    let (status, response) = admin
        .post("/api/v1/namespaces/default/services", &service)
        .await;
    assert_eq!(status, StatusCode::CREATED, "{response}");
    let slice = json!({"metadata": {"name": "hook-1", "labels": {"kubernetes.io/service-name": "hook"}},
        "addressType": "IPv4", "ports": [{"name": "", "port": 8443}], "endpoints": [{"addresses": ["10.244.0.5"],
        "targetRef": {"kind": "Pod", "namespace": "default", "name": "web"}}]});
    let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let (status, response) = admin.post(path, &slice).await;
    assert_eq!(status, StatusCode::CREATED, "{response}");
    let running = json!({"status": {"phase": "Running", "podIP": "10.244.0.5", "podIPs": [{"ip": "10.244.0.5"}]}});
    let mut request = admin.request(Method::PATCH, &format!("{POD}/status"), running.to_string());
    let merge = "application/merge-patch+json".parse().expect("a value");
    request.headers_mut().insert(header::CONTENT_TYPE, merge);
    assert_eq!(admin.send(request).await.status(), StatusCode::OK);
    configure(
        &mut admin,
        "ValidatingWebhookConfiguration",
        client,
        Value::Null,
    )
    .await;
    let (status, response) = create(&mut admin, "a").await;
    let expected = r#"admission webhook "test.example.com" denied the request: called at /check"#;
    assert_eq!(
        (status.as_u16(), response["message"].as_str()),
        (400, Some(expected))
    );
    cluster.stop().await;
}

/// Converts between `spec.hostPort` in v1 and `spec.host` and `spec.port` in v2.
fn convert(request: &Value) -> Value {
    let version = request["desiredAPIVersion"].as_str().expect("a version");
    let objects = request["objects"].as_array().expect("objects");
    let converted: Vec<Value> = objects
        .iter()
        .map(|object| {
            let mut object = object.clone();
            let spec = object["spec"].clone();
            object["apiVersion"] = version.into();
            object["spec"] = match version {
                "example.com/v1" => {
                    let text = |field: &str| spec[field].as_str().expect("a text").to_owned();
                    json!({"hostPort": format!("{}:{}", text("host"), text("port"))})
                }
                _ => {
                    let (host, port) = spec["hostPort"]
                        .as_str()
                        .and_then(|text| text.split_once(':'))
                        .expect("both");
                    json!({"host": host, "port": port})
                }
            };
            object
        })
        .collect();
    json!({"result": {"status": "Success"}, "convertedObjects": converted})
}

async fn define_routes(admin: &mut Client, hook: &Webhook) {
    let version = |name: &str, storage: bool| {
        json!({"name": name, "served": true, "storage": storage, "schema": {"openAPIV3Schema": {"type": "object",
            "properties": {"spec": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}}})
    };
    let crd = json!({"metadata": {"name": "routes.example.com"}, "spec": {"group": "example.com",
        "scope": "Namespaced", "names": {"plural": "routes", "kind": "Route"},
        "versions": [version("v1", true), version("v2", false)],
        "conversion": {"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
            "clientConfig": {"url": format!("{}/convert", hook.url), "caBundle": hook.ca_bundle}}}}});
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let (status, response) = admin.post(path, &crd).await;
    assert_eq!(status, StatusCode::CREATED, "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_events_are_converted_once_for_all_watches_of_a_version() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let hook = Webhook::start("127.0.0.1", |_, request| convert(request)).await;
    define_routes(&mut admin, &hook).await;
    let v1 = "/apis/example.com/v1/namespaces/default/routes";
    let v2 = "/apis/example.com/v2/namespaces/default/routes";
    let route = |name: &str, host: &str| json!({"metadata": {"name": name}, "spec": {"hostPort": format!("{host}:80")}});
    assert_eq!(
        admin.post(v1, &route("a", "one")).await.0,
        StatusCode::CREATED
    );
    let mut one = cluster.admin_client().await;
    let mut other = cluster.admin_client().await;
    let mut watches = [
        Lines::open_path(&mut one, v2, "").await,
        Lines::open_path(&mut other, v2, "fieldSelector=metadata.name%3Da").await,
    ];
    for lines in &mut watches {
        let event = lines.next().await.expect("an event");
        assert_eq!(
            (&event["type"], &event["object"]["spec"]["host"]),
            (&json!("ADDED"), &json!("one"))
        );
    }
    let before = hook.calls();
    let mut changed = admin.request(
        Method::PATCH,
        &format!("{v1}/a"),
        r#"{"spec":{"hostPort":"two:80"}}"#,
    );
    let merge = "application/merge-patch+json".parse().expect("a value");
    changed.headers_mut().insert(header::CONTENT_TYPE, merge);
    let response = admin.send(changed).await;
    assert_eq!(response.status(), StatusCode::OK);
    response.into_body().collect().await.expect("read");
    for lines in &mut watches {
        let event = lines.next().await.expect("an event");
        assert_eq!(
            (&event["type"], &event["object"]["apiVersion"]),
            (&json!("MODIFIED"), &json!("example.com/v2"))
        );
        assert_eq!(
            event["object"]["spec"],
            json!({"host": "two", "port": "80"})
        );
    }
    assert_eq!(
        hook.calls() - before,
        1,
        "the conversion is shared between watches"
    );
    assert_eq!(
        admin
            .json(Method::DELETE, &format!("{v1}/a"), &Value::Null)
            .await
            .0,
        StatusCode::OK
    );
    for lines in &mut watches {
        let event = lines.next().await.expect("an event");
        assert_eq!(
            (&event["type"], &event["object"]["spec"]["host"]),
            (&json!("DELETED"), &json!("two"))
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_ends_with_an_error_if_conversion_fails() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let hook = Webhook::start(
        "127.0.0.1",
        |_, _| json!({"result": {"status": "Failure", "message": "no way"}}),
    )
    .await;
    define_routes(&mut admin, &hook).await;
    let v1 = "/apis/example.com/v1/namespaces/default/routes";
    let v2 = "/apis/example.com/v2/namespaces/default/routes";
    let mut one = cluster.admin_client().await;
    let mut lines = Lines::open_path(&mut one, v2, "").await;
    let route = json!({"metadata": {"name": "a"}, "spec": {"hostPort": "one:80"}});
    assert_eq!(admin.post(v1, &route).await.0, StatusCode::CREATED);
    let event = lines.next().await.expect("an event");
    assert_eq!(event["type"], "ERROR");
    let message = "conversion webhook for example.com/v1, Kind=Route failed: no way";
    assert_eq!(
        (&event["object"]["code"], &event["object"]["message"]),
        (&json!(500), &json!(message))
    );
    assert_eq!(lines.next().await, None);
    cluster.stop().await;
}
