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

/// Where a watch starts.
enum WatchStart {
    /// With the existing objects, followed by the events after the revision of the snapshot.
    WithInitialEvents,
    /// With the events after this revision.
    After(u64),
}

/// Plans a GET with `watch`.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let options = call.options();
    let snapshot = call.state.snapshot;
    let selector = parse_selector(call)?;
    let output = call.encoder();
    let prefix = call.prefix();

    let (initial, after) = match watch_start(call)? {
        WatchStart::WithInitialEvents => (
            initial_events(call, &selector, &prefix)?,
            snapshot.revision(),
        ),
        WatchStart::After(revision) => (InitialEvents::default(), revision),
    };

    // A name identifies a single key, unless the watch spans namespaces.
    let spans_namespaces = call.resource.namespaced() && call.namespace().is_empty();
    let key = match selector.name() {
        Some(name) if !spans_namespaces => Some(call.key(name)),
        _ => None,
    };
    let node = match selector.node() {
        Some(node) if call.is(kinds::POD) => Some(node.to_owned()),
        _ => None,
    };

    Ok(RequestPlan::Watch(Box::new(WatchPlan {
        prefix: prefix.into(),
        key,
        namespace: call.namespace().to_owned(),
        node,
        initial,
        after,
        bookmarks: options.bookmarks,
        timeout: options
            .timeout_seconds
            .filter(|seconds| *seconds > 0)
            .map(Duration::from_secs),
        content_type: output.content_type(),
        selector,
        output,
        crd: crd_dependency(call),
    })))
}

/// Returns the existing objects and, if the client has asked for it, the bookmark that marks their
/// end.
fn initial_events(
    call: &RequestContext<'_>,
    selector: &ObjectSelector,
    prefix: &str,
) -> PlanResult<InitialEvents> {
    let converted = read::convert_candidates(call, selector, prefix, prefix)?;
    let objects = read::candidates(call, selector, prefix, prefix)
        .filter_map(|(key, entry)| read::object_if_selected(selector, &converted, key, entry))
        .collect();

    let options = call.options();
    let bookmark = if options.send_initial_events == Some(true) && options.bookmarks {
        let output = call.encoder();
        let bookmark = output.bookmark(call.state.snapshot.revision(), true);
        Some(output.frame("BOOKMARK", bookmark.to_string().as_bytes()))
    } else {
        None
    };

    let objects = read::convert_selected(call, objects)?;
    Ok(InitialEvents::new(objects, bookmark))
}

/// Returns the CRD of a custom resource; `None` for other resources.
fn crd_dependency(call: &RequestContext<'_>) -> Option<CrdDependency> {
    // The definitions of `orlop.dev` are built in, and never change.
    if orlop_registry::definition_of(call.resource).is_some() {
        return None;
    }

    let custom = call.resource.crd_version.as_ref()?;
    let key = storage_keys::object(crd::GROUP, crd::PLURAL, "", &custom.definition);
    Some(CrdDependency {
        key,
        revision: call.state.snapshot.revision(),
    })
}

/// Parses the selector of a watch. If the path contains a name, only access to this name is
/// authorized, so a field selector must not select another name.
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

fn watch_start(call: &RequestContext<'_>) -> Result<WatchStart, ApiError> {
    let options = call.options();
    let snapshot = call.state.snapshot;
    let version = match options.resource_version.as_str() {
        "" => None,
        text => Some(text.parse::<u64>().map_err(|_| {
            errors::bad_request(&format!(
                "resourceVersion: Invalid value: {text:?}: must be a number"
            ))
        })?),
    };

    match (options.send_initial_events, version) {
        (Some(true), _) | (None, None | Some(0)) => Ok(WatchStart::WithInitialEvents),
        (Some(false), None | Some(0)) => Ok(WatchStart::After(snapshot.revision())),
        (None, Some(version)) if version < snapshot.compacted_revision() => {
            Err(Status::too_old_resource_version(version, snapshot.compacted_revision()).into())
        }
        (_, Some(version)) => Ok(WatchStart::After(version)),
    }
}
