//! API server and CSI driver for the tests of the volume manager.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use client::Client;
use client::kube::client::Body;
use http::Method;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message;
use proto::csi;
use proto::csi::node_service_capability::{Rpc, Type, rpc};
use proto::plugin_registration::PluginInfo;
use serde_json::{Value, json};
use tonic::{Code, Status};

/// Objects by URL path. It has no lists and no watches.
#[derive(Clone, Default)]
pub(super) struct FakeApi(Arc<Mutex<BTreeMap<String, Value>>>);

impl FakeApi {
    pub(super) fn get(&self, path: &str) -> Value {
        self.0.lock().get(path).cloned().unwrap_or_default()
    }

    /// Applies a merge patch, and creates the object if necessary.
    pub(super) fn patch(&self, path: &str, patch: &Value) {
        merge(self.0.lock().entry(path.to_owned()).or_default(), patch);
    }

    pub(super) fn client(&self) -> Client {
        let api = self.clone();
        Client::in_process(
            tower::service_fn(move |request| api.clone().respond(request)),
            |_| {},
        )
    }

    async fn respond(
        self,
        request: http::Request<Body>,
    ) -> Result<http::Response<Full<Bytes>>, Infallible> {
        let (head, body) = request.into_parts();
        let body: Value =
            serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap_or_default();
        let mut path = head.uri.path().trim_end_matches("/status").to_owned();
        if let Some(name) = body["metadata"]["name"]
            .as_str()
            .filter(|_| head.method == Method::POST)
        {
            path = format!("{path}/{name}");
        }
        if head.method != Method::GET {
            self.patch(&path, &body);
        }
        let (code, body) = match self.get(&path) {
            Value::Null => (
                404,
                json!({"kind": "Status", "code": 404, "reason": "NotFound"}),
            ),
            object => (200, object),
        };
        Ok(http::Response::builder()
            .status(code)
            .body(Full::new(body.to_string().into()))
            .unwrap())
    }
}

fn merge(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        return *target = patch.clone();
    };
    for (name, value) in fields {
        merge(&mut target[name], value);
        target
            .as_object_mut()
            .unwrap()
            .retain(|_, value| !value.is_null());
    }
}

/// Driver with its registrar on one socket. It mounts nothing.
#[derive(Clone, Default)]
pub(super) struct FakeDriver(Arc<Mutex<Calls>>);

#[derive(Default)]
struct Calls {
    /// Method and encoded request of each call.
    received: Vec<(String, Vec<u8>)>,
    /// Method that fails, with its code. Without a code, it never responds.
    fault: Option<(&'static str, Option<Code>)>,
}

impl FakeDriver {
    pub(super) const NAME: &str = "fake.example.com";

    pub(super) fn listen(&self, socket: &Path) {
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

    pub(super) fn set_fault(&self, fault: Option<(&'static str, Option<Code>)>) {
        self.0.lock().fault = fault;
    }

    /// Returns the last request of a method.
    pub(super) fn last<M: Message + Default>(&self, method: &str) -> Option<M> {
        let calls = self.0.lock();
        calls
            .received
            .iter()
            .rfind(|(name, _)| name == method)
            .map(|(_, body)| M::decode(&**body).unwrap())
    }

    /// Forgets all calls, and returns those that change a volume, such as `Stage, Publish`.
    pub(super) fn take_log(&self) -> String {
        let received = std::mem::take(&mut self.0.lock().received);
        let names = received
            .iter()
            .filter_map(|(name, _)| name.strip_prefix("Node")?.strip_suffix("Volume"));
        names.collect::<Vec<_>>().join(", ")
    }

    async fn respond(
        self,
        request: http::Request<Incoming>,
    ) -> Result<http::Response<tonic::body::Body>, Infallible> {
        let (head, body) = request.into_parts();
        let method = head.uri.path().rsplit('/').next().unwrap().to_owned();
        let body = body.collect().await.unwrap().to_bytes();
        let fault = {
            let mut calls = self.0.lock();
            calls.received.push((method.clone(), body[5..].to_vec()));
            calls.fault.filter(|(name, _)| *name == method)
        };
        match fault {
            Some((_, Some(code))) => return Ok(Status::new(code, "as ordered").into_http()),
            Some((_, None)) => std::future::pending::<()>().await,
            None => {}
        }
        let message = response(&method);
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
}

fn response(method: &str) -> Vec<u8> {
    match method {
        "GetInfo" => PluginInfo {
            r#type: "CSIPlugin".into(),
            name: FakeDriver::NAME.into(),
            endpoint: "/var/lib/kubelet/plugins_registry/s".into(),
            supported_versions: vec!["1.0.0".into()],
        }
        .encode_to_vec(),
        "NodeGetInfo" => {
            let topology = Some(csi::Topology {
                segments: [("rack".into(), "7".into())].into(),
            });
            csi::NodeGetInfoResponse {
                node_id: "id-1".into(),
                max_volumes_per_node: 3,
                accessible_topology: topology,
            }
            .encode_to_vec()
        }
        "NodeGetCapabilities" => {
            let kinds = [
                rpc::Type::StageUnstageVolume,
                rpc::Type::GetVolumeStats,
                rpc::Type::ExpandVolume,
            ];
            let capabilities = kinds.map(|kind| csi::NodeServiceCapability {
                r#type: Some(Type::Rpc(Rpc {
                    r#type: kind.into(),
                })),
            });
            csi::NodeGetCapabilitiesResponse {
                capabilities: capabilities.into(),
            }
            .encode_to_vec()
        }
        "NodeGetVolumeStats" => {
            let usage = vec![csi::VolumeUsage {
                available: 10,
                total: 100,
                used: 90,
                unit: csi::volume_usage::Unit::Bytes.into(),
            }];
            csi::NodeGetVolumeStatsResponse { usage }.encode_to_vec()
        }
        _ => Vec::new(),
    }
}
