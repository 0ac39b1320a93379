//! Request handling of one simulated API server: takes a snapshot, plans the request, commits the transaction,
//! responds.

use std::rc::Rc;

use apiserver_core::freshness::{self, Freshness};
use apiserver_core::request::RequestVerb;
use apiserver_core::{
    ClusterState, CommitResponse, Consistency, DeletedObjects, DeletionBatch, DeletionCursor,
    IdGenerator, ParsedRequest, PlanProgress, RequestInfo, RequestPlan, User, authz, bootstrap,
    fencing, heartbeats, resume_request,
};
use bytes::Bytes;
use futures::channel::mpsc;
use futures::future::{Either, select};
use http::{HeaderMap, HeaderValue, Method, header};
use store_core::{Snapshot, TxnOutcome};

use crate::cluster::SimCluster;
use crate::event_loop::{ProcessId, SECOND};
use crate::network::HostId;
use crate::server::{CommitError, SimServer};
use crate::watch_hub::Line;

/// Maximum number of attempts after conflicts.
const MAX_PLANS: usize = 16;
/// How long a read waits until this member has applied the requested revision.
const REVISION_DEADLINE: u64 = 3 * SECOND;

/// API request.
#[derive(Clone)]
pub struct ApiRequest {
    /// Authenticated user.
    pub user: Rc<User>,
    /// HTTP method.
    pub method: Method,
    /// Path and query.
    pub target: String,
    /// Leader term of the client, if it is an elected component.
    pub fence: Option<Rc<str>>,
    /// `Content-Type` header.
    pub content_type: &'static str,
    /// `Accept` header.
    pub accept: &'static str,
    /// Body.
    pub body: Bytes,
}

/// API response.
pub enum ApiResponse {
    /// Complete response.
    Response {
        /// Status code.
        code: u16,
        /// Body.
        body: Bytes,
    },
    /// Stream of watch events.
    Watch(mpsc::UnboundedReceiver<Line>),
}

/// Handles a request.
pub async fn handle_request(
    cluster: Rc<SimCluster>,
    server: Rc<SimServer>,
    from: HostId,
    request: ApiRequest,
) -> ApiResponse {
    if !server.is_ready() {
        return unavailable("the server is not ready");
    }
    if server.freshness() == Freshness::Stalled {
        return respond(&freshness::refusal());
    }

    let (path, query) = request
        .target
        .split_once('?')
        .unwrap_or((&request.target, ""));
    let info = match RequestInfo::parse(&request.method, path, query) {
        Ok(info) => info,
        Err(response) => return respond(&response),
    };
    if info.verb != RequestVerb::Watch && cluster.should_reject() {
        return failure(429, "TooManyRequests", "too many requests");
    }
    if heartbeats::is_heartbeat_path(path) {
        let response = read_heartbeats(&cluster, &server, &info, &request.user);
        return response.map_or_else(
            || unavailable("the server is shutting down"),
            |response| respond(&response),
        );
    }

    let core = ParsedRequest {
        info,
        headers: headers_of(&request),
        body: request.body.clone(),
    };

    let mut consistency = core.required_consistency();
    for _ in 0..MAX_PLANS {
        let snapshot = match snapshot(&server, consistency).await {
            Ok(snapshot) => snapshot,
            Err(response) => return response,
        };
        let Some(prepared) = plan(&cluster, &server, &snapshot, &core, &request.user, None) else {
            return unavailable("the server is shutting down");
        };
        if prepared.needs_fresh_state(&core.info, consistency) {
            consistency = Consistency::Latest;
            continue;
        }
        match prepared {
            RequestPlan::Respond(response) => return respond(&response),
            RequestPlan::Commit(commit) => {
                cluster
                    .checkers
                    .fences
                    .planned(request.fence.as_deref(), &commit.txn);
                match server
                    .commit(commit.txn)
                    .await
                    .unwrap_or(Err(CommitError::Unknown))
                {
                    Ok(outcome) => match commit.reply.render(&outcome) {
                        CommitResponse::Respond(response) => return respond(&response),
                        CommitResponse::Retry => {}
                    },
                    Err(error) => return commit_failure(error),
                }
            }
            RequestPlan::Watch(_) if server.freshness() != Freshness::Current => {
                return respond(&freshness::refusal());
            }
            RequestPlan::Watch(plan) => {
                let Some(past) = server.past(plan.after) else {
                    return failure(410, "Expired", "the resourceVersion is too old");
                };
                let host_id = server.host_id();
                let lines = server.watchers(|watchers| {
                    watchers.add(&cluster.network, host_id, from, *plan, &past)
                });
                return lines.map_or_else(
                    || unavailable("the server is shutting down"),
                    ApiResponse::Watch,
                );
            }
            RequestPlan::DeleteBatch(batch) => {
                return delete_in_batches(&cluster, &server, &core, &request, *batch).await;
            }
            RequestPlan::Explain(_) => {
                return failure(501, "NotImplemented", "explanations are not simulated");
            }
            RequestPlan::CallWebhooks(_)
            | RequestPlan::QueryHistory(_)
            | RequestPlan::QueryRouteErrors(_)
            | RequestPlan::QueryMetrics(_)
            | RequestPlan::Connect(_) => {
                return failure(
                    501,
                    "NotImplemented",
                    "webhooks and connections to nodes are not simulated",
                );
            }
        }
    }
    failure(409, "Conflict", "too many conflicts")
}

