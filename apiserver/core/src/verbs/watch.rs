//! Plans watches: the start revision, and the events that are sent first.

use std::time::Duration;

use api::crd;
use api::kinds;
use api::status::Status;

use crate::cluster_state::orlop_registry;
use crate::errors::{self, ApiError};
use crate::plan_types::initial_events::InitialEvents;
use crate::plan_types::watch_events::{CrdDependency, WatchPlan};
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::QueryOptions;
use crate::request::selectors::ObjectSelector;
use crate::request_context::RequestContext;
use crate::storage_keys;
use crate::verbs::read;

/// Plans a GET with `watch`.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let options = call.options();
    let snapshot = call.state.snapshot;
    let selector = parse_selector(call)?;
    let output = call.output();
    let (send_initial, after) = start_revision(call)?;
    let prefix = call.prefix();
    let mut initial = InitialEvents::default();
    if send_initial {
        let converted = read::convert_candidates(call, &selector, &prefix, &prefix)?;
        let objects = read::candidates(call, &selector, &prefix, &prefix)
            .filter_map(|(key, entry)| read::selected(&selector, &converted, key, entry))
            .collect();
        let bookmark =
            (options.send_initial_events == Some(true) && options.bookmarks).then(|| {
                output.frame(
                    "BOOKMARK",
                    output
                        .bookmark(snapshot.revision(), true)
                        .to_string()
                        .as_bytes(),
                )
            });
        initial = InitialEvents::new(read::convert_selected(call, objects)?, bookmark);
    }
    let single = !call.resource.namespaced() || !call.namespace().is_empty();
    let key = selector
        .name()
        .filter(|_| single)
        .map(|name| call.key(name));
    Ok(RequestPlan::Watch(Box::new(WatchPlan {
        prefix: prefix.into(),
        key,
        namespace: call.namespace().to_owned(),
        node: selector
            .node()
            .filter(|_| call.is(kinds::POD))
            .map(str::to_owned),
        initial,
        after,
        bookmarks: options.bookmarks,
        timeout: options
            .timeout_seconds
            .filter(|s| *s > 0)
            .map(Duration::from_secs),
        content_type: output.content_type(),
        selector,
        output,
        crd: crd_dependency(call),
    })))
}

/// Returns the CRD of a custom resource.
fn crd_dependency(call: &RequestContext<'_>) -> Option<CrdDependency> {
    let has_crd = orlop_registry::definition_of(call.resource).is_none();
    let custom = call.resource.crd_version.as_ref().filter(|_| has_crd)?;
    let key = storage_keys::object(crd::GROUP, crd::PLURAL, "", &custom.definition);
    Some(CrdDependency {
        key,
        revision: call.state.snapshot.revision(),
    })
}

/// Parses the selector of a watch. If the path contains a name, only access to this name is authorized, so a field
/// selector must not select another one.
fn parse_selector(call: &RequestContext<'_>) -> Result<ObjectSelector, ApiError> {
    let options = call.options();
    let selector = ObjectSelector::parse(call.resource, options)?;
    let name = call.name();
    if name.is_empty() || selector.name() == Some(name) {
        return Ok(selector);
    }
    if !options.field_selector.is_empty() {
        return Err(errors::bad_request(
            "fieldSelector metadata.name doesn't match requested name",
        ));
    }
    let field_selector = format!("metadata.name={name}");
    ObjectSelector::parse(
        call.resource,
        &QueryOptions {
            field_selector,
            ..options.clone()
        },
    )
}

/// Returns whether the existing objects are sent first, and the revision after which events are sent.
fn start_revision(call: &RequestContext<'_>) -> Result<(bool, u64), ApiError> {
    let options = call.options();
    let snapshot = call.state.snapshot;
    let latest = snapshot.revision();
    let version = match options.resource_version.as_str() {
        "" => None,
        text => Some(text.parse::<u64>().map_err(|_| {
            errors::bad_request(&format!(
                "resourceVersion: Invalid value: {text:?}: must be a number"
            ))
        })?),
    };
    match options.send_initial_events {
        Some(true) => return Ok((true, latest)),
        Some(false) => return Ok((false, version.filter(|v| *v > 0).unwrap_or(latest))),
        None => {}
    }
    match version {
        None | Some(0) => Ok((true, latest)),
        Some(version) if version < snapshot.compacted_revision() => {
            Err(Status::too_old_resource_version(version, snapshot.compacted_revision()).into())
        }
        Some(version) => Ok((false, version)),
    }
}
