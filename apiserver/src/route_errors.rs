//! Handles `routeerrors`, `routeprobes` and `routefailures`: asks the gateways of all nodes through
//! the tunnels.

use std::time::Duration;

use api_typed::observation::NodeQuery;
use apiserver_core::Response;
use apiserver_core::plan_types::route_errors_plan::RouteErrorsPlan;
use bytes::Bytes;
use futures::StreamExt as _;
use http::StatusCode;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::response_body::BodyError;
use crate::stats_client;
use crate::tunnel::TunnelRegistry;

/// Time within which all nodes must answer.
const TIMEOUT: Duration = Duration::from_millis(2500);
/// Maximum number of concurrent requests to agents for one query.
const CONCURRENCY: usize = 32;
/// Maximum size of an agent's response.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// Limits the queries in progress. Automatic rollbacks depend on these queries, so they do not
/// share a limit with history queries.
static QUERY_PERMITS: Semaphore = Semaphore::const_new(16);
/// Separate limit for users who only view the errors, so that they cannot delay a rollback either.
static VIEWER_QUERY_PERMITS: Semaphore = Semaphore::const_new(8);

/// Asks the nodes of the plan, starts its probes, and returns the response.
pub(crate) async fn respond(tunnels: &TunnelRegistry, mut plan: RouteErrorsPlan) -> Response {
    let limit = if plan.is_for_viewers() {
        &VIEWER_QUERY_PERMITS
    } else {
        &QUERY_PERMITS
    };
    // The semaphore is never closed.
    let _permit = limit.acquire().await;

    let query = plan.query();
    let queries = plan
        .nodes
        .iter()
        .map(|node| (node.clone(), query.clone()))
        .collect();
    ask_all(tunnels, queries, |node, answer| plan.add(node, answer)).await;

    // Only start the probes. The nodes report their results in the answers to later queries.
    ask_all(tunnels, plan.probe_queries(), |_, _| {}).await;
    plan.render()
}

/// Sends each `(node, query)` pair, and calls `on_answer` for each answer that arrives in time.
async fn ask_all(
    tunnels: &TunnelRegistry,
    queries: Vec<(String, String)>,
    mut on_answer: impl FnMut(&str, &[u8]),
) {
    let deadline = Instant::now() + TIMEOUT;
    let mut answers = futures::stream::iter(queries)
        .map(|(node, query): (String, String)| async move {
            let request = fetch(tunnels, &node, query);
            let answer =
                stats_client::ask(tunnels, &node, "the errors of routes", deadline, request).await;
            (node, answer)
        })
        .buffer_unordered(CONCURRENCY);

    while let Some((node, answer)) = answers.next().await {
        if let Some(answer) = answer {
            on_answer(&node, &answer);
        }
    }
}

async fn fetch(tunnels: &TunnelRegistry, node: &str, query: String) -> Result<Bytes, BodyError> {
    let query = NodeQuery::RouteErrors(query);
    match stats_client::observe(tunnels, node, &query, MAX_RESPONSE_BYTES).await? {
        (StatusCode::OK, body) => Ok(body),
        (status, body) => Err(format!("{status}: {}", String::from_utf8_lossy(&body)).into()),
    }
}
