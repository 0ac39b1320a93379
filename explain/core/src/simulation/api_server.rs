//! API server of a simulation: plans requests on a copy of the store, and commits them at once.

use std::collections::VecDeque;
use std::sync::Arc;

use apiserver_core::webhook_calls::{ReviewKind, WebhookError};
use apiserver_core::{
    ApiServerConfig, ClusterState, CommitResponse, IdGenerator, ParsedRequest, PlanProgress,
    RequestInfo, RequestPlan, Response, StateIndexes, User, resume_request,
};
use bytes::Bytes;
use client_core::clock::{ClockReading, MonotonicTime};
use client_core::error::ClientError;
use client_core::list_watch_codec::JSON;
use client_core::object::ObjectRef;
use client_core::writes::{ApiWrite, PatchType, Precondition, delete_options};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use jiff::Timestamp;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use store_core::KvEvent;
use store_core::state::StateMachine;

/// Work of a request, in reconciles that change nothing.
const REQUEST_WORK: usize = 10;
/// Size of a response that counts as one more unit of work. This also bounds the memory of the copy.
const BYTES_PER_WORK: usize = 512;
/// Maximum number of times that a request is planned. Each mutating webhook needs a round.
const MAX_ROUNDS: usize = 64;

/// Copy of the store, with the clock and the random numbers of the simulation.
pub(crate) struct ApiServer<'a> {
    store: StateMachine,
    indexes: StateIndexes,
    config: &'a ApiServerConfig,
    pub rng: StdRng,
    pub now: ClockReading,
    /// Time of the last commit.
    pub written_at: MonotonicTime,
    /// Events that the informers have not seen yet.
    pub events: VecDeque<Arc<KvEvent>>,
    /// Measure of the CPU time that the simulation has used. It does not depend on the host.
    pub work: usize,
    /// Whether an admission webhook was assumed to allow a request.
    pub has_skipped_admission: bool,
    /// Number of requests that failed because they need a conversion webhook.
    pub skipped_conversions: usize,
}

/// API request.
pub(crate) struct Request {
    pub method: Method,
    /// Path and query.
    pub target: String,
    pub content_type: String,
    pub accept: &'static str,
    pub body: Bytes,
}

// === impl Request ===

impl Request {
    pub fn new(method: Method, target: String, content_type: &str, body: &Value) -> Self {
        Self {
            method,
            target,
            content_type: content_type.into(),
            accept: JSON,
            body: body.to_string().into(),
        }
    }

    pub fn get(target: String, accept: &'static str) -> Self {
        Self {
            method: Method::GET,
            target,
            content_type: JSON.into(),
            accept,
            body: Bytes::new(),
        }
    }

    pub fn post(target: String, body: &Value) -> Self {
        Self::new(Method::POST, target, JSON, body)
    }

    pub fn merge_patch(target: &ObjectRef, body: &Value) -> Self {
        Self::new(
            Method::PATCH,
            target.path(None),
            PatchType::Merge.content_type(),
            body,
        )
    }

    pub fn patch_status(target: &ObjectRef, status: &Value) -> Self {
        let content_type = PatchType::Strategic.content_type();
        Self::new(
            Method::PATCH,
            target.path(Some("status")),
            content_type,
            &json!({"status": status}),
        )
    }

    pub fn delete(target: &ObjectRef, grace_period_seconds: Option<i64>) -> Self {
        let options = delete_options(&Precondition::none(), grace_period_seconds, None);
        Self::new(Method::DELETE, target.path(None), JSON, &options)
    }

    /// Returns the request for a write of a controller or of the scheduler; `None` for an event.
    pub fn of(write: ApiWrite) -> Option<Self> {
        Some(match write {
            ApiWrite::Create {
                resource,
                namespace,
                object,
            } => Self::post(resource.collection_path(Some(&namespace)), &object),
            ApiWrite::CreateSubresource {
                target,
                subresource,
                object,
            } => Self::post(target.path(Some(subresource)), &object),
            ApiWrite::ReplaceSubresource {
                target,
                subresource,
                object,
            } => Self::new(Method::PUT, target.path(Some(subresource)), JSON, &object),
            ApiWrite::Patch {
                target,
                subresource,
                precondition,
                kind,
                mut body,
            } => {
                precondition.add_to_patch(kind, &mut body);
                Self::new(
                    Method::PATCH,
                    target.path(subresource) + &kind.query(),
                    kind.content_type(),
                    &body,
                )
            }
            ApiWrite::Delete {
                target,
                precondition,
                grace_period_seconds,
                propagation,
            } => {
                let options = delete_options(&precondition, grace_period_seconds, propagation);
                Self::new(Method::DELETE, target.path(None), JSON, &options)
            }
            ApiWrite::Event(_) => return None,
        })
    }

