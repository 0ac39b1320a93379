//! Handles `metrics.k8s.io`: gets the resource usage from the node agents through their tunnels.
//!
//! Other modules also use the functions here to send HTTP requests to an agent.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use api_typed::observation::{AGENT_METHOD, AGENT_PATH, NodeQuery};
use apiserver_core::Response;
use apiserver_core::plan_types::metrics_plan::{MetricsPlan, StatsSummary};
use bytes::Bytes;
use futures::StreamExt as _;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use parking_lot::Mutex;
use proto::tunnel::{KubeletApi, session_request};
use tokio_util::task::AbortOnDropHandle;

use crate::response_body::BodyError;
use crate::tunnel::TunnelRegistry;

/// Timeout of a request to an agent. Nodes that exceed it are omitted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a response is cached. It delays autoscalers, so it is well below the interval at which
/// agents measure.
const CACHE_TTL: Duration = Duration::from_secs(2);
/// Maximum number of concurrent requests to agents.
const MAX_CONCURRENT_REQUESTS: usize = 64;
/// Maximum size of an agent's response.
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// Recent responses of the agents, by node.
#[derive(Default)]
pub(crate) struct StatsCache(Mutex<HashMap<String, CachedStats>>);

struct CachedStats {
    fetched_at: Instant,
    summary: Arc<StatsSummary>,
}

// === impl StatsCache ===

impl StatsCache {
    /// Gets the resource usage that the plan needs, and returns the response.
    pub(crate) async fn respond(&self, tunnels: &TunnelRegistry, plan: MetricsPlan) -> Response {
        let nodes: Vec<String> = plan.nodes().into_iter().map(str::to_owned).collect();
        let stats: BTreeMap<String, StatsSummary> = futures::stream::iter(nodes)
            .map(|node| async move {
                let summary = self.node_stats(tunnels, &node).await?;
                Some((node, (*summary).clone()))
            })
            .buffer_unordered(MAX_CONCURRENT_REQUESTS)
            .filter_map(futures::future::ready)
            .collect()
            .await;

        // Remove expired entries, so that deleted nodes do not stay in the cache.
        let now = Instant::now();
        self.0
            .lock()
            .retain(|_, entry| now.saturating_duration_since(entry.fetched_at) < CACHE_TTL);
        plan.render(&stats)
    }

    /// Returns the usage of a node from the cache or its agent; `None` if the agent does not
    /// answer.
    async fn node_stats(&self, tunnels: &TunnelRegistry, node: &str) -> Option<Arc<StatsSummary>> {
        if let Some(entry) = self.0.lock().get(node)
            && entry.fetched_at.elapsed() < CACHE_TTL
        {
            return Some(entry.summary.clone());
        }

        let deadline = tokio::time::Instant::now() + REQUEST_TIMEOUT;
        let request = fetch(tunnels, node);
        let summary = Arc::new(ask(tunnels, node, "metrics", deadline, request).await?);

        let entry = CachedStats {
            fetched_at: Instant::now(),
            summary: summary.clone(),
        };
        self.0.lock().insert(node.to_owned(), entry);
        Some(summary)
    }
}

/// Awaits a request to the agent of a node. Returns `None` if the agent is not connected, or if the
/// request fails or misses the deadline. `subject` names the requested data in the log.
pub(crate) async fn ask<T>(
    tunnels: &TunnelRegistry,
    node: &str,
    subject: &str,
    deadline: tokio::time::Instant,
    request: impl Future<Output = Result<T, BodyError>>,
) -> Option<T> {
    // A missing agent is not logged, because simulated (hollow) nodes never have an agent.
    if !tunnels.is_connected(node) || tokio::time::Instant::now() >= deadline {
        return None;
    }

    let error = match tokio::time::timeout_at(deadline, request).await {
        Ok(Ok(answer)) => return Some(answer),
        Ok(Err(error)) => error.to_string(),
        Err(timeout) => timeout.to_string(),
    };
    tracing::debug!(node, error, "cannot get {subject} from node agent");
    None
}

async fn fetch(tunnels: &TunnelRegistry, node: &str) -> Result<StatsSummary, BodyError> {
    let body = get(tunnels, node, "/stats/summary", MAX_RESPONSE_BYTES).await?;
    Ok(StatsSummary::read(&body)?)
}

/// Returns the body of an agent's response to a GET request.
pub(crate) async fn get(
    tunnels: &TunnelRegistry,
    node: &str,
    path: &str,
    max_bytes: usize,
) -> Result<Bytes, BodyError> {
    let (status, body) = send(tunnels, node, Method::GET, path, max_bytes).await?;
    if status != StatusCode::OK {
        return Err(format!("node agent returned HTTP {status}").into());
    }
    Ok(body)
}

/// Returns the status and the body of an agent's response to a query for what it has observed.
pub(crate) async fn observe(
    tunnels: &TunnelRegistry,
    node: &str,
    query: &NodeQuery,
    max_bytes: usize,
) -> Result<(StatusCode, Bytes), BodyError> {
    let json = serde_json::to_string(query)?;
    let path = format!("{AGENT_PATH}?{}", api::url_encoding::encode(&json));
    let method = Method::from_bytes(AGENT_METHOD.as_bytes())?;
    send(tunnels, node, method, &path, max_bytes).await
}

/// Returns the status and the body of an agent's response to a request without a body.
pub(crate) async fn send(
    tunnels: &TunnelRegistry,
    node: &str,
    method: Method,
    path: &str,
    max_bytes: usize,
) -> Result<(StatusCode, Bytes), BodyError> {
    let session = tunnels
        .open(node, session_request::Request::KubeletApi(KubeletApi {}))
        .await?;
    let (mut sender, connection) = hosthttp::connect(session.into_pipe()).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, node)
        .body(Empty::<Bytes>::new())?;
    let response = sender.send_request(request.map(hosthttp::box_body)).await?;

    let status = response.status();
    let body = Limited::new(response.into_body(), max_bytes)
        .collect()
        .await?;
    Ok((status, body.to_bytes()))
}
