//! One attempt to reconcile a key: live reads, the plan, and its writes.
//!
//! [`Attempt`] decides which requests to send, in which order, and what their responses mean. The
//! caller only sends them. So controllers behave the same in production and in the simulator.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use api::url_encoding;
use api_typed::object::PartialObjectMetadata;
use bytes::Bytes;
use client_core::clock::{ClockReading, StepDetector};
use client_core::error::ClientError;
use client_core::list_watch_codec::{JSON, METADATA, METADATA_LIST};
use jiff::Timestamp;
use k8s_openapi::api::authorization::v1::SubjectAccessReview;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rand::RngCore;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::framework::cache::Key;
use crate::framework::controller::Context;
use crate::framework::manager::{ControllerIndex, ControllerManager};
use crate::framework::plan::{
    EventInfo, LiveRead, LiveReadResult, LiveReadResults, PlannedWrite, ReconcileFailure,
};
use crate::framework::plan_execution::{
    ErrorClass, LiveReadRounds, PlanExecution, ReconcileResult, RetryDecision, WriteRetry,
};
use crate::framework::write::{ApiWrite, RestMapping, WriteTarget};

/// Maximum number of requests of one attempt that wait for a response.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// Page size of lists.
const PAGE_SIZE: usize = 500;

/// Attempt to reconcile a key.
///
/// Send all requests of [`Attempt::next_request`], and pass each response to
/// [`Attempt::handle_response`]. When there are no more requests and all have a response, call
/// [`Attempt::finish`].
pub struct Attempt<'m> {
    manager: &'m ControllerManager,
    controller: ControllerIndex,
    key: Key,
    failure: Option<ReconcileFailure>,
    live_reads: LiveReadResults,
    rounds: LiveReadRounds,
    /// `None` while the key is not planned yet.
    execution: Option<PlanExecution>,
    requeue_at: Option<Timestamp>,
    cooldown: Duration,
    /// Detects a step of the clock between the plan and the end of the attempt.
    clock: StepDetector,
    /// Requests to send.
    requests: VecDeque<ApiRequest>,
    /// What the response to each request is for.
    operations: BTreeMap<u64, Operation>,
    next_id: u64,
    in_flight: usize,
    result: Option<ReconcileResult>,
    events: Vec<EventInfo>,
}

/// Request to the API server.
#[derive(Debug)]
pub struct ApiRequest {
    /// Identifies the response.
    pub id: u64,
    /// Time to wait before sending it.
    pub delay: Duration,
    /// What to send.
    pub call: ApiCall,
}

/// Content of a request.
#[allow(clippy::large_enum_variant)] // Requests are few and short-lived.
#[derive(Debug)]
pub enum ApiCall {
    /// GET request.
    Get {
        /// Path and query.
        path: String,
        /// `Accept` header.
        accept: &'static str,
    },
    /// Write.
    Write(ApiWrite),
}

enum Operation {
    /// A live read, with the items of earlier pages.
    LiveRead(LiveRead, Vec<ObjectMeta>),
    /// Check of a write's live precondition.
    CheckGuard(PlannedWrite),
    /// The write itself.
    Write(PlannedWrite, WriteRetry),
    /// Read of an object that an earlier attempt of the write has created.
    ReadCreated(PlannedWrite),
}

// === impl Attempt ===

impl<'m> Attempt<'m> {
    /// Starts an attempt for a key from [`ControllerManager::next_key`].
    pub fn new(manager: &'m ControllerManager, controller: ControllerIndex, key: Key) -> Self {
        Self {
            failure: manager.failure(controller, &key),
            manager,
            controller,
            key,
            live_reads: LiveReadResults::new(),
            rounds: LiveReadRounds::default(),
            execution: None,
            requeue_at: None,
            cooldown: Duration::ZERO,
            clock: StepDetector::default(),
            requests: VecDeque::new(),
            operations: BTreeMap::new(),
            next_id: 0,
            in_flight: 0,
            result: None,
            events: Vec::new(),
        }
    }

    /// Returns the next request that can be sent now. `None` if a response must come first, or the
    /// attempt is over.
    pub fn next_request(&mut self, now: ClockReading, rng: &mut dyn RngCore) -> Option<ApiRequest> {
        loop {
            if self.in_flight < MAX_CONCURRENT_REQUESTS
                && let Some(request) = self.requests.pop_front()
            {
                self.in_flight += 1;
                return Some(request);
            }
            if self.in_flight > 0 || self.result.is_some() {
                return None;
            }

            match self.execution.take() {
                None => self.plan(now, rng),
                Some(execution) => self.continue_execution(execution),
            }
        }
    }

