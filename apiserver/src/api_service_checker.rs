//! Checks whether the servers of aggregated APIs are available.
//!
//! A *check* fetches the discovery document of one APIService, and stores the result. Only the Raft
//! leader runs checks. Each API has its own task, so an unresponsive server delays no other check.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apiserver_core::aggregator::availability::{self, Unavailable};
use apiserver_core::aggregator::discovered::DiscoveredApi;
use apiserver_core::aggregator::{AggregatedApi, ForwardedRequest};
use apiserver_core::webhook_calls::WebhookRoute;
use bytes::Bytes;
use http::Method;
use http_body_util::{BodyExt as _, Limited};
use tokio_util::task::AbortOnDropHandle;

use crate::planned_writes::commit_until_done;
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::ServerState;
use crate::worker_pool::WorkerQueue;

/// Interval for detecting changes of APIServices and of their endpoints.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time until the next check of an available server.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Time until the next check after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of consecutive failed requests after which a server is unavailable.
const MAX_ATTEMPTS: usize = 3;
/// Maximum size of a discovery document.
const MAX_DOCUMENT_BYTES: usize = 16 * 1024 * 1024;

/// An API and the route to its server. The task of the API is restarted when either changes.
#[derive(Clone, PartialEq)]
struct Check {
    api: Arc<AggregatedApi>,
    route: Result<WebhookRoute, Unavailable>,
}

/// Runs the checks until the server stops.
pub(crate) async fn run(state: Arc<ServerState>) {
    let mut tasks: HashMap<String, (Check, AbortOnDropHandle<()>)> = HashMap::new();
    while state.sleep_unless_stopped(POLL_INTERVAL).await {
        // Tasks that stay in `old_tasks` are aborted. On a follower, that is all of them.
        let mut old_tasks = std::mem::take(&mut tasks);
        if !state.store.leadership().borrow().leads() {
            continue;
        }

        // Keep the task of each API whose check has not changed.
        for api in state.derived.load().aggregated().all() {
            let check = Check {
                api: api.clone(),
                route: availability::route(&state.store.snapshot(), &api.service),
            };
            let task = match old_tasks.remove(&api.name) {
                Some((running_check, task)) if running_check == check => task,
                _ => AbortOnDropHandle::new(
                    state
                        .tasks
                        .spawn(check.clone().run_periodically(state.clone())),
                ),
            };
            tasks.insert(api.name.clone(), (check, task));
        }

        let cleanup = commit_until_done(&state, |snapshot, now, _| {
            availability::cleanup_txns(snapshot, now)
        });
        if let Err(error) = cleanup.await {
            tracing::debug!(%error, "cannot clean up after removed APIServices, will retry");
        }
    }
}

// === impl Check ===

impl Check {
    /// Checks the server and stores the result periodically, until the task is aborted.
    async fn run_periodically(self, state: Arc<ServerState>) {
        loop {
            let result = self.discover(&state).await;
            let write_result = commit_until_done(&state, |snapshot, now, _| {
                let txn = availability::record_txn(snapshot, &self.api, &result, now);
                txn.into_iter().collect()
            })
            .await;
            if let Err(error) = &write_result {
                let name = &self.api.name;
                tracing::debug!(%error, name, "cannot update the APIService, will retry");
            }

            let delay = if result.is_ok() && write_result.is_ok() {
                CHECK_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Fetches the resources that the server offers, and its OpenAPI index.
    async fn discover(&self, state: &ServerState) -> Result<DiscoveredApi, Unavailable> {
        let route = self.route.clone()?;
        let url = self.api.service.url(&format!("/{}", self.api.path()));

        let mut attempts = 1;
        let resources = loop {
            match self.get(state, &route, &url).await {
                Ok(resources) => break resources,
                Err(error) if attempts < MAX_ATTEMPTS => {
                    tracing::debug!(%error, url, "cannot fetch the discovery document, will retry");
                    attempts += 1;
                }
                Err(error) => return Err(Unavailable::failed_discovery(&url, &error.to_string())),
            }
        };

        // A server without OpenAPI still counts as available.
        let openapi_url = self.api.service.url("/openapi/v3");
        let openapi = match self.get(state, &route, &openapi_url).await {
            Ok(index) => index,
            Err(error) => {
                tracing::debug!(%error, url, "cannot fetch the OpenAPI index; omitting it");
                Bytes::new()
            }
        };

        let api = self.api.clone();
        let converted = state
            .workers
            .run(WorkerQueue::Priority, move || {
                DiscoveredApi::new(&api, &resources, &openapi)
            })
            .await;
        converted.map_err(|error| Unavailable::failed_discovery(&url, &error.to_string()))
    }

    async fn get(
        &self,
        state: &ServerState,
        route: &WebhookRoute,
        url: &str,
    ) -> Result<Bytes, BodyError> {
        let headers = availability::probe_headers();
        let request = ForwardedRequest {
            api: self.api.clone(),
            route: route.clone(),
            url: url.to_owned(),
            headers,
        };

        let exchange = async {
            let response = state
                .aggregator
                .send(
                    &state.ca,
                    &state.tunnels,
                    request,
                    Method::GET,
                    ServerBody::empty(),
                )
                .await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_DOCUMENT_BYTES)
                .collect()
                .await?;
            if status.is_success() {
                Ok(body.to_bytes())
            } else {
                Err(format!("bad status {status}").into())
            }
        };

        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await?
    }
}