fn headers_of(request: &ApiRequest) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(header::ACCEPT, HeaderValue::from_static(request.accept));
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static(request.content_type),
    );
    if let Some(term) = request
        .fence
        .as_deref()
        .and_then(|term| HeaderValue::from_str(term).ok())
    {
        headers.insert(fencing::HEADER, term);
    }
    headers
}

/// Authorizes and answers a request for the heartbeats of nodes.
fn read_heartbeats(
    cluster: &SimCluster,
    server: &SimServer,
    info: &RequestInfo,
    user: &User,
) -> Option<apiserver_core::Response> {
    let view = server.view()?;
    let state = ClusterState {
        snapshot: &view.snapshot,
        derived: &view.derived,
        config: cluster.config.as_ref()?,
    };
    match authz::check(&state, user, &heartbeats::required_permission()) {
        Ok(()) => server.heartbeats(info),
        Err(forbidden) => Some(*forbidden),
    }
}

/// Deletes a collection in several batches.
async fn delete_in_batches(
    cluster: &SimCluster,
    server: &Rc<SimServer>,
    core: &ParsedRequest,
    request: &ApiRequest,
    mut batch: DeletionBatch,
) -> ApiResponse {
    let mut deleted = DeletedObjects::default();
    let mut cursor = batch.from.clone();
    let mut attempts = 1;
    loop {
        let txn = std::mem::take(&mut batch.txn);
        cluster
            .checkers
            .fences
            .planned(request.fence.as_deref(), &txn);
        let outcome = if txn.ops.is_empty() {
            TxnOutcome::Committed {
                revisions: Vec::new(),
            }
        } else {
            match server
                .commit(txn)
                .await
                .unwrap_or(Err(CommitError::Unknown))
            {
                Ok(outcome) => outcome,
                Err(error) => return commit_failure(error),
            }
        };
        if matches!(outcome, TxnOutcome::Committed { .. }) {
            let next = batch.next.clone();
            if let Some(response) = batch.record(&outcome, &mut deleted) {
                return respond(&response);
            }
            (cursor, attempts) = (next.unwrap_or(cursor), 0);
        }
        if attempts >= MAX_PLANS {
            return failure(409, "Conflict", "too many conflicts");
        }
        attempts += 1;
        let Some(view) = server.view() else {
            return unavailable("the server is shutting down");
        };
        batch = match plan(
            cluster,
            server,
            &view.snapshot,
            core,
            &request.user,
            Some(&cursor),
        ) {
            Some(RequestPlan::DeleteBatch(batch)) => *batch,
            Some(RequestPlan::Respond(response)) => return respond(&response),
            _ => return unavailable("the server is shutting down"),
        };
    }
}