    /// Handles the response to a request. Returns the controllers that have new keys.
    #[must_use]
    pub fn handle_response(
        &mut self,
        id: u64,
        response: Result<Bytes, ClientError>,
        now: Timestamp,
    ) -> Vec<ControllerIndex> {
        let Some(operation) = self.operations.remove(&id) else {
            return Vec::new();
        };
        self.in_flight -= 1;

        match operation {
            Operation::LiveRead(read, items) => self.handle_live_read(read, items, response),
            Operation::CheckGuard(write) => {
                // A failed read counts like a violated precondition: the key is retried.
                let holds = match (&write.guard, metadata_in(response)) {
                    (Some(guard), Ok(live)) => guard.holds(live.as_ref()),
                    _ => false,
                };
                if holds {
                    self.send_write(write)
                } else {
                    self.write_ended(ReconcileResult::Failed(None))
                }
            }
            Operation::Write(write, mut retry) => match response {
                Ok(response) => return self.write_succeeded(write, &response, now),
                Err(error) => match retry.failed(&error) {
                    RetryDecision::Again(delay) => {
                        let call = ApiCall::Write(write.write.clone());
                        self.request(delay, call, Operation::Write(write, retry));
                    }
                    RetryDecision::Read(target) => {
                        let call = ApiCall::Get {
                            path: target.path(None),
                            accept: JSON,
                        };
                        self.request(Duration::ZERO, call, Operation::ReadCreated(write));
                    }
                    RetryDecision::Fail => self.write_failed(write, &error),
                },
            },
            Operation::ReadCreated(write) => match response {
                Ok(response) => return self.write_succeeded(write, &response, now),
                Err(error) => self.write_failed(write, &error),
            },
        }
        Vec::new()
    }

    /// Returns the events to record, and forgets them.
    pub fn take_events(&mut self) -> Vec<EventInfo> {
        std::mem::take(&mut self.events)
    }

    /// Returns how long to wait before [`Attempt::finish`], so that one reconcile handles all
    /// changes of that time. Simulations need not wait.
    pub fn cooldown(&self) -> Duration {
        // A failed attempt has its own backoff.
        if matches!(self.result, Some(ReconcileResult::Failed(_))) {
            Duration::ZERO
        } else {
            self.cooldown
        }
    }

    /// Ends the attempt, and returns the key to the controller's queue. All responses to the
    /// controller's own writes are in the cache by now. An attempt that is not over has failed.
    pub fn finish(self, now: ClockReading) {
        let result = self.result.unwrap_or(ReconcileResult::Failed(None));
        let mut clock = self.clock;
        let mut requeue_at = self.requeue_at;
        if let Some(step) = clock.observe(now)
            && let Some(time) = &mut requeue_at
        {
            step.shift(time);
        }

        self.manager
            .release(self.controller, &self.key, &result, requeue_at, now);
    }

    fn plan(&mut self, now: ClockReading, rng: &mut dyn RngCore) {
        let live_reads = &self.live_reads;
        let failure = self.failure.as_ref();
        let mut cx = Context {
            now: now.wall,
            moment: now.moment,
            rng,
            live_reads,
            failure,
        };
        let mut plan = self.manager.plan(self.controller, &self.key, &mut cx);

        // A plan that asks for live reads is discarded, and made again with their results.
        if let Some(live_reads) = self.rounds.next_live_reads(&mut plan) {
            for read in live_reads {
                self.send_live_read(read, Vec::new(), None);
            }
            return;
        }

        self.events.append(&mut plan.events);
        self.cooldown = plan.cooldown;
        if !plan.live_reads.is_empty() {
            // The controller has used up its rounds of live reads.
            self.result = Some(ReconcileResult::Failed(None));
            return;
        }

        self.requeue_at = plan.requeue_at;
        self.clock.observe(now);
        self.execution = Some(PlanExecution::new(plan.steps));
    }

    /// Starts the next batch of writes, after the previous one has ended.
    fn continue_execution(&mut self, mut execution: PlanExecution) {
        let Some(writes) = execution.next_actions() else {
            self.result = Some(execution.outcome());
            return;
        };
        self.execution = Some(execution);

        for write in writes {
            match &write.guard {
                Some(guard) => {
                    let call = ApiCall::Get {
                        path: guard.target.path(None),
                        accept: METADATA,
                    };
                    self.request(Duration::ZERO, call, Operation::CheckGuard(write));
                }
                None => self.send_write(write),
            }
        }
    }

    fn request(&mut self, delay: Duration, call: ApiCall, operation: Operation) {
        let id = self.next_id;
        self.next_id += 1;
        self.operations.insert(id, operation);
        self.requests.push_back(ApiRequest { id, delay, call });
    }

    // === writes ===

    fn send_write(&mut self, write: PlannedWrite) {
        let retry = WriteRetry::new(&write.write);
        self.request(
            Duration::ZERO,
            ApiCall::Write(write.write.clone()),
            Operation::Write(write, retry),
        );
    }

    fn write_succeeded(
        &mut self,
        write: PlannedWrite,
        response: &Bytes,
        now: Timestamp,
    ) -> Vec<ControllerIndex> {
        self.events.extend(write.succeeded);
        self.write_ended(ReconcileResult::Done);

        let Some(target) = WriteTarget::from_write(&write.write) else {
            return Vec::new();
        };
        self.manager
            .update(now, |cache| cache.apply_response(&target, response))
    }