    /// Parses the request line.
    pub fn info(&self) -> Result<RequestInfo, ClientError> {
        let (path, query) = self
            .target
            .split_once('?')
            .unwrap_or((self.target.as_str(), ""));
        RequestInfo::parse(&self.method, path, query).map_err(|response| {
            ClientError::from_response(response.status, &response.body.to_bytes())
        })
    }
}

// === impl ApiServer ===

impl<'a> ApiServer<'a> {
    pub fn new(state: ClusterState<'a>, seed: u64, now: Timestamp) -> Self {
        Self {
            store: StateMachine::fork(state.snapshot),
            indexes: state.derived.fork(),
            config: state.config,
            rng: StdRng::seed_from_u64(seed),
            now: ClockReading {
                moment: MonotonicTime::ZERO,
                wall: now,
            },
            written_at: MonotonicTime::ZERO,
            events: VecDeque::new(),
            work: 0,
            has_skipped_admission: false,
            skipped_conversions: 0,
        }
    }

    pub fn state(&self) -> ClusterState<'_> {
        ClusterState {
            snapshot: self.store.snapshot(),
            derived: &self.indexes,
            config: self.config,
        }
    }

    /// Returns the stored JSON of an object.
    pub fn stored(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Bytes> {
        let key = apiserver_core::storage_keys::object(group, plural, namespace, name);
        self.store.snapshot().get(&key).map(|entry| entry.value())
    }

    /// Advances both clocks.
    pub fn advance_to(&mut self, moment: MonotonicTime) {
        let step = moment.saturating_sub(self.now.moment);
        self.now.moment += step;
        self.now.wall = self.now.wall.saturating_add(step).unwrap_or(self.now.wall);
    }

    /// Authorizes, admits and executes a request. Returns the body of the response.
    pub fn send(&mut self, user: &User, request: Request) -> Result<Bytes, ClientError> {
        self.work += REQUEST_WORK;
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, HeaderValue::from_static(request.accept));
        let content_type =
            HeaderValue::from_str(&request.content_type).map_err(ClientError::request)?;
        headers.insert(header::CONTENT_TYPE, content_type);
        let response = self.respond(
            user,
            &ParsedRequest {
                info: request.info()?,
                headers,
                body: request.body,
            },
        );
        let body = response.body.to_bytes();
        self.work += body.len() / BYTES_PER_WORK;
        if response.status.is_success() {
            Ok(body)
        } else {
            Err(ClientError::from_response(response.status, &body))
        }
    }

    /// Sends a request of the scheduler or of a node. Returns whether it has succeeded.
    pub fn send_as_system(&mut self, request: Request) -> bool {
        self.try_send_as_system(request).is_ok()
    }

    /// Like [`Self::send_as_system`], but returns the error.
    pub fn try_send_as_system(&mut self, request: Request) -> Result<(), ClientError> {
        let user = User::authenticated(
            "system:simulation",
            &[apiserver_core::user::MASTERS.to_owned()],
        );
        self.send(&user, request).map(drop)
    }

    fn respond(&mut self, user: &User, request: &ParsedRequest) -> Response {
        let mut progress = PlanProgress::default();
        for _ in 0..MAX_ROUNDS {
            // The responses of webhooks only fit a plan with the same random numbers.
            let mut rng = self.rng.clone();
            let ids = &mut IdGenerator::new(&mut rng);
            let plan = resume_request(&self.state(), request, user, self.now.wall, ids, &progress);
            match plan {
                RequestPlan::Respond(response) => {
                    self.rng = rng;
                    return response;
                }
                RequestPlan::Commit(commit) => {
                    self.rng = rng;
                    let (outcome, events) = self.store.commit(&commit.txn);
                    self.indexes.apply(events.iter().map(Arc::as_ref));
                    if !events.is_empty() {
                        self.written_at = self.now.moment;
                    }
                    self.events.extend(events);
                    if let CommitResponse::Respond(response) = commit.reply.render(&outcome) {
                        return response;
                    }
                }
                RequestPlan::CallWebhooks(webhooks) => {
                    for call in &webhooks.calls {
                        let response = if call.review == ReviewKind::Admission {
                            self.has_skipped_admission = true;
                            Ok(json!({"allowed": true}))
                        } else {
                            self.skipped_conversions += 1;
                            Err(WebhookError::Call("a simulation calls no webhook".into()))
                        };
                        progress.webhook_responses.put(call, response);
                    }
                }
                _ => break,
            }
            self.work += REQUEST_WORK;
        }
        Response::failure(
            StatusCode::BAD_REQUEST,
            "BadRequest",
            "this request cannot be simulated",
        )
    }
}
