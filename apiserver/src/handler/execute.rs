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
use apiserver_core::freshness;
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
use crate::worker_pool::{Aborted, WorkerQueue};
use crate::{admin_handlers, health, openapi, streams};

/// How long a read waits until this server has applied the requested revision.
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
struct ExecutionState {
    progress: PlanProgress,
    /// Time and random numbers stay the same, so that the objects that webhooks have seen do not
    /// change.
    now: Timestamp,
    seed: [u8; 32],
    /// Number of plans so far that called webhooks.
    webhook_calls: usize,
    /// Additional permit of an expensive request. `None` while the request is not expensive.
    expensive_permit: Option<Arc<InflightPermit>>,
    /// Whether the request holds a lock that requests of other users may wait for.
    holds_quota_lock: bool,
}

/// Result of executing a plan that may have become outdated.
enum Outcome {
    /// The request is finished, successfully or not.
    Respond(Response<ServerBody>),
    /// The request must be planned again, on a newer snapshot.
    Replan,
}

// === impl ServerState ===

impl ServerState {
    /// Executes a request: forwards it to an aggregated API, responds from the state of this
    /// server, or plans it.
    ///
    /// The body is normally in `request`, and `proxy_body` is empty. For the subresource `proxy`,
    /// it is the other way round, because that body is streamed to the backend.
    ///
    /// The futures of rare steps are boxed. Otherwise this future would be as large as its largest
    /// step, and every request would pay for moving it.
    pub(super) async fn execute(
        self: &Arc<Self>,
        request: &mut ParsedRequest,
        parts: Parts,
        proxy_body: ServerBody,
        caller: &AuthenticatedUser,
    ) -> Response<ServerBody> {
        match aggregated::plan(self, request, caller) {
            Ok(Some(plan)) => {
                let forwarding =
                    aggregated::forward(self, plan, request, parts, proxy_body, caller);
                return Box::pin(forwarding).await;
            }
            // The path does not belong to an aggregated API.
            Ok(None) => {}
            Err(error) => return error.into_http(),
        }

        if is_server_endpoint(&request.info) {
            return Box::pin(self.serve_server_endpoint(request, caller)).await;
        }
        self.plan_and_execute(request, parts, proxy_body, caller)
            .await
    }

    /// Plans a request and executes the plan. Repeats both until there is a response.
    async fn plan_and_execute(
        self: &Arc<Self>,
        request: &mut ParsedRequest,
        mut parts: Parts,
        proxy_body: ServerBody,
        caller: &AuthenticatedUser,
    ) -> Response<ServerBody> {
        let mut consistency = request.required_consistency();
        let mut execution = ExecutionState::new(caller);
        let mut quota_lock = None;
        let mut plan_count = 0;

        while plan_count < MAX_PLANS {
            let snapshot = match self.snapshot(consistency, request, caller).await {
                Ok(snapshot) => snapshot,
                Err(error) => return error.into_http(),
            };
            let plan = self.plan(&snapshot, request, caller, &mut execution).await;

            // Webhook calls have their own limit, and do not count as conflicts.
            if !matches!(plan, RequestPlan::CallWebhooks(_)) {
                plan_count += 1;
            }

            // A write must not be refused, for example with 404, only because this server lags.
            if plan.needs_fresh_state(&request.info, consistency) {
                consistency = Consistency::Latest;
                continue;
            }

            // Writes that charge the same quota would conflict, so they take turns. The quota may
            // change while this request waits for the lock, so plan again afterwards.
            if let RequestPlan::Commit(commit) = &plan
                && quota_lock.is_none()
                && let Some(key) = contended_key(&commit.txn)
            {
                quota_lock = Some(self.write_locks.lock(key).await);
                execution.holds_quota_lock = true;
                continue;
            }

            // An arm that does not return leads to another plan.
            match plan {
                RequestPlan::Respond(response) => {
                    return self.respond(response, &request.headers, caller, execution);
                }
                RequestPlan::Commit(commit) => {
                    match self.commit_plan(commit, caller, &execution).await {
                        Outcome::Respond(response) => return response,
                        Outcome::Replan => {}
                    }
                }
                RequestPlan::CallWebhooks(calls) => {
                    if let Err(error) = Box::pin(self.call_webhooks(calls, &mut execution)).await {
                        return error.into_http();
                    }
                }
                RequestPlan::DeleteBatch(batch) => {
                    return Box::pin(self.delete_collection(request, caller, *batch, execution))
                        .await;
                }
                RequestPlan::Watch(plan) => {
                    let revision = snapshot.revision();
                    let start = self.start_watch(plan, revision, request, caller, &mut execution);
                    match Box::pin(start).await {
                        Ok(Outcome::Respond(response)) => {
                            return streams::watch::upgrade_if_requested(
                                self,
                                &caller.limit,
                                &request.headers,
                                parts,
                                response,
                            );
                        }
                        Ok(Outcome::Replan) => {}
                        Err(error) => return error.into_http(),
                    }
                }
                RequestPlan::QueryHistory(plan) => {
                    let query = Box::pin(self.histories.respond(&self.tunnels, *plan));
                    return query.await.into_http();
                }
                RequestPlan::QueryRouteErrors(plan) => {
                    let query = Box::pin(crate::route_errors::respond(&self.tunnels, *plan));
                    return query.await.into_http();
                }
                RequestPlan::QueryMetrics(plan) => {
                    let query = Box::pin(self.stats.respond(&self.tunnels, *plan));
                    return query.await.into_http();
                }
                RequestPlan::Explain(plan) => {
                    let answer =
                        self.explain_or_simulate(*plan, snapshot, request, caller, execution);
                    return Box::pin(answer).await;
                }
                RequestPlan::Connect(plan) => {
                    let guard = self
                        .metrics
                        .long_running(&request.info, caller.audit.clone());
                    parts.headers = std::mem::take(&mut request.headers);
                    let stream = streams::serve_stream(self, *plan, parts, proxy_body, guard);
                    return Box::pin(stream).await;
                }
            }
        }

        too_many_conflicts().into_http()
    }

