//! HTTP API of the node agent, reached through the tunnel or the kubelet port. It has the kubelet's
//! endpoints for monitoring and logs, which only read. The endpoints for the history, observations
//! and transfers of volumes are available only through the tunnel.

pub(crate) mod listener;
mod node_logs;
mod observations;
mod volume_transfer;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cri::ContainerState;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use nodeagent_core::pod;
use nodeagent_core::stats::{ContainerRef, ContainerRefs};
use secure_serving::{TEXT, respond};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::config::VAR_LOG;
use crate::kubelet_client;
use crate::metrics::{self, cadvisor, resource};
use crate::pod_manager::PodManager;

const JSON: &str = "application/json";
const PROMETHEUS: &str = ::metrics::CONTENT_TYPE;

/// Serves one connection of the tunnel until the client closes it.
pub(crate) async fn serve(
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    manager: Arc<PodManager>,
) {
    let connection = hosthttp::serve(&http1::Builder::new(), io, move |request| {
        route_tunnel_request(request, manager.clone())
    });
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection to the agent's HTTP API failed");
    }
}

/// Handles a request that has come through the tunnel.
async fn route_tunnel_request(
    request: Request<Incoming>,
    manager: Arc<PodManager>,
) -> Response<Full<Bytes>> {
    if observations::is_requested(&request) {
        let query = request.uri().query().unwrap_or_default().to_owned();
        return observations::serve(query, &manager).await;
    }

    if manager.node.config.has_external_kubelet
        && matches!(*request.method(), Method::GET | Method::HEAD)
    {
        return match kubelet_client::get(&manager.node.config, request.uri().to_string()).await {
            Ok(response) => response,
            Err(error) => respond(StatusCode::BAD_GATEWAY, TEXT, format!("{error}\n")),
        };
    }

    if request.uri().path() == api::history::AGENT_PATH {
        return match manager
            .history
            .report(request.uri().query().unwrap_or_default())
        {
            Some(report) => respond(StatusCode::OK, JSON, report),
            None => respond(
                StatusCode::BAD_REQUEST,
                TEXT,
                "invalid query for the history\n".into(),
            ),
        };
    }

    if volume_transfer::is_requested(&request) {
        return volume_transfer::accept(request, manager.node.clone());
    }
    serve_kubelet_api(request.method(), request.uri().path(), &manager).await
}

/// Serves the kubelet's read-only endpoints, for both the tunnel and the kubelet port.
async fn serve_kubelet_api(
    method: &Method,
    path: &str,
    manager: &PodManager,
) -> Response<Full<Bytes>> {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return respond(
            StatusCode::METHOD_NOT_ALLOWED,
            TEXT,
            "Method Not Allowed\n".into(),
        );
    }

    match path.trim_end_matches('/') {
        "/healthz" => respond(StatusCode::OK, TEXT, "ok".into()),
        "/pods" => respond(StatusCode::OK, JSON, pods_json(manager)),
        "/runningpods" => respond_or_fail(JSON, running_pods_json(manager).await),
        "/stats/summary" => {
            let refs = container_refs(manager).await;
            let summary = refs.map(|refs| {
                manager
                    .node
                    .stats
                    .lock()
                    .summary(&manager.node.config.node_name, &refs)
            });
            respond_or_fail(JSON, summary.map(|summary| summary.to_string()))
        }
        "/metrics/resource" => {
            let refs = container_refs(manager).await;
            let text = refs.map(|refs| resource::render(manager.node.stats.lock().latest(), &refs));
            respond_or_fail(PROMETHEUS, text)
        }
        "/metrics/cadvisor" => respond_or_fail(PROMETHEUS, cadvisor_metrics(manager).await),
        "/metrics/gateway" => {
            let config = &manager.node.config;
            respond(
                StatusCode::OK,
                PROMETHEUS,
                (config.gateway_metrics)(config.data_dir.clone()).await,
            )
        }
        "/metrics/probes" => respond(
            StatusCode::OK,
            PROMETHEUS,
            manager.node.probe_metrics.lock().render(),
        ),
        "/metrics/slis" => respond(StatusCode::OK, PROMETHEUS, metrics::health()),
        "/metrics" => respond_or_fail(PROMETHEUS, agent_metrics(manager).await),
        path if let Some(rest) = path.strip_prefix("/logs")
            && (rest.is_empty() || rest.starts_with('/')) =>
        {
            node_logs::get(
                manager.node.config.host_path(Path::new(VAR_LOG)),
                rest.to_owned(),
            )
            .await
        }
        _ => {
            let endpoints = "/healthz, /logs/, /metrics, \
                 /metrics/{cadvisor,gateway,probes,resource,slis}, /pods, /runningpods, \
                 /stats/summary";
            respond(
                StatusCode::NOT_FOUND,
                TEXT,
                format!("404 page not found: this node serves {endpoints}\n"),
            )
        }
    }
}

