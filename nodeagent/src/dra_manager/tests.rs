//! Tests with a DRA driver on a real socket, and an agent that restarts.

use std::convert::Infallible;
use std::path::Path;

use bytes::Bytes;
use client::kube::client::Body;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use proto::dra::{Device, NodePrepareResourceResponse, NodePrepareResourcesResponse};
use proto::plugin_registration::PluginInfo;
use serde_json::{from_value, json};

use super::*;
use crate::plugin_registry::PluginHandler;

/// Paths of the calls to the driver, and whether it fails.
#[derive(Clone, Default)]
struct FakeDriver(Arc<Mutex<(Vec<String>, bool)>>);

impl FakeDriver {
    fn listen(&self, socket: &Path) {
        let listener = tokio::net::UnixListener::bind(socket).unwrap();
        let driver = self.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let driver = driver.clone();
                let service =
                    hyper::service::service_fn(move |request| driver.clone().respond(request));
                let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
            }
        });
    }

    async fn respond(
        self,
        request: http::Request<Incoming>,
    ) -> Result<http::Response<tonic::body::Body>, Infallible> {
        let path = request
            .uri()
            .path()
            .trim_start_matches("/k8s.io.kubelet.pkg.apis.dra.")
            .to_owned();
        request.into_body().collect().await.unwrap();
        // Without devices, this is also a successful response to NodeUnprepareResources.
        let mut result = NodePrepareResourceResponse::default();
        if path.ends_with("/NodePrepareResources") {
            result.devices.push(Device {
                request_names: Vec::new(),
                cdi_device_ids: vec!["a.io/gpu=0".into()],
            });
        }
        self.0.lock().0.push(path);
        if self.0.lock().1 {
            return Ok(tonic::Status::internal("as ordered").into_http());
        }
        let message = NodePrepareResourcesResponse {
            claims: [("c1".to_owned(), result)].into(),
        }
        .encode_to_vec();
        let frame = [
            &[0],
            &u32::try_from(message.len()).unwrap().to_be_bytes()[..],
            &message,
        ]
        .concat();
        let trailers = http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
        let body =
            Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))));
        Ok(http::Response::new(tonic::body::Body::new(body)))
    }

    fn take_log(&self) -> String {
        std::mem::take(&mut self.0.lock().0).join(", ")
    }
}

/// Starts an agent whose driver supports one version. Its API server has a claim for the pods `a`
/// and `b`.
async fn start(dir: &Path, version: &str) -> DraManager {
    let service = tower::service_fn(|_: http::Request<Body>| async {
        let consumers = ["a", "b"].map(|uid| json!({"resource": "pods", "name": uid, "uid": uid}));
        let results = json!([{"request": "r", "driver": "a.io", "pool": "n", "device": "0"}]);
        let status =
            json!({"reservedFor": consumers, "allocation": {"devices": {"results": results}}});
        let body = json!({"metadata": {"name": "gpu", "uid": "c1"}, "status": status}).to_string();
        Ok::<_, Infallible>(http::Response::new(Full::new(Bytes::from(body))))
    });
    let manager = DraManager::new(
        &KubeletConfig::new("n", dir, Vec::new()),
        Client::in_process(service, |_| {}),
    );
    let plugin = PluginInfo {
        name: "a.io".into(),
        supported_versions: vec![version.into()],
        ..PluginInfo::default()
    };
    manager
        .plugins
        .register(&dir.join("s"), plugin)
        .await
        .unwrap();
    manager
}

fn pod(uid: &str) -> Pod {
    let spec =
        json!({"containers": [], "resourceClaims": [{"name": "g", "resourceClaimName": "gpu"}]});
    from_value(json!({"metadata": {"namespace": "d", "uid": uid}, "spec": spec})).unwrap()
}

fn driver_in_folder() -> (FakeDriver, tempfile::TempDir) {
    let driver = FakeDriver::default();
    let folder = tempfile::tempdir().unwrap();
    driver.listen(&folder.path().join("s"));
    (driver, folder)
}

#[tokio::test]
async fn shared_claim_outlasts_restarts_until_its_last_pod_ends() {
    let (driver, folder) = driver_in_folder();
    let manager = start(folder.path(), "v1.DRAPlugin").await;
    manager.prepare(&pod("a")).await.unwrap();
    manager.prepare(&pod("b")).await.unwrap();
    assert!(manager.prepare(&pod("c")).await.is_err());
    assert_eq!(driver.take_log(), "v1.DRAPlugin/NodePrepareResources");

    let manager = start(folder.path(), "v1beta1.DRAPlugin").await;
    let container =
        from_value(json!({"name": "c", "resources": {"claims": [{"name": "g"}]}})).unwrap();
    assert_eq!(
        manager.cdi_devices(&pod("a"), &container).await.unwrap(),
        ["a.io/gpu=0"]
    );
    manager.unprepare("a").await.unwrap();
    assert_eq!(driver.take_log(), "");
    // A new sandbox, as after a reboot.
    manager.prepare(&pod("b")).await.unwrap();
    assert_eq!(driver.take_log(), "v1beta1.DRAPlugin/NodePrepareResources");
    manager.unprepare("b").await.unwrap();
    assert_eq!(
        driver.take_log(),
        "v1beta1.DRAPlugin/NodeUnprepareResources"
    );
    assert!(manager.pod_uids().is_empty());
}

#[tokio::test]
async fn claim_whose_preparation_has_failed_is_unprepared_after_a_restart() {
    let (driver, folder) = driver_in_folder();
    driver.0.lock().1 = true;
    let error = start(folder.path(), "v1.DRAPlugin")
        .await
        .prepare(&pod("a"))
        .await
        .unwrap_err();
    assert!(error.to_string().ends_with("as ordered"), "{error}");
    let manager = start(folder.path(), "v1.DRAPlugin").await;
    assert!(manager.unprepare("a").await.is_err());
    assert!(manager.pod_uids().contains("a"));
    driver.0.lock().1 = false;
    manager.unprepare("a").await.unwrap();
    assert!(manager.pod_uids().is_empty());

    fs::write(folder.path().join(TABLE_FILE), "{").unwrap();
    let damaged = start(folder.path(), "v1.DRAPlugin")
        .await
        .prepare(&pod("a"))
        .await;
    assert!(matches!(damaged, Err(DraError::Read { .. })));
}
