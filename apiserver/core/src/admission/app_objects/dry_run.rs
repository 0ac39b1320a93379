//! Dry runs of the writes of the App controller, as the author.
//!
//! They are committed to a copy of the store. So a RoleBinding finds its Role, a pod its
//! ServiceAccount, and a quota is charged for all objects together.

use std::sync::Arc;

use api::url_encoding::encode_segment;
use api_typed::app::{self, APP_LABEL, App, CONTROLLER, DATA_FROM};
use http::{HeaderMap, HeaderValue, Method, header};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use store_core::state::StateMachine;

use super::entry::{self, Entry};
use super::name_of;
use crate::admission::plugin::prelude::*;
use crate::cluster_state::{ClusterState, StateIndexes};
use crate::errors;
use crate::id_generator::IdGenerator;
use crate::plan_types::{CommitResponse, PlanError, RequestPlan};
use crate::request::{ParsedRequest, RequestInfo, body};
use crate::response::negotiation::NegotiatedOutput;
use crate::response::{JSON, warning_text};
use crate::webhook_calls::{WebhookCall, WebhookCalls};

/// Dry runs for one App.
pub(super) struct DryRun<'a> {
    call: &'a RequestContext<'a>,
    app: &'a App,
    store: StateMachine,
    indexes: StateIndexes,
    /// Calls that the dry runs so far wait for. They are collected, so that the server makes them
    /// in parallel.
    pending: Vec<WebhookCall>,
    warnings: Vec<String>,
}

// === impl DryRun ===