/// Returns a PodList of the pods that are bound to the node, as the agent has them.
fn pods_json(manager: &PodManager) -> String {
    let bound = manager.bound_pods();
    let items: Vec<&_> = bound.iter().map(Arc::as_ref).collect();
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}).to_string()
}

/// Responds with a text that was computed from the runtime's data, or with the runtime's error.
fn respond_or_fail(
    content_type: &'static str,
    text: Result<String, cri::RuntimeError>,
) -> Response<Full<Bytes>> {
    match text {
        Ok(text) => respond(StatusCode::OK, content_type, text),
        Err(error) => respond(
            StatusCode::INTERNAL_SERVER_ERROR,
            TEXT,
            format!("{error}\n"),
        ),
    }
}

/// Returns a PodList of the pods that run, as the runtime knows them: with only names, UIDs and
/// images.
async fn running_pods_json(manager: &PodManager) -> Result<String, cri::RuntimeError> {
    let runtime = &manager.node.runtime;
    let sandboxes = runtime.list_sandboxes().await?;
    let mut containers = runtime.list_containers().await?;
    containers.retain(|container| matches!(container.state, ContainerState::Running { .. }));

    let mut items = Vec::new();
    for sandbox in sandboxes {
        let pod_containers = containers
            .iter()
            .filter(|container| container.sandbox == sandbox.id);
        let pod_containers: Vec<_> = pod_containers
            .map(|container| json!({"name": container.name, "image": container.image}))
            .collect();
        if sandbox.ready || !pod_containers.is_empty() {
            let metadata = json!({
                "namespace": sandbox.pod_namespace,
                "name": sandbox.pod_name,
                "uid": sandbox.pod_uid,
            });
            items.push(json!({"metadata": metadata, "spec": {"containers": pod_containers}}));
        }
    }
    Ok(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}).to_string())
}

async fn cadvisor_metrics(manager: &PodManager) -> Result<String, cri::RuntimeError> {
    let runtime = &manager.node.runtime;
    // List the containers last: one that has exited in the meantime has no cgroup, and its counters
    // would read 0.
    let metrics = runtime.metrics().await?;
    let mut sandboxes = runtime.list_sandboxes().await?;
    let mut containers = runtime.list_containers().await?;
    sandboxes.retain(|sandbox| sandbox.ready);
    containers.retain(|container| matches!(container.state, ContainerState::Running { .. }));
    Ok(cadvisor::render(
        &manager.node.machine,
        &sandboxes,
        &containers,
        &metrics,
        jiff::Timestamp::now(),
    ))
}

/// Maps the running containers to their pods.
async fn container_refs(manager: &PodManager) -> Result<ContainerRefs, cri::RuntimeError> {
    let containers = manager.node.runtime.list_containers().await?;
    let sandboxes = manager.node.runtime.list_sandboxes().await?;

    let mut owners = ContainerRefs::new();
    for container in containers {
        if !matches!(container.state, ContainerState::Running { .. }) {
            continue;
        }
        let Some(sandbox) = sandboxes
            .iter()
            .find(|sandbox| sandbox.id == container.sandbox)
        else {
            continue;
        };
        let owner = ContainerRef {
            namespace: sandbox.pod_namespace.clone(),
            pod: sandbox.pod_name.clone(),
            uid: sandbox.pod_uid.clone(),
            container: container.name,
        };
        owners.insert(container.id, owner);
    }
    Ok(owners)
}

/// Returns the text of `/metrics`: the kubelet's metrics, and the metrics of the whole process with
/// its proxy and DNS.
async fn agent_metrics(manager: &PodManager) -> Result<String, cri::RuntimeError> {
    let containers = container_refs(manager).await?.len();
    let active = manager
        .workers()
        .values()
        .filter(|handle| !pod::is_terminal(&handle.pod()))
        .count();
    let starts = manager.node.pod_starts.lock().render();
    Ok(
        metrics::kubelet(&manager.node.config.node_name, active, containers)
            + &starts
            + &manager.node.volumes.metrics()
            + &manager.replication.metrics()
            + &::metrics::text(),
    )
}