    fn write_failed(&mut self, write: PlannedWrite, error: &ClientError) {
        let result = match ErrorClass::classify(error, write.ignore_missing_or_existing) {
            ErrorClass::Done => ReconcileResult::Done,
            ErrorClass::GivenUp => ReconcileResult::TerminalError,
            ErrorClass::Stale => ReconcileResult::Failed(None),
            ErrorClass::Failed => match write.failed {
                Some(mut event) => {
                    let failure = ReconcileFailure {
                        reason: event.reason,
                        message: error.to_string(),
                    };
                    event.message.push_str(&failure.message);
                    self.events.push(event);
                    ReconcileResult::Failed(Some(failure))
                }
                None => ReconcileResult::Failed(None),
            },
        };
        self.write_ended(result);
    }

    fn write_ended(&mut self, result: ReconcileResult) {
        if let Some(execution) = &mut self.execution {
            execution.record_result(result);
        }
    }

    // === live reads ===

    fn send_live_read(
        &mut self,
        read: LiveRead,
        items: Vec<ObjectMeta>,
        continue_token: Option<&str>,
    ) {
        let (path, accept) = match &read {
            LiveRead::Get(target) => (target.path(None), METADATA),
            LiveRead::GetObject(target) => (target.path(None), JSON),
            LiveRead::GetScale(target) => (target.path(Some("scale")), JSON),
            LiveRead::Path(path) => (path.clone(), JSON),
            LiveRead::AccessReview(spec) => {
                let resource = RestMapping::of::<SubjectAccessReview>();
                // Error ignored: the API server refuses a review without a spec.
                let spec = serde_json::from_str::<Value>(spec).unwrap_or_default();
                let object = json!({
                    "apiVersion": resource.api_version(),
                    "kind": resource.kind,
                    "spec": spec,
                });
                let call = ApiCall::Write(ApiWrite::Create {
                    resource,
                    namespace: String::new(),
                    object,
                });
                return self.request(Duration::ZERO, call, Operation::LiveRead(read, items));
            }
            LiveRead::List(resource, namespace) => {
                let collection = resource.collection_path(Some(namespace));
                let mut path = format!("{collection}?limit={PAGE_SIZE}");
                if let Some(token) = continue_token {
                    path += &format!("&continue={}", url_encoding::encode(token));
                }
                (path, METADATA_LIST)
            }
        };

        self.request(
            Duration::ZERO,
            ApiCall::Get { path, accept },
            Operation::LiveRead(read, items),
        );
    }

    fn handle_live_read(
        &mut self,
        read: LiveRead,
        mut items: Vec<ObjectMeta>,
        response: Result<Bytes, ClientError>,
    ) {
        let result = match &read {
            LiveRead::Get(_) => metadata_in(response).map(|metadata| match metadata {
                Some(metadata) => LiveReadResult::Found(Box::new(metadata)),
                None => LiveReadResult::Absent,
            }),
            LiveRead::GetObject(_) | LiveRead::GetScale(_) => {
                existing(response).map(|document| match document {
                    Some(document) => LiveReadResult::Document(document),
                    None => LiveReadResult::Absent,
                })
            }
            LiveRead::Path(_) | LiveRead::AccessReview(_) => response
                .and_then(|response| decode(&response))
                .map(LiveReadResult::Document),
            LiveRead::List(..) => match response.and_then(|response| decode::<Page>(&response)) {
                Ok(page) => {
                    let objects = page.items.unwrap_or_default();
                    items.extend(objects.into_iter().map(|object| object.metadata));
                    if let Some(token) = page.metadata.continue_token
                        && !token.is_empty()
                    {
                        return self.send_live_read(read, items, Some(&token));
                    }
                    Ok(LiveReadResult::Listed(items))
                }
                Err(error) => Err(error),
            },
        };

        let result = result.unwrap_or_else(|error| LiveReadResult::Failed(error.to_string()));
        self.live_reads.insert(read, result);
    }
}

#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    metadata: PageMeta,
    items: Option<Vec<PartialObjectMetadata>>,
}

#[derive(Default, Deserialize)]
struct PageMeta {
    #[serde(rename = "continue", default)]
    continue_token: Option<String>,
}

fn decode<T: serde::de::DeserializeOwned>(response: &Bytes) -> Result<T, ClientError> {
    serde_json::from_slice(response).map_err(ClientError::Decode)
}

/// Decodes the object in a response; `None` if it was not found.
fn existing<T: serde::de::DeserializeOwned>(
    response: Result<Bytes, ClientError>,
) -> Result<Option<T>, ClientError> {
    match client_core::error::unless_missing(response)? {
        Some(body) => Ok(Some(decode(&body)?)),
        None => Ok(None),
    }
}

fn metadata_in(response: Result<Bytes, ClientError>) -> Result<Option<ObjectMeta>, ClientError> {
    Ok(existing::<PartialObjectMetadata>(response)?.map(|object| object.metadata))
}

#[cfg(test)]
mod tests;