impl<'a> DryRun<'a> {
    pub fn new(call: &'a RequestContext<'a>, app: &'a App) -> Self {
        let store = StateMachine::fork(call.state.snapshot);
        let indexes = call.state.derived.fork();
        Self {
            call,
            app,
            store,
            indexes,
            pending: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// Tries what the controller writes for an added or changed entry.
    pub fn apply(&mut self, entry: &Entry<'_>) -> PlanResult<()> {
        let mut desired = app::desired_object(self.app, entry.object, self.next_revision(entry));
        if entry.id.is_job() {
            return self.simulate_request(entry, Method::POST, "", &desired);
        }
        if let Some(source) = entry.object["metadata"]["annotations"][DATA_FROM].as_str()
            && entry.is(kinds::SECRET)
        {
            // Without the data, a Secret of most types is invalid.
            match entry::stored(self.call, kinds::SECRET, source) {
                Some(source) => {
                    desired["data"] = source.get("data").cloned().unwrap_or_else(|| json!({}))
                }
                None if self.call.options().dry_run => return Ok(()),
                None => {
                    return Err(entry
                        .invalid(self.app, format!("the Secret {source:?} does not exist"))
                        .into());
                }
            }
        }
        if let Some(live) = self.stored_object(entry, &entry.id.name) {
            self.check_not_shared(entry, &live)?;
            // The cluster IP is immutable, so a change to or from headless replaces the Service.
            if entry.is(kinds::SERVICE) && app::is_headless(&live) != app::is_headless(&desired) {
                entry.authorize(self.call, self.app, "delete")?;
                self.simulate_request(entry, Method::DELETE, &entry.id.name, &Value::Null)?;
            } else {
                app::keep_live_fields(&mut desired, &live);
            }
        }
        self.simulate_request(entry, Method::PATCH, &entry.id.name, &desired)
    }

    /// Tries the deletion of the object of an entry, if the App has created or adopted one.
    pub fn prune(&mut self, entry: &Entry<'_>) -> PlanResult<()> {
        let mut runs = self.app.status.iter().flat_map(|status| &status.jobs);
        let run = runs.find(|run| entry.id.is_job() && run.name == entry.id.name);
        let name = match run {
            Some(run) => app::job_name(&run.name, run.revision),
            None => entry.id.name.clone(),
        };
        match self.stored_object(entry, &name) {
            Some(live) if live["metadata"]["labels"][APP_LABEL] == name_of(self.app) => {
                self.simulate_request(entry, Method::DELETE, &name, &Value::Null)
            }
            _ => Ok(()),
        }
    }

    /// Returns the warnings, unless webhooks must be called first.
    pub fn finish(self) -> PlanResult<Vec<String>> {
        if self.pending.is_empty() {
            Ok(self.warnings)
        } else {
            Err(PlanError::NeedsWebhooks(WebhookCalls {
                calls: self.pending,
            }))
        }
    }

    /// Returns an object of the entry's resource from the copy of the store.
    fn stored_object(&self, entry: &Entry<'_>, name: &str) -> Option<Value> {
        object::parse(
            &self
                .store
                .snapshot()
                .get(&entry.key(self.call, name))?
                .value(),
        )
    }

    /// Returns the number of the next revision; for a Job, the first one whose name is free. The
    /// Jobs of a deleted App with the same name can still exist.
    fn next_revision(&self, entry: &Entry<'_>) -> i64 {
        let last = self
            .app
            .status
            .as_ref()
            .and_then(|status| status.revisions.last());
        let mut number = last.map_or(0, |revision| revision.number).saturating_add(1);
        while entry.id.is_job()
            && self
                .stored_object(entry, &app::job_name(&entry.id.name, number))
                .is_some()
        {
            number += 1;
        }
        number
    }

    /// Fails if the object belongs to another App. Each would undo the changes of the other one.
    fn check_not_shared(&self, entry: &Entry<'_>, live: &Value) -> Result<(), ApiError> {
        let label = live["metadata"]["labels"][APP_LABEL].as_str();
        let Some(other) = label.filter(|other| *other != name_of(self.app)) else {
            return Ok(());
        };
        // Claims outlive their App, and several Apps can use one.
        if entry.id.is_claim()
            || self
                .call
                .state
                .snapshot
                .get(&self.call.key(other))
                .is_none()
        {
            return Ok(());
        }
        Err(entry.invalid(
            self.app,
            format!("it belongs to the App {other:?}; rename it, or remove it there"),
        ))
    }

    /// Plans a request and commits it to the copy.
    fn simulate_request(
        &mut self,
        entry: &Entry<'_>,
        method: Method,
        name: &str,
        object: &Value,
    ) -> PlanResult<()> {
        let request = self.build_request(entry, &method, name, object)?;
        let response = match self.plan(entry, &request) {
            Ok(RequestPlan::Respond(response)) => response,
            Ok(RequestPlan::Commit(commit)) => {
                let (outcome, events) = self.store.commit(&commit.txn);
                self.indexes.apply(events.iter().map(Arc::as_ref));
                let CommitResponse::Respond(response) = commit.reply.render(&outcome) else {
                    return Err(errors::internal("a dry run has a write conflict").into());
                };
                response
            }
            Ok(_) => return Err(errors::internal("a dry run has an unexpected plan").into()),
            Err(PlanError::NeedsWebhooks(webhooks)) => {
                self.pending.extend(webhooks.calls);
                return Ok(());
            }
            Err(PlanError::Rejected(response)) => *response,
        };
        // The object may depend on an entry that still waits for a webhook. So ignore a failure
        // for now; all entries are tried again after the calls.
        if !response.status.is_success() && self.pending.is_empty() {
            return Err(entry.refusal(self.call, self.app, &response).into());
        }
        let texts = response.headers.iter().filter_map(warning_text);
        let texts = texts.chain(entry.resource.deprecation.as_deref().map(str::to_owned));
        self.warnings
            .extend(texts.map(|text| format!("{} {:?}: {text}", entry.id.kind, entry.id.name)));
        Ok(())
    }

    fn plan(&self, entry: &Entry<'_>, request: &ParsedRequest) -> PlanResult {
        let call = RequestContext {
            state: ClusterState {
                snapshot: self.store.snapshot(),
                derived: &self.indexes,
                ..self.call.state
            },
            request,
            resource: &entry.resource,
            served: &entry.resource,
            accepted: NegotiatedOutput::default(),
            deletion_cursor: None,
            // Patches of webhooks can contain the data of Secrets, which the audit policy for Apps
            // does not expect.
            audit: &Default::default(),
            is_nested: true,
            ..*self.call
        };
        // Seed the UIDs and names from the entry alone. A recorded webhook response is found only
        // if the next plan produces the same object, whichever entries were committed before.
        let seed = ring::digest::digest(&ring::digest::SHA256, entry.id.to_string().as_bytes());
        let mut rng = StdRng::from_seed(seed.as_ref().try_into().unwrap_or_default());
        (call.plan_object)(&call, &mut IdGenerator::new(&mut rng))
    }

    fn build_request(
        &self,
        entry: &Entry<'_>,
        method: &Method,
        name: &str,
        object: &Value,
    ) -> Result<ParsedRequest, ApiError> {
        let resource = &entry.resource;
        let root = if resource.group.is_empty() {
            "api"
        } else {
            "apis"
        };
        let version = resource.api_version();
        let namespace = self.call.namespace();
        let path = format!(
            "/{root}/{version}/namespaces/{namespace}/{}/{}",
            resource.plural,
            encode_segment(name)
        );
        let (media_type, force) = if method == Method::PATCH {
            (body::APPLY_PATCH, "&force=true")
        } else {
            (JSON, "")
        };
        let info = RequestInfo::parse(
            method,
            &path,
            &format!("dryRun=All&fieldManager={CONTROLLER}{force}"),
        )?;
        let headers =
            HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(media_type))]);
        let body = if object.is_null() {
            String::new()
        } else {
            object.to_string()
        };
        api::work::charge(body.len());
        Ok(ParsedRequest {
            info,
            headers,
            body: body.into(),
        })
    }
}
