//! Reads single objects, and consistent lists in pages.
//!
//! All pages of a list come from the same revision, which the continue token records. *Candidates*
//! are the entries that a list has to visit; the selector then decides which of them it contains.

use api::kinds;
use api::work;
use bytes::Bytes;
use http::StatusCode;
use store_core::{KeyValue, StoredValue};

use crate::cluster_state::list_cache::FirstPage;
use crate::errors::{self, ApiError};
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::continue_token::{self, ContinueToken};
use crate::request::selectors::ObjectSelector;
use crate::request_context::RequestContext;
use crate::response::encoder::ListMeta;
use crate::served_resource::{self, ConvertedObjects};
use crate::verbs::create;

/// Work of visiting one entry of the store, as [`work::charge`] measures it.
const ENTRY_WORK: usize = 16;

/// Plans a GET of one object.
pub(crate) fn get(call: &RequestContext<'_>) -> PlanResult {
    let entry = call.entry()?;
    if call.serves_stored_bytes() {
        return Ok(RequestPlan::Respond(crate::Response::json(
            StatusCode::OK,
            entry.value(),
        )));
    }
    create::respond(call, StatusCode::OK, entry.value(), Vec::new())
}

/// Plans a GET of a collection.
pub(crate) fn list(call: &RequestContext<'_>) -> PlanResult {
    let options = call.options();
    let snapshot = call.state.snapshot;
    let selector = ObjectSelector::parse(call.resource, options)?;
    check_version(call)?;

    // The first page of a list without selectors may be in the cache.
    let prefix = call.prefix();
    let is_cacheable =
        selector.is_everything() && options.continue_token.is_empty() && call.serves_stored_bytes();
    let limit = if options.limit == 0 {
        usize::MAX
    } else {
        options.limit as usize
    };
    let cache = call.state.derived.lists();
    let page = FirstPage {
        prefix: &prefix,
        version: &call.resource.version,
        limit,
        revision: snapshot.revision(),
    };
    if is_cacheable && let Some(body) = cache.get(page) {
        return Ok(RequestPlan::Respond(crate::Response {
            body,
            ..crate::Response::json(StatusCode::OK, "")
        }));
    }

    // Fill the page, and find the key at which the next page starts.
    let token = parse_continue_token(call)?;
    let start = match &token {
        Some(token) => format!("{prefix}{}", token.start),
        None => prefix.clone(),
    };
    let converted = convert_candidates(call, &selector, &prefix, &start)?;
    let mut items = Vec::new();
    let mut rest = candidates(call, &selector, &prefix, &start);
    let mut next_key = None;
    for (key, entry) in rest.by_ref() {
        let Some(object) = object_if_selected(&selector, &converted, key, entry) else {
            continue;
        };
        if items.len() == limit {
            next_key = Some(key);
            break;
        }
        items.push(object);
    }

    let mut meta = ListMeta {
        revision: snapshot.revision(),
        ..ListMeta::default()
    };
    if let Some(next_key) = next_key {
        let start = String::from_utf8_lossy(&next_key[prefix.len()..]).into_owned();
        if selector.is_everything() {
            let total = match &token {
                Some(token) => token.remaining,
                None => call.state.object_count(&prefix),
            };
            let remaining = total.and_then(|total| total.checked_sub(items.len() as u64));
            // Without a known total, count the rest. The loop has already consumed `next_key`.
            meta.remaining = Some(remaining.unwrap_or_else(|| rest.count() as u64 + 1));
        }
        let token = ContinueToken {
            revision: snapshot.revision(),
            start,
            remaining: meta.remaining,
        };
        meta.continue_token = token.encode();
    }

    let response = call.encoder().list(&convert_selected(call, items)?, &meta);
    if is_cacheable {
        cache.put(page, &response.body);
    }
    Ok(RequestPlan::Respond(response))
}

/// Converts stored objects to the version of the request if the selector can only be evaluated
/// there.
pub(crate) fn convert_candidates(
    call: &RequestContext<'_>,
    selector: &ObjectSelector,
    prefix: &str,
    start: &str,
) -> PlanResult<ConvertedObjects> {
    if !served_resource::uses_webhook(call.resource) || selector.is_by_name() {
        return Ok(ConvertedObjects::new());
    }
    let stored: Vec<Bytes> = candidates(call, selector, prefix, start)
        .map(|(_, entry)| entry.value())
        .collect();
    let converted = call.convert_to_request_version(&stored.iter().collect::<Vec<_>>())?;
    Ok(stored.into_iter().zip(converted).collect())
}