fn commit_failure(error: CommitError) -> ApiResponse {
    match error {
        CommitError::Unknown => failure(504, "Timeout", "the outcome is unknown"),
        CommitError::NotLeader => unavailable("there is no leader"),
        CommitError::DiskFull => unavailable("the disk is full"),
    }
}

fn plan(
    cluster: &SimCluster,
    server: &SimServer,
    snapshot: &Snapshot,
    request: &ParsedRequest,
    user: &User,
    cursor: Option<&DeletionCursor>,
) -> Option<RequestPlan> {
    let view = server.view()?;
    let state = ClusterState {
        snapshot,
        derived: &view.derived,
        config: cluster.config.as_ref()?,
    };
    let now = server.clock.wall();
    let progress = PlanProgress {
        deletion_cursor: cursor.cloned(),
        ..PlanProgress::default()
    };
    Some(cluster.sim.rng(|rng| {
        resume_request(
            &state,
            request,
            user,
            now,
            &mut IdGenerator::new(rng),
            &progress,
        )
    }))
}

async fn snapshot(
    server: &Rc<SimServer>,
    consistency: Consistency,
) -> Result<Snapshot, ApiResponse> {
    let current = || {
        server
            .view()
            .map(|view| view.snapshot)
            .ok_or_else(|| unavailable("the server is shutting down"))
    };
    match consistency {
        Consistency::Any => current(),
        Consistency::Latest => match server.confirm().await {
            Ok(true) => current(),
            _ => Err(unavailable("cannot confirm that the state is up to date")),
        },
        Consistency::NotOlderThan(revision) | Consistency::Exact(revision) => {
            let deadline = server.sleep(REVISION_DEADLINE);
            if let Either::Right(_) = select(server.wait_for_revision(revision), deadline).await {
                return Err(failure(504, "Timeout", "Too large resource version"));
            }
            match consistency {
                Consistency::Exact(revision) => server
                    .view_at(revision)
                    .ok_or_else(|| failure(410, "Expired", "the resourceVersion is too old")),
                _ => current(),
            }
        }
    }
}

fn respond(response: &apiserver_core::Response) -> ApiResponse {
    ApiResponse::Response {
        code: response.status.as_u16(),
        body: response.body.to_bytes(),
    }
}

fn unavailable(message: &str) -> ApiResponse {
    failure(503, "ServiceUnavailable", message)
}

fn failure(code: u16, reason: &str, message: &str) -> ApiResponse {
    let code = http::StatusCode::from_u16(code).unwrap_or(http::StatusCode::INTERNAL_SERVER_ERROR);
    respond(&apiserver_core::Response::failure(code, reason, message))
}

/// Makes each server create the bootstrap objects when it starts, before it serves requests.
pub fn serve(cluster: &Rc<SimCluster>) {
    let weak = Rc::downgrade(cluster);
    cluster.on_start(move |server, process_id| {
        let Some(cluster) = weak.upgrade() else {
            return;
        };
        let sim = cluster.sim.clone();
        sim.spawn(process_id, server.clone().follow_freshness());
        sim.spawn(
            process_id,
            create_bootstrap_objects(cluster, server.clone(), process_id),
        );
    });
}

async fn create_bootstrap_objects(
    cluster: Rc<SimCluster>,
    server: Rc<SimServer>,
    process_id: ProcessId,
) {
    loop {
        if server.confirm().await == Ok(true)
            && let (Some(view), Some(config)) = (server.view(), cluster.config.as_ref())
        {
            let now = server.clock.wall();
            let txns = cluster.sim.rng(|rng| {
                bootstrap::bootstrap_txns(&view.snapshot, config, now, &mut IdGenerator::new(rng))
            });
            if txns.is_empty() {
                break;
            }
            for txn in txns {
                // The loop retries failed transactions with a new plan.
                let _: Result<Result<TxnOutcome, CommitError>, _> = server.commit(txn).await;
            }
            continue;
        }
        // A member without quorum may start serving if its local state shows that the bootstrap objects exist.
        if server
            .view()
            .is_some_and(|view| view.snapshot.get(b"/core/namespaces/kube-system").is_some())
        {
            break;
        }
        cluster.sim.sleep(SECOND / 2).await;
    }
    server.set_ready(process_id);
}