    /// Commits the transaction of a plan, and renders the response.
    async fn commit_plan(
        self: &Arc<Self>,
        commit: CommitPlan,
        caller: &AuthenticatedUser,
        execution: &ExecutionState,
    ) -> Outcome {
        // Let the other ready requests on this thread plan their writes first, so that the store
        // syncs all of them to disk at once. An idle thread continues immediately.
        tokio::task::yield_now().await;
        let txn_outcome = match self.store.commit(commit.txn).await {
            Ok(txn_outcome) => txn_outcome,
            Err(error) => return Outcome::Respond(commit_failure(&error).into_http()),
        };

        let render = move || commit.reply.render(&txn_outcome);
        match self
            .run_inline_or_on_worker(caller, execution, render)
            .await
        {
            Ok(CommitResponse::Respond(response)) => Outcome::Respond(response.into_http()),
            Ok(CommitResponse::Retry) => Outcome::Replan,
            // The write may have succeeded, so the client must not retry it blindly.
            Err(Aborted) => Outcome::Respond(commit_failure(&CommitError::Unknown).into_http()),
        }
    }

    /// Computes an explanation (`orlop why`) or a simulation (`orlop plan`).
    async fn explain_or_simulate(
        self: &Arc<Self>,
        plan: ExplainPlan,
        snapshot: Arc<Snapshot>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        mut execution: ExecutionState,
    ) -> Response<ServerBody> {
        let response = if plan.is_simulation {
            // Release the permit. A simulation can wait long for a thread, and must not keep the
            // user's expensive writes waiting meanwhile.
            drop(execution.expensive_permit.take());
            crate::simulations::respond(self, caller, snapshot, plan).await
        } else {
            if let Err(error) = self.acquire_expensive_permit(caller, &mut execution).await {
                return error.into_http();
            }
            crate::explanations::respond(self, caller, snapshot, plan).await
        };
        self.respond(response, &request.headers, caller, execution)
    }

    /// Starts a watch that was planned at `revision`.
    async fn start_watch(
        self: &Arc<Self>,
        plan: Box<WatchPlan>,
        revision: u64,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        execution: &mut ExecutionState,
    ) -> Result<Outcome, ApiError> {
        // A stopping server would end the watch at once, so refuse it.
        if self.stop.is_cancelled() {
            return Err(errors::stopping());
        }

        let guard = self
            .metrics
            .long_running(&request.info, caller.audit.clone());
        let needs_conversion = plan.output.needs_webhook_conversion();

        // Catching up on many revisions is expensive.
        if revision.saturating_sub(plan.after) > MAX_INLINE_REVISIONS {
            self.acquire_expensive_permit(caller, execution).await?;
        }

        let hub = self.hub.clone();
        let started = self
            .run_inline_or_on_worker(caller, execution, move || hub.watch(*plan))
            .await;
        let watcher = match started.map_err(|Aborted| errors::stopping())? {
            Ok(watcher) => watcher,
            Err(error) => return Ok(Outcome::Respond(watch_error(error))),
        };

        if execution.expensive_permit.is_none() && watcher.start_bytes() > MAX_INLINE_START_BYTES {
            // Free the watch's memory while waiting for the permit, and start over afterwards.
            drop(watcher);
            self.acquire_expensive_permit(caller, execution).await?;
            return Ok(Outcome::Replan);
        }

        let watcher = if needs_conversion {
            watcher.with_converter(self.clone())
        } else {
            watcher
        };
        let watcher = watcher
            .with_workers(self.workers.clone(), caller.limit.clone())
            .with_start_permit(execution.expensive_permit.take())
            .with_stop(self.stop.child_token().cancelled_owned());
        let head = watch_response(watcher.content_type(), Bytes::new());
        // The watch counts as a long-running request until its body is dropped.
        let body = ServerBody::guarded_stream(watcher, guard);
        Ok(Outcome::Respond(head.map(|_| body)))
    }