/// Returns the object of an entry if the selector matches it. It stays packed, unless it was
/// converted.
pub(crate) fn object_if_selected(
    selector: &ObjectSelector,
    converted: &ConvertedObjects,
    key: &[u8],
    entry: &KeyValue,
) -> Option<StoredValue> {
    if selector.is_everything() && converted.is_empty() {
        return Some(entry.stored().clone());
    }

    let stored = entry.value();
    match converted.get(&stored) {
        Some(object) if selector.matches(key, object) => Some(object.clone().into()),
        None if selector.matches(key, &stored) => Some(entry.stored().clone()),
        _ => None,
    }
}

/// Converts objects to the version of the request, if that needs a webhook.
pub(crate) fn convert_selected(
    call: &RequestContext<'_>,
    objects: Vec<StoredValue>,
) -> PlanResult<Vec<StoredValue>> {
    if !served_resource::uses_webhook(call.resource) {
        return Ok(objects);
    }
    let objects: Vec<Bytes> = objects.iter().map(StoredValue::bytes).collect();
    let converted = call.convert_to_request_version(&objects.iter().collect::<Vec<_>>())?;
    Ok(converted.into_iter().map(StoredValue::from).collect())
}

type Entries<'a> = Box<dyn Iterator<Item = (&'a Bytes, &'a KeyValue)> + 'a>;

/// Iterates in key order over the entries that can match the selector. A selector for one node or
/// name avoids a full scan.
pub(crate) fn candidates<'a>(
    call: &RequestContext<'a>,
    selector: &ObjectSelector,
    prefix: &str,
    start: &str,
) -> Entries<'a> {
    let snapshot = call.state.snapshot;
    let derived = call.state.derived;

    // The index of pods by node is exact only at the revision of the snapshot.
    if let Some(node) = selector.node()
        && derived.revision() == snapshot.revision()
        && call.is(kinds::POD)
    {
        let prefix = prefix.as_bytes().to_vec();
        let start = start.as_bytes().to_vec();
        return Box::new(
            derived
                .pods_of(node)
                .filter(move |key| key.starts_with(&prefix) && key[..] >= start[..])
                .filter_map(|key| Some((key, snapshot.get(key)?)))
                .inspect(|_| work::charge(ENTRY_WORK)),
        );
    }

    // A name identifies a single key, unless the list spans namespaces. The range is empty if that
    // key is before `start`.
    if let Some(name) = selector.name()
        && (!call.resource.namespaced() || !call.namespace().is_empty())
    {
        let key = format!("{prefix}{name}");
        let end = format!("{key}\0");
        let from = if key.as_str() < start {
            end.clone()
        } else {
            key
        };
        return Box::new(snapshot.range(from.as_bytes(), end.as_bytes()));
    }

    if start == prefix {
        return Box::new(
            snapshot
                .prefix(prefix.as_bytes())
                .inspect(|_| work::charge(ENTRY_WORK)),
        );
    }
    let end = store_core::snapshot::prefix_end(prefix.as_bytes()).unwrap_or_default();
    Box::new(
        snapshot
            .range(start.as_bytes(), &end)
            .inspect(|_| work::charge(ENTRY_WORK)),
    )
}

/// Parses the continue token. Returns `None` for the first page.
fn parse_continue_token(call: &RequestContext<'_>) -> Result<Option<ContinueToken>, ApiError> {
    let token = &call.options().continue_token;
    if token.is_empty() {
        return Ok(None);
    }

    let token = ContinueToken::parse(token)
        .ok_or_else(|| errors::bad_request("continue key is not valid: the token is malformed"))?;
    if token.revision != 0 && token.revision != call.state.snapshot.revision() {
        return Err(continue_token::expired(&call.options().continue_token));
    }
    Ok(Some(token))
}

/// Checks the combination of `resourceVersion` and continue token.
fn check_version(call: &RequestContext<'_>) -> Result<(), ApiError> {
    let options = call.options();
    let version = &options.resource_version;
    if !version.is_empty() && version.parse::<u64>().is_err() {
        return Err(errors::bad_request(&format!(
            "resourceVersion: Invalid value: {version:?}: strconv.ParseUint: parsing {version:?}: \
             invalid syntax"
        )));
    }
    if !options.continue_token.is_empty() && !version.is_empty() && version != "0" {
        return Err(errors::bad_request(
            "specifying resource version is not allowed when using continue",
        ));
    }
    Ok(())
}
