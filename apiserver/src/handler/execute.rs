//! Executes an authenticated request.
//!
//! The *planner* in `apiserver-core` does no I/O. It takes the request and a snapshot of the store,
//! and returns a *plan*: a response, a transaction to commit, webhooks to call, a watch to start,
//! and so on. This module executes the plan. After a write conflict or a webhook call, it runs the
//! planner again.
//!
//! Planning starts on the thread that serves the connection, with a small work limit. A request
//! that exceeds the limit is *expensive*: it needs an additional permit, and is planned again in
//! the worker pool, where it cannot delay small requests.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use api::kinds;
use api::status::Status;
use api::work::{self, LimitExceeded};
use apiserver_core::errors::{self, ApiError};
use apiserver_core::plan_types::explain_plan::ExplainPlan;
use apiserver_core::request::continue_token;
use apiserver_core::{
    BodyChunks, ClusterState, CommitPlan, CommitResponse, Consistency, DeletedObjects,
    DeletionBatch, IdGenerator, ParsedRequest, PlanProgress, RequestInfo, RequestPlan,
    Response as CoreResponse, WatchPlan, WebhookCalls, contended_key, resume_request,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use store::{CommitError, ReadError, Snapshot, TxnOutcome};

use crate::http_response::{IntoHttp as _, commit_failure};
use crate::inflight_limit::InflightPermit;
use crate::response_body::ServerBody;
use crate::response_body::compression;
use crate::server_state::{AuthenticatedUser, ServerState};
use crate::streams::aggregated;
use crate::watch_hub::WatchError;
use crate::worker_pool::{Aborted, UserKey};
use crate::{admin_handlers, health, openapi, streams};

/// How long a read waits until this member has applied the requested revision.
const REVISION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of times that a request is planned because of write conflicts.
const MAX_PLANS: usize = 16;
/// Maximum number of times that one request calls webhooks.
const MAX_WEBHOOK_CALLS: usize = 256;

/// Maximum work of planning a request on the threads that serve all connections, as
/// [`work::charge`] measures it: about half a millisecond. Requests that need more are expensive,
/// and are planned by [`ServerState::workers`].
pub(super) const MAX_INLINE_WORK: u64 = 128 << 10;
/// Maximum work of planning an expensive request: some seconds.
pub(super) const MAX_WORK: u64 = 4 << 30;
/// A watch that starts more than this many revisions ago is expensive.
const MAX_INLINE_REVISIONS: u64 = 1000;
/// A watch that starts with more bytes is expensive until it has sent them.
const MAX_INLINE_START_BYTES: usize = 1 << 20;

/// State that is carried over when a request is planned again.
#[derive(Clone)]
struct AttemptState {
    progress: PlanProgress,
    /// Time and random numbers stay the same, so that the objects that webhooks have seen do not
    /// change.
    now: Timestamp,
    seed: [u8; 32],
    /// Number of plans so far that called webhooks.
    webhook_calls: usize,
    /// Additional permit of an expensive request. `None` while the request is not expensive.
    expensive: Option<Arc<InflightPermit>>,
    /// Whether the request holds a lock that requests of other users may wait for.
    holds_lock: bool,
}

// === impl ServerState ===

impl ServerState {
    /// Executes a request: forwards it to an aggregated API, responds from the state of this
    /// server, or plans it. `body` is the body of a proxied request.
    ///
    /// The futures of rare steps are boxed: this future has the size of its largest step, and each
    /// request copies it.
    pub(super) async fn execute(
        self: &Arc<Self>,
        request: &mut ParsedRequest,
        parts: Parts,
        body: ServerBody,
        caller: &AuthenticatedUser,
    ) -> Response<ServerBody> {
        match aggregated::plan(self, request, caller) {
            Ok(Some(plan)) => {
                let forwarding = aggregated::forward(self, plan, request, parts, body, caller);
                return Box::pin(forwarding).await;
            }
            Ok(None) => {}
            Err(error) => return error.into_http(),
        }

        if is_server_endpoint(&request.info) {
            return Box::pin(self.server_endpoint(request, caller)).await;
        }
        self.plan_and_execute(request, parts, body, caller).await
    }

    /// Plans a request and executes the plan. Repeats both after a write conflict.
    async fn plan_and_execute(
        self: &Arc<Self>,
        request: &mut ParsedRequest,
        mut parts: Parts,
        body: ServerBody,
        caller: &AuthenticatedUser,
    ) -> Response<ServerBody> {
        let mut consistency = request.required_consistency();
        let mut attempt = AttemptState::new(caller);
        let mut write_lock = None;
        let mut attempts = 0;

        while attempts < MAX_PLANS {
            attempts += 1;

            let snapshot = match self.snapshot(consistency, request, caller).await {
                Ok(snapshot) => snapshot,
                Err(error) => return error.into_http(),
            };
            let plan = self.plan(&snapshot, request, caller, &mut attempt).await;
            if plan.needs_fresh_state(&request.info, consistency) {
                consistency = Consistency::Latest;
                continue;
            }

            // Each arm yields the response, or continues with another plan.
            return match plan {
                RequestPlan::Respond(response) => {
                    self.respond(response, &request.headers, caller, attempt)
                }
                RequestPlan::Commit(commit) => {
                    // Serialize the writes to a contended key. Other requests may write the key
                    // while this request waits for the lock, so plan again afterwards.
                    if write_lock.is_none()
                        && let Some(key) = contended_key(&commit.txn)
                    {
                        write_lock = Some(self.write_locks.lock(key).await);
                        attempt.holds_lock = true;
                        continue;
                    }

                    let Some(response) = self.commit_plan(commit, caller, &attempt).await else {
                        continue;
                    };
                    response
                }
                RequestPlan::CallWebhooks(calls) => {
                    if !Box::pin(self.call_webhooks(calls, &mut attempt)).await {
                        break;
                    }
                    // Webhook calls have their own limit, and do not count as conflicts.
                    attempts -= 1;
                    continue;
                }
                RequestPlan::DeleteBatch(batch) => {
                    Box::pin(self.delete_collection(request, caller, *batch, attempt)).await
                }
                // The watch would end immediately, and the client would retry.
                RequestPlan::Watch(_) if self.stop.is_cancelled() => errors::stopping().into_http(),
                RequestPlan::Watch(plan) => {
                    let starting =
                        self.start_watch(plan, snapshot.revision(), request, caller, &mut attempt);
                    let response = match Box::pin(starting).await {
                        Ok(Some(response)) => response,
                        Ok(None) => continue,
                        Err(error) => return error.into_http(),
                    };
                    let headers = &request.headers;
                    streams::watch::upgrade_if_requested(
                        self,
                        &caller.limit,
                        headers,
                        parts,
                        response,
                    )
                }
                RequestPlan::QueryHistory(plan) => {
                    Box::pin(self.histories.respond(&self.tunnels, *plan))
                        .await
                        .into_http()
                }
                RequestPlan::QueryRouteErrors(plan) => {
                    Box::pin(crate::route_errors::respond(&self.tunnels, *plan))
                        .await
                        .into_http()
                }
                RequestPlan::QueryMetrics(plan) => {
                    Box::pin(self.stats.respond(&self.tunnels, *plan))
                        .await
                        .into_http()
                }
                RequestPlan::Explain(plan) => {
                    Box::pin(self.explain_plan(*plan, snapshot, request, caller, attempt)).await
                }
                RequestPlan::Connect(plan) => {
                    let guard = self
                        .metrics
                        .long_running(&request.info, caller.audit.clone());
                    parts.headers = std::mem::take(&mut request.headers);
                    Box::pin(streams::serve_stream(self, *plan, parts, body, guard)).await
                }
            };
        }

        too_many_conflicts().into_http()
    }

    /// Commits the transaction of a plan. Returns `None` if the request must be planned again.
    async fn commit_plan(
        self: &Arc<Self>,
        commit: CommitPlan,
        caller: &AuthenticatedUser,
        attempt: &AttemptState,
    ) -> Option<Response<ServerBody>> {
        // Plan the other requests that are ready on this thread first, so that all share one sync.
        // An idle thread continues immediately.
        tokio::task::yield_now().await;
        let outcome = match self.store.commit(commit.txn).await {
            Ok(outcome) => outcome,
            Err(error) => return Some(commit_failure(&error).into_http()),
        };

        let render = move || commit.reply.render(&outcome);
        match self.run_inline_or_on_worker(caller, attempt, render).await {
            Ok(CommitResponse::Respond(response)) => Some(response.into_http()),
            Ok(CommitResponse::Retry) => None,
            // The write may have succeeded, so the client must not retry it blindly.
            Err(Aborted) => Some(commit_failure(&CommitError::Unknown).into_http()),
        }
    }

    /// Computes an explanation or a simulation.
    async fn explain_plan(
        self: &Arc<Self>,
        plan: ExplainPlan,
        snapshot: Arc<Snapshot>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        mut attempt: AttemptState,
    ) -> Response<ServerBody> {
        let response = if plan.is_simulation {
            // A simulation that waits for its turn must not keep the user's expensive writes
            // waiting.
            attempt.expensive = None;
            crate::plans::respond(self, caller, snapshot, plan).await
        } else {
            if let Err(error) = self.mark_expensive(caller, &mut attempt).await {
                return error.into_http();
            }
            crate::explanations::respond(self, caller, snapshot, plan).await
        };
        self.respond(response, &request.headers, caller, attempt)
    }

    /// Starts a watch that was planned at `revision`. Returns `None` if it must be planned again.
    async fn start_watch(
        self: &Arc<Self>,
        plan: Box<WatchPlan>,
        revision: u64,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        attempt: &mut AttemptState,
    ) -> Result<Option<Response<ServerBody>>, ApiError> {
        let guard = self
            .metrics
            .long_running(&request.info, caller.audit.clone());
        let needs_conversion = plan.output.needs_webhook_conversion();

        // Catching up on many revisions is expensive.
        if revision.saturating_sub(plan.after) > MAX_INLINE_REVISIONS {
            self.mark_expensive(caller, attempt).await?;
        }

        let hub = self.hub.clone();
        let started = self
            .run_inline_or_on_worker(caller, attempt, move || hub.watch(*plan))
            .await;
        let watcher = match started.map_err(|Aborted| errors::stopping())? {
            Ok(watcher) => watcher,
            Err(error) => return Ok(Some(watch_error(error))),
        };

        if attempt.expensive.is_none() && watcher.start_bytes() > MAX_INLINE_START_BYTES {
            // Free the memory while waiting for the permit.
            drop(watcher);
            self.mark_expensive(caller, attempt).await?;
            return Ok(None);
        }

        let watcher = if needs_conversion {
            watcher.with_converter(self.clone())
        } else {
            watcher
        };
        let watcher = watcher
            .with_workers(self.workers.clone(), caller.limit.clone())
            .with_start_permit(attempt.expensive.take())
            .with_stop(self.stop.child_token().cancelled_owned());
        let head = watch_response(watcher.content_type(), Bytes::new());
        // The watch counts as a long-running request until its body is dropped.
        Ok(Some(
            head.map(|_| ServerBody::guarded_stream(watcher, guard)),
        ))
    }

    /// Deletes a collection in batches.
    async fn delete_collection(
        self: &Arc<Self>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        mut batch: DeletionBatch,
        mut attempt: AttemptState,
    ) -> Response<ServerBody> {
        // `attempts` counts the plans of the batch that starts at `position`.
        let mut deleted = DeletedObjects::default();
        let mut attempts = 1;
        let mut position = batch.from.clone();

        loop {
            let txn = std::mem::take(&mut batch.txn);
            let outcome = if txn.ops.is_empty() {
                TxnOutcome::Committed {
                    revisions: Vec::new(),
                }
            } else {
                match self.store.commit(txn).await {
                    Ok(outcome) => outcome,
                    Err(error) => return commit_failure(&error).into_http(),
                }
            };

            // After a commit, respond or advance to the next batch. After a conflict, the position
            // stays the same, so the batch is planned again.
            if matches!(outcome, TxnOutcome::Committed { .. }) {
                let next = batch.next.clone();
                // The job may run on another thread, so `deleted` moves there and back.
                let record = move || {
                    let final_response = batch.record(&outcome, &mut deleted);
                    (final_response, deleted)
                };
                let result = self.run_inline_or_on_worker(caller, &attempt, record).await;
                let Ok((response, deleted_so_far)) = result else {
                    return commit_failure(&CommitError::Unknown).into_http();
                };
                if let Some(response) = response {
                    return response
                        .into_http()
                        .map(|body| body.with_expensive_permit(attempt.expensive));
                }

                deleted = deleted_so_far;
                position = next.unwrap_or(position);
                attempts = 0;
            }

            // Plan the batch that starts at `position`.
            if attempts >= MAX_PLANS {
                return too_many_conflicts().into_http();
            }
            attempts += 1;
            attempt.progress.deletion_cursor = Some(position.clone());
            batch = loop {
                match self
                    .plan(&self.store.snapshot(), request, caller, &mut attempt)
                    .await
                {
                    RequestPlan::DeleteBatch(batch) => break *batch,
                    RequestPlan::CallWebhooks(calls) => {
                        if !self.call_webhooks(calls, &mut attempt).await {
                            return too_many_conflicts().into_http();
                        }
                    }
                    RequestPlan::Respond(response) => return response.into_http(),
                    _ => {
                        return errors::internal("unexpected plan while deleting a collection")
                            .into_http();
                    }
                }
            };
        }
    }

    /// Calls the webhooks that the plan needs. Returns `false` if the request has already called
    /// webhooks too often.
    async fn call_webhooks(&self, calls: WebhookCalls, attempt: &mut AttemptState) -> bool {
        attempt.webhook_calls += 1;
        if attempt.webhook_calls > MAX_WEBHOOK_CALLS {
            return false;
        }

        let responses = &mut attempt.progress.webhook_responses;
        self.webhooks
            .call_all(&self.tunnels, calls, responses)
            .await;
        true
    }

    /// Plans a request on this thread, or in the worker pool if that takes too much work.
    async fn plan(
        self: &Arc<Self>,
        snapshot: &Arc<Snapshot>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        attempt: &mut AttemptState,
    ) -> RequestPlan {
        // The planner refuses to delete a Node that the servers need to reach each other.
        if request.info.method == Method::DELETE
            && request.info.resource == kinds::NODE.names.plural
        {
            attempt.progress.protected_nodes = self.relay.protected_nodes();
        }

        if attempt.expensive.is_none() && request.body.len() as u64 <= MAX_INLINE_WORK {
            let planned = self.plan_within(MAX_INLINE_WORK, snapshot, request, caller, attempt);
            if let Ok(plan) = planned {
                return plan;
            }
        }
        Box::pin(self.plan_expensive(snapshot, request, caller, attempt)).await
    }

    /// Plans a request in the worker pool.
    async fn plan_expensive(
        self: &Arc<Self>,
        snapshot: &Arc<Snapshot>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        attempt: &mut AttemptState,
    ) -> RequestPlan {
        if let Err(error) = self.mark_expensive(caller, attempt).await {
            return RequestPlan::Respond(*error);
        }

        let queue = attempt.queue(caller);
        let state = self.clone();
        let snapshot = snapshot.clone();
        let request = request.clone();
        let caller = caller.clone();
        let attempt = attempt.clone();
        let plan = move || state.plan_within(MAX_WORK, &snapshot, &request, &caller, &attempt);

        match self.workers.run(queue, plan).await {
            Ok(Ok(plan)) => plan,
            Ok(Err(LimitExceeded)) => RequestPlan::Respond(CoreResponse::failure(
                StatusCode::PAYLOAD_TOO_LARGE,
                "RequestEntityTooLarge",
                "the request needs too much processing time; divide it, for example read a \
                 collection in pages",
            )),
            Err(Aborted) => RequestPlan::Respond(*errors::stopping()),
        }
    }

    /// Marks the request as expensive. Waits if the user has too many expensive requests.
    async fn mark_expensive(
        &self,
        caller: &AuthenticatedUser,
        attempt: &mut AttemptState,
    ) -> Result<(), ApiError> {
        if attempt.expensive.is_some() {
            return Ok(());
        }

        let Some(permit) = caller.limit.acquire_expensive().await else {
            return Err(self.too_many_requests());
        };
        attempt.expensive = Some(Arc::new(permit));
        Ok(())
    }

    /// Runs a computation in the worker pool if the request is expensive, and otherwise on this
    /// thread. The computation processes the same objects as the planner, so its cost is similar.
    async fn run_inline_or_on_worker<T: Send + 'static>(
        &self,
        caller: &AuthenticatedUser,
        attempt: &AttemptState,
        compute: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Aborted> {
        match attempt.expensive {
            None => Ok(compute()),
            Some(_) => Box::pin(self.workers.run(attempt.queue(caller), compute)).await,
        }
    }

    /// Runs the planner, and stops it if it needs more than `limit` units of work.
    fn plan_within(
        &self,
        limit: u64,
        snapshot: &Snapshot,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        attempt: &AttemptState,
    ) -> Result<RequestPlan, LimitExceeded> {
        let derived = self.derived.load();
        let config = self.config.load();
        let cluster = ClusterState {
            snapshot,
            derived: &derived,
            config: &config,
        };

        let plan = || {
            let mut rng = StdRng::from_seed(attempt.seed);
            let ids = &mut IdGenerator::new(&mut rng);
            work::limited(limit, || {
                resume_request(
                    &cluster,
                    request,
                    &caller.user,
                    attempt.now,
                    ids,
                    &attempt.progress,
                )
            })
        };

        // A panic in the planner must not affect other requests on the same connection.
        catch_unwind(AssertUnwindSafe(plan)).unwrap_or_else(|_| {
            tracing::error!(
                method = %request.info.method,
                path = request.info.path,
                "request planning panicked"
            );
            Ok(RequestPlan::Respond(*errors::internal(
                "request planning failed",
            )))
        })
    }

    /// Converts a response to HTTP, compressed if it is large and the client accepts gzip.
    fn respond(
        &self,
        mut response: CoreResponse,
        headers: &HeaderMap,
        caller: &AuthenticatedUser,
        attempt: AttemptState,
    ) -> Response<ServerBody> {
        // The audit log cannot read a compressed body.
        let should_compress = response.status == StatusCode::OK
            && compression::should_compress(headers, response.body.len())
            && !caller.audits_response_body(StatusCode::OK);

        let response = if should_compress {
            let body = std::mem::replace(&mut response.body, BodyChunks::One(Bytes::new()));
            let stream = compression::gzip_stream(body, self.workers.clone(), caller.limit.clone());
            let mut response = response.into_http().map(|_| ServerBody::gzip(stream));
            let headers = response.headers_mut();
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
            response
        } else {
            response.into_http()
        };
        response.map(|body| body.with_expensive_permit(attempt.expensive))
    }

    /// Returns a snapshot with the consistency that a request needs.
    async fn snapshot(
        &self,
        consistency: Consistency,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
    ) -> Result<Arc<Snapshot>, ApiError> {
        let (result, revision) = match consistency {
            Consistency::Any => return Ok(self.store.snapshot()),
            Consistency::Latest => (self.store.linearizable_snapshot().await, 0),
            Consistency::NotOlderThan(revision) | Consistency::Exact(revision) => {
                let catch_up = self.store.wait_for_revision(revision, REVISION_TIMEOUT);
                (catch_up.await, revision)
            }
        };
        let current = result
            .map_err(|error| read_failure(&error, self.store.snapshot().revision(), revision))?;
        if !matches!(consistency, Consistency::Exact(_)) {
            return Ok(current);
        }

        // Rebuilding an old state can take long, so that is done in the worker pool.
        let store = self.store.clone();
        let rebuild = move || store.snapshot_at(revision);
        let rebuilt = if current.revision() == revision {
            rebuild()
        } else {
            self.workers
                .run(caller.limit.user_key(), rebuild)
                .await
                .map_err(|Aborted| errors::stopping())?
        };
        rebuilt.map_err(|_| continue_token::expired(&request.info.options.continue_token))
    }
}

// === impl AttemptState ===

impl AttemptState {
    fn new(caller: &AuthenticatedUser) -> AttemptState {
        AttemptState {
            progress: PlanProgress {
                audit: caller.audit_annotations(),
                ..PlanProgress::default()
            },
            now: Timestamp::now(),
            seed: rand::rng().random(),
            webhook_calls: 0,
            expensive: None,
            holds_lock: false,
        }
    }

    /// Returns the worker queue for the jobs of this request. `None` is the administrators' queue.
    fn queue(&self, caller: &AuthenticatedUser) -> Option<UserKey> {
        // Other users may be waiting for the lock, so its holder runs with priority.
        if self.holds_lock {
            return None;
        }
        caller.limit.user_key()
    }
}

/// Whether a request is for a path that this server answers without a plan.
fn is_server_endpoint(info: &RequestInfo) -> bool {
    let path = &info.path;
    let is_metrics = path == "/metrics" || path == health::METRICS_PATH;
    !info.is_resource
        && (is_metrics || openapi::is_openapi(path) || admin_handlers::is_admin_path(path))
}

/// Returns a response with these lines of a watch.
fn watch_response(content_type: &'static str, lines: Bytes) -> Response<ServerBody> {
    CoreResponse {
        content_type,
        ..CoreResponse::text(StatusCode::OK, lines)
    }
    .into_http()
}

/// Returns the response for a watch that cannot start.
fn watch_error(error: WatchError) -> Response<ServerBody> {
    match error {
        WatchError::Expired { content_type, line } => watch_response(content_type, line),
        WatchError::NoLeader => ApiError::from(Status::unavailable(error.to_string())).into_http(),
    }
}

fn too_many_conflicts() -> CoreResponse {
    let message = "too many write conflicts on this object, please try again";
    CoreResponse::failure(StatusCode::CONFLICT, "Conflict", message)
}

fn read_failure(error: &ReadError, current: u64, requested: u64) -> ApiError {
    match error {
        ReadError::TimedOut => Status::too_large_resource_version(requested, current).into(),
        ReadError::Unconfirmed | ReadError::Closed => Status::unavailable(error.to_string()).into(),
    }
}