    /// Deletes a collection in batches. The first batch is already planned, so each iteration
    /// commits a batch and then plans the next.
    async fn delete_collection(
        self: &Arc<Self>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        mut batch: DeletionBatch,
        mut execution: ExecutionState,
    ) -> Response<ServerBody> {
        let mut deleted = DeletedObjects::default();
        // Where the current batch starts, and how often that batch has been planned.
        let mut position = batch.from.clone();
        let mut plan_count = 1;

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
                let result = self
                    .run_inline_or_on_worker(caller, &execution, record)
                    .await;
                let Ok((response, deleted_so_far)) = result else {
                    return commit_failure(&CommitError::Unknown).into_http();
                };
                if let Some(response) = response {
                    return response
                        .into_http()
                        .map(|body| body.with_expensive_permit(execution.expensive_permit));
                }

                deleted = deleted_so_far;
                position = next.unwrap_or(position);
                plan_count = 1;
            } else if plan_count < MAX_PLANS {
                plan_count += 1;
            } else {
                return too_many_conflicts().into_http();
            }

            execution.progress.deletion_cursor = Some(position.clone());
            batch = match self.plan_next_batch(request, caller, &mut execution).await {
                Ok(batch) => batch,
                Err(response) => return response.into_http(),
            };
        }
    }

    /// Plans the batch that starts at the deletion cursor, and calls the webhooks that it needs.
    /// The error is the response that ends the deletion.
    async fn plan_next_batch(
        self: &Arc<Self>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        execution: &mut ExecutionState,
    ) -> Result<DeletionBatch, ApiError> {
        loop {
            let snapshot = self.store.snapshot();
            match self.plan(&snapshot, request, caller, execution).await {
                RequestPlan::DeleteBatch(batch) => return Ok(*batch),
                RequestPlan::CallWebhooks(calls) => self.call_webhooks(calls, execution).await?,
                RequestPlan::Respond(response) => return Err(Box::new(response)),
                _ => {
                    return Err(errors::internal(
                        "unexpected plan while deleting a collection",
                    ));
                }
            }
        }
    }

    /// Calls webhooks, and records their responses for the next plan. After
    /// [`MAX_WEBHOOK_CALLS`], it fails with the same 409 as a request that is planned too often.
    async fn call_webhooks(
        &self,
        calls: WebhookCalls,
        execution: &mut ExecutionState,
    ) -> Result<(), ApiError> {
        execution.webhook_calls += 1;
        if execution.webhook_calls > MAX_WEBHOOK_CALLS {
            return Err(Box::new(too_many_conflicts()));
        }

        let responses = &mut execution.progress.webhook_responses;
        self.webhooks
            .call_all(&self.tunnels, calls, responses)
            .await;
        Ok(())
    }

    /// Plans a request on this thread, or in the worker pool if that takes too much work.
    async fn plan(
        self: &Arc<Self>,
        snapshot: &Arc<Snapshot>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        execution: &mut ExecutionState,
    ) -> RequestPlan {
        // The planner refuses to delete a Node that the servers need to reach each other.
        if request.info.method == Method::DELETE
            && request.info.resource == kinds::NODE.names.plural
        {
            execution.progress.protected_nodes = self.relay.protected_nodes();
        }

        if execution.expensive_permit.is_none() && request.body.len() as u64 <= MAX_INLINE_WORK {
            let planned =
                self.plan_with_work_limit(MAX_INLINE_WORK, snapshot, request, caller, execution);
            if let Ok(plan) = planned {
                return plan;
            }
        }
        Box::pin(self.plan_on_worker(snapshot, request, caller, execution)).await
    }

    /// Plans a request in the worker pool.
    async fn plan_on_worker(
        self: &Arc<Self>,
        snapshot: &Arc<Snapshot>,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        execution: &mut ExecutionState,
    ) -> RequestPlan {
        if let Err(error) = self.acquire_expensive_permit(caller, execution).await {
            return RequestPlan::Respond(*error);
        }

        let queue = execution.queue(caller);
        let state = self.clone();
        let snapshot = snapshot.clone();
        let request = request.clone();
        let caller = caller.clone();
        let execution = execution.clone();
        let plan =
            move || state.plan_with_work_limit(MAX_WORK, &snapshot, &request, &caller, &execution);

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
    async fn acquire_expensive_permit(
        &self,
        caller: &AuthenticatedUser,
        execution: &mut ExecutionState,
    ) -> Result<(), ApiError> {
        if execution.expensive_permit.is_some() {
            return Ok(());
        }

        let Some(permit) = caller.limit.acquire_expensive().await else {
            return Err(self.too_many_requests());
        };
        execution.expensive_permit = Some(Arc::new(permit));
        Ok(())
    }

    /// Runs a computation in the worker pool if the request is expensive, and otherwise on this
    /// thread. The computation processes the same objects as the planner, so its cost is similar.
    async fn run_inline_or_on_worker<T: Send + 'static>(
        &self,
        caller: &AuthenticatedUser,
        execution: &ExecutionState,
        compute: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Aborted> {
        match execution.expensive_permit {
            None => Ok(compute()),
            Some(_) => Box::pin(self.workers.run(execution.queue(caller), compute)).await,
        }
    }

    /// Runs the planner, and stops it if it needs more than `limit` units of work.
    fn plan_with_work_limit(
        &self,
        limit: u64,
        snapshot: &Snapshot,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
        execution: &ExecutionState,
    ) -> Result<RequestPlan, LimitExceeded> {
        let derived = self.derived.load();
        let config = self.config.load();
        let cluster = ClusterState {
            snapshot,
            derived: &derived,
            config: &config,
        };

        let plan = || {
            let mut rng = StdRng::from_seed(execution.seed);
            let ids = &mut IdGenerator::new(&mut rng);
            work::limited(limit, || {
                resume_request(
                    &cluster,
                    request,
                    &caller.user,
                    execution.now,
                    ids,
                    &execution.progress,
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
        execution: ExecutionState,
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
        response.map(|body| body.with_expensive_permit(execution.expensive_permit))
    }

    /// Returns a snapshot with the consistency that a request needs.
    async fn snapshot(
        &self,
        consistency: Consistency,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
    ) -> Result<Arc<Snapshot>, ApiError> {
        let revision = match consistency {
            Consistency::Any => return Ok(self.store.snapshot()),
            Consistency::Latest => return self.latest_snapshot().await,
            Consistency::NotOlderThan(revision) | Consistency::Exact(revision) => revision,
        };
        let current = self
            .store
            .wait_for_revision(revision, REVISION_TIMEOUT)
            .await
            .map_err(|error| read_failure(&error, self.store.snapshot().revision(), revision))?;
        if !matches!(consistency, Consistency::Exact(_)) {
            return Ok(current);
        }

        // The store returns its current revision at once. It must rebuild an older revision, which
        // can take long, so that is done in the worker pool.
        let store = self.store.clone();
        let read_revision = move || store.snapshot_at(revision);
        let result = if current.revision() == revision {
            read_revision()
        } else {
            self.workers
                .run(caller.limit.worker_queue(), read_revision)
                .await
                .map_err(|Aborted| errors::stopping())?
        };
        result.map_err(|_| continue_token::expired(&request.info.options.continue_token))
    }
}

// === impl AttemptState ===

impl ExecutionState {
    fn new(caller: &AuthenticatedUser) -> ExecutionState {
        ExecutionState {
            progress: PlanProgress {
                audit: caller.audit_annotations(),
                ..PlanProgress::default()
            },
            now: Timestamp::now(),
            seed: rand::rng().random(),
            webhook_calls: 0,
            expensive_permit: None,
            holds_quota_lock: false,
        }
    }

    /// Returns the worker queue for the jobs of this request.
    fn queue(&self, caller: &AuthenticatedUser) -> WorkerQueue {
        // Other users may be waiting for the lock, so its holder runs with priority.
        if self.holds_quota_lock {
            return WorkerQueue::Priority;
        }
        caller.limit.worker_queue()
    }
}

/// Whether a request is for a path that this server answers without a plan.
fn is_server_endpoint(info: &RequestInfo) -> bool {
    let path = &info.path;
    let is_metrics = path == "/metrics" || path == health::METRICS_PATH;
    !info.is_resource
        && (is_metrics || openapi::is_openapi_path(path) || admin_handlers::is_admin_path(path))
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
        WatchError::NotCurrent => freshness::refusal().into_http(),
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
