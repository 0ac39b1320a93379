//! An aggregated API whose server runs in a pod, behind a simulated node agent.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody, combinators::BoxBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use rustls::server::WebPkiClientVerifier;
use serde_json::json;

use crate::agent::Agent;
use crate::bootstrap_reconcile::wait_for_status;
use crate::proxy::{self, cluster_with_running_pod, exchange, full_body};
use crate::support::Cluster;

const API: &str = "/apis/example.com/v1";

/// Starts a server that requires a client certificate of this CA. Returns its address and its own
/// certificate.
async fn start_server(client_ca: &str) -> (SocketAddr, String) {
    let own =
        rcgen::generate_simple_self_signed(["api.default.svc".to_owned()]).expect("a certificate");
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(client_ca.as_bytes()).expect("PEM"))
        .expect("a CA");
    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let config = rustls::ServerConfig::builder()
        .with_client_cert_verifier(
            WebPkiClientVerifier::builder(roots.into())
                .build()
                .expect("a verifier"),
        )
        .with_single_cert(vec![own.cert.der().clone()], key);
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.expect("TLS")));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("bound");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else {
                continue;
            };
            let service =
                service_fn(|request| async { Ok::<_, Infallible>(respond(request).await) });
            tokio::spawn(
                http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service)
                    .with_upgrades(),
            );
        }
    });
    (address, own.cert.pem())
}

async fn respond(mut request: Request<Incoming>) -> Response<BoxBody<Bytes, hyper::Error>> {
    let target = request.uri().to_string();
    Response::new(match target.trim_start_matches(API) {
        "" => full_body(r#"{"resources": []}"#),
        "/openapi/v3" => {
            full_body(r#"{"paths": {"apis/example.com/v1": {"serverRelativeURL": "/x"}}}"#)
        }
        "/things?watch=1" => {
            let events =
                stream::iter([Ok(Frame::data(Bytes::from("event")))]).chain(stream::pending());
            BodyExt::boxed(StreamBody::new(events))
        }
        rest => {
            *request.uri_mut() = rest.parse().expect("a path");
            return proxy::respond(request).await;
        }
    })
}

async fn cluster_with_api() -> (Cluster, Agent) {
    let cluster = cluster_with_running_pod().await;
    let mut admin = cluster.admin_client().await;
    let (_, map) = admin
        .get("/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication")
        .await;
    let (address, certificate) = start_server(
        map["data"]["requestheader-client-ca-file"]
            .as_str()
            .expect("a CA"),
    )
    .await;
    let agent = Agent::start_with_backend(&cluster, "node-1", address).await;
    let service = json!({"metadata": {"name": "api"}, "spec": {"ports": [{"port": 443}]}});
    admin
        .post("/api/v1/namespaces/default/services", &service)
        .await;
    let slice = json!({"metadata": {"name": "api", "labels": {"kubernetes.io/service-name": "api"}},
        "addressType": "IPv4", "ports": [{"port": 8443}],
        "endpoints": [{"addresses": ["10.244.0.5"], "targetRef": {"kind": "Pod", "name": "web"}}]});
    admin
        .post(
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
            &slice,
        )
        .await;
    let api_service = json!({"metadata": {"name": "v1.example.com"}, "spec": {"group": "example.com", "version": "v1",
        "groupPriorityMinimum": 1, "versionPriority": 1, "service": {"namespace": "default", "name": "api"},
        "caBundle": base64::engine::general_purpose::STANDARD.encode(certificate)}});
    admin
        .post("/apis/apiregistration.k8s.io/v1/apiservices", &api_service)
        .await;
    wait_for_status(&mut admin, API, StatusCode::OK).await;
    (cluster, agent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_watches_and_upgrades_reach_the_server() {
    let (cluster, _agent) = cluster_with_api().await;
    let mut admin = cluster.admin_client().await;
    let (_, echoed) = admin.post(&format!("{API}/things"), &json!([1])).await;
    assert_eq!(
        (&echoed["method"], &echoed["body"]),
        (&json!("POST"), &json!("[1]"))
    );
    assert!(echoed["headers"]["x-remote-user"].is_string(), "{echoed}");
    let (_, echoed) = admin
        .get(&format!("{API}/things?resourceVersion=99999999"))
        .await;
    assert_eq!(echoed["target"], "/things?resourceVersion=99999999");
    assert_eq!(
        admin.get(&format!("{API}/moved")).await.0,
        StatusCode::BAD_GATEWAY
    );

    let (_, index) = admin.get("/openapi/v3").await;
    let url = index["paths"]["apis/example.com/v1"]["serverRelativeURL"]
        .as_str()
        .expect("a URL");
    assert_eq!(
        admin.get(url).await.1["target"],
        format!("/openapi/v3{API}")
    );

    let mut watch = admin
        .send(admin.request(Method::GET, &format!("{API}/things?watch=1"), ""))
        .await;
    assert_eq!(
        watch
            .frame()
            .await
            .expect("a frame")
            .expect("read")
            .into_data()
            .expect("data"),
        "event"
    );

    let upgrade = format!(
        "GET {API}/shout HTTP/1.1\r\nhost: k\r\nconnection: Upgrade\r\nupgrade: shout\r\n\r\n"
    );
    let response = exchange(&cluster, &format!("{upgrade}hello")).await;
    assert!(
        response.starts_with("HTTP/1.1 101 ") && response.ends_with("HELLO"),
        "{response}"
    );

    // Another CA bundle also applies to the connections that are open.
    let mut admin = cluster.admin_client().await;
    let path = "/apis/apiregistration.k8s.io/v1/apiservices/v1.example.com";
    let (_, mut api_service) = admin.get(path).await;
    api_service["spec"]["caBundle"] = base64::engine::general_purpose::STANDARD
        .encode(cluster.ca.ca_pem())
        .into();
    assert_eq!(
        admin.json(Method::PUT, path, &api_service).await.0,
        StatusCode::OK
    );
    wait_for_status(&mut admin, API, StatusCode::SERVICE_UNAVAILABLE).await;
    cluster.stop().await;
}
