//! Handles `history.orlop.dev`: queries the agents, and copies their totals periodically.
//!
//! Each node keeps its own history, and a query adds up the answers of all nodes. The server also
//! keeps a *copy* of each node's totals in memory. The copy stands in for a node that does not
//! answer or no longer exists.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::history::{AGENT_PATH, Query, Report, Totals};
use apiserver_core::Response;
use apiserver_core::history_copies::HistoryCopies;
use apiserver_core::plan_types::history_plan::HistoryPlan;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::response_body::BodyError;
use crate::stats_client;
use crate::tunnel::TunnelRegistry;

/// Time within which all nodes must answer the query of a client.
const QUERY_TIMEOUT: Duration = Duration::from_millis(2500);
/// Time between two copies. At most this much of a node's history is lost with the node.
const COPY_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for copying from one node.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of queries of clients that run at the same time. Others wait.
const MAX_QUERIES: usize = 4;
/// Maximum number of concurrent requests to agents for one query.
const QUERY_CONCURRENCY: usize = 32;
/// Maximum number of concurrent requests to agents for copies.
const COPY_CONCURRENCY: usize = 4;
/// Maximum size of an agent's response.
const MAX_RESPONSE_BYTES: usize = 24 << 20;

/// Access to the histories of the nodes.
pub(crate) struct Histories {
    copies: Mutex<HistoryCopies>,
    query_permits: Semaphore,
    /// Origin of the monotonic times in `copies`.
    started: Instant,
}

impl Histories {
    pub(crate) fn new() -> Self {
        Self {
            copies: Mutex::default(),
            query_permits: Semaphore::new(MAX_QUERIES),
            started: Instant::now(),
        }
    }

    /// Asks the nodes of the plan, and returns the response.
    pub(crate) async fn respond(&self, tunnels: &TunnelRegistry, plan: HistoryPlan) -> Response {
        // The semaphore is never closed.
        let _permit = self.query_permits.acquire().await;
        let query = &plan.query;
        let deadline = tokio::time::Instant::now() + QUERY_TIMEOUT;

        let mut totals = Totals::default();
        let mut unresponsive_nodes = BTreeSet::new();
        let mut answers = futures::stream::iter(plan.nodes.clone())
            .map(|node: String| async move {
                let answer = ask(tunnels, &node, query, deadline).await;
                (node, answer)
            })
            .buffer_unordered(QUERY_CONCURRENCY);
        while let Some((node, answer)) = answers.next().await {
            if answer.is_none() {
                unresponsive_nodes.insert(node.clone());
            }
            let copies = self.copies.lock();
            totals.add_node(copies.complete(self.uptime_seconds(), &node, query, answer));
        }

        // Nodes that were not asked contribute the totals that were copied from them.
        let copies = self.copies.lock();
        for node in copies.nodes().filter(|node| !plan.nodes.contains(*node)) {
            totals.add_node(copies.complete(self.uptime_seconds(), node, query, None));
        }
        drop(copies);

        plan.render(&totals, &unresponsive_nodes)
    }

    /// Copies the totals of the connected nodes periodically. Never returns.
    pub(crate) async fn copy_periodically(&self, tunnels: &TunnelRegistry) {
        loop {
            tokio::time::sleep(COPY_INTERVAL).await;
            futures::stream::iter(tunnels.connected_nodes())
                .for_each_concurrent(COPY_CONCURRENCY, |node: String| {
                    self.copy_totals(tunnels, node)
                })
                .await;
            self.copies.lock().expire(self.uptime_seconds());
        }
    }

    async fn copy_totals(&self, tunnels: &TunnelRegistry, node: String) {
        let query = self.copies.lock().next_query(self.uptime_seconds(), &node);
        let deadline = tokio::time::Instant::now() + COPY_TIMEOUT;
        if let Some(report) = ask(tunnels, &node, &query, deadline).await {
            self.copies
                .lock()
                .insert(self.uptime_seconds(), &node, report);
        }
    }

    /// Returns the seconds since the server started.
    fn uptime_seconds(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}

/// Returns the answer of a node, or `None` if the request fails or misses the deadline.
async fn ask(
    tunnels: &TunnelRegistry,
    node: &str,
    query: &Query,
    deadline: tokio::time::Instant,
) -> Option<Report> {
    let request = fetch(tunnels, node, query);
    stats_client::ask(tunnels, node, "the history", deadline, request).await
}

async fn fetch(tunnels: &TunnelRegistry, node: &str, query: &Query) -> Result<Report, BodyError> {
    let json = serde_json::to_string(query)?;
    let path = format!("{AGENT_PATH}?{}", api::url_encoding::encode(&json));
    let body = stats_client::get(tunnels, node, &path, MAX_RESPONSE_BYTES).await?;
    Ok(Report::read(&body, node, query)?)
}
