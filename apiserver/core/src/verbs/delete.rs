//! Deletes objects: immediately, after a grace period, or after the last finalizer is removed.
//!
//! An object that cannot be removed at once is *marked*: it gets a `deletionTimestamp`, and is then
//! *terminating*. It is removed by a later deletion or update that leaves it without finalizers and
//! without a grace period.

use api::json::fields::items;
use api::kind::Deletion;
use api::status::Status;
use bytes::Bytes;
use http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use store_core::{Condition, KeyValue, Op, Txn, Value as Stored};

use crate::admission::{self, Admission};
use crate::errors::{self, ApiError};
use crate::object::{self, finalizers, is_terminating, meta, meta_mut};
use crate::plan_types::{CommitPlan, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::DeletionPropagation;
use crate::request::delete_options::{self, DeleteOptions};
use crate::request_context::RequestContext;
use crate::response::Response;
use crate::verbs::create;
use crate::{allocations, crd_names};

pub(crate) mod collection;

/// Grace period of a pod without `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_SECONDS: i64 = 30;

// Finalizers of the garbage collector.
const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// Effect of a deletion on one object.
enum DeletionStep {
    /// The object is removed now.
    Remove,
    /// The object is marked as terminating, or its deletion time or finalizers change.
    Mark(Value),
    /// The object is terminating already, and nothing changes.
    Nothing,
}

/// Plans the deletion of one object.
pub(crate) fn delete_object(call: &RequestContext<'_>) -> PlanResult {
    let mut options = delete_options::from_request(call.request)?;
    // A nested dry run needs a transaction, which it commits to a copy of the store.
    if call.is_nested {
        options.dry_run = false;
    }

    // A host can hold a node name without a Node. A request with preconditions refers to a real
    // object, so it does not release such a name.
    if options.uid.is_none()
        && options.revision.is_none()
        && let Some(txn) = allocations::release_unused(call)
    {
        return plan_release(call, &options, txn);
    }

    let (entry, old) = call.stored()?;
    check_preconditions(call, &options, &old)?;
    let warnings = admit_delete(call, &old)?;
    let planned = delete_stored(call, &options, entry, old)?;
    Ok(planned.warn(&warnings.iter().map(String::as_str).collect::<Vec<_>>()))
}

/// Plans the release of a name that is claimed, although its object was never created. Admission
/// sees an object with only that name.
fn plan_release(call: &RequestContext<'_>, options: &DeleteOptions, txn: Txn) -> PlanResult {
    let version = call.resource.api_version();
    let kind = &call.resource.kind;
    let warnings = admit_delete(
        call,
        &json!({"apiVersion": version, "kind": kind, "metadata": {"name": call.name()}}),
    )?;

    let response = errors::response(&Status::deleted(call.resource, call.name(), ""));
    let planned = if options.dry_run {
        RequestPlan::Respond(response)
    } else {
        RequestPlan::Commit(CommitPlan {
            txn,
            reply: ResponseTemplate::fixed(response),
        })
    };
    Ok(planned.warn(&warnings.iter().map(String::as_str).collect::<Vec<_>>()))
}

/// Runs admission on the deletion of an object. Returns the warnings.
fn admit_delete(call: &RequestContext<'_>, old: &Value) -> PlanResult<Vec<String>> {
    allocations::check_release(call, old)?;
    // Only policies and webhooks need the conversion of a custom object.
    if !admission::has_policies_or_webhooks(call) {
        return Admission::delete(call, old).admit(&mut Value::Null);
    }
    let old = call.convert_from_storage_version(old.clone())?;
    Admission::delete(call, &old).admit(&mut Value::Null)
}

/// Plans the deletion of the object in `entry`. If it is only marked as terminating, it gets the
/// content of `old`.
pub(crate) fn delete_stored(
    call: &RequestContext<'_>,
    options: &DeleteOptions,
    entry: &KeyValue,
    old: Value,
) -> PlanResult {
    let key = call.key(call.name());
    let mut txn =
        Txn::default().with_condition(key.clone(), Condition::Revision(entry.mod_revision));
    match deletion_step(call, options, &old) {
        DeletionStep::Nothing => create::respond(call, StatusCode::OK, entry.value(), Vec::new()),
        DeletionStep::Mark(marked) if options.dry_run => {
            create::respond(call, StatusCode::OK, marked.to_string().into(), Vec::new())
        }
        DeletionStep::Mark(mut marked) => {
            let value = object::encode(&mut marked);
            txn.ops.push(Op::Put {
                key,
                value: value.clone(),
                expires_at_ms: create::expires_at_ms(call),
            });
            allocations::begin_release(call, &old, &mut txn);
            let reply = create::response_template(call, value, StatusCode::OK, Vec::new())?;
            Ok(RequestPlan::Commit(CommitPlan { txn, reply }))
        }
        DeletionStep::Remove if options.dry_run => {
            Ok(RequestPlan::Respond(removal_response(call, entry, &old)))
        }
        DeletionStep::Remove => plan_removal(call, entry, &old, txn),
    }
}

/// Plans the removal of a stored object.
fn plan_removal(
    call: &RequestContext<'_>,
    entry: &KeyValue,
    last: &Value,
    mut txn: Txn,
) -> PlanResult {
    remove(call, last, &mut txn);
    let reply = if call.resource.behavior.returns_deleted && call.subresource() != "eviction" {
        let mut document = last.clone();
        let value: Stored = object::encode(&mut document);
        create::response_template(call, value, StatusCode::OK, Vec::new())?
    } else {
        ResponseTemplate::fixed(removal_response(call, entry, last))
    };
    Ok(RequestPlan::Commit(CommitPlan { txn, reply }))
}

/// Plans the removal of a terminating object after an update has removed its last finalizer. The
/// response is the object at its previous revision, not the status of a deletion.
pub(crate) fn plan_removal_after_update(
    call: &RequestContext<'_>,
    entry: &KeyValue,
    mut last: Value,
    mut txn: Txn,
) -> PlanResult {
    remove(call, &last, &mut txn);

    object::set_or_remove(
        meta_mut(&mut last),
        "resourceVersion",
        entry.mod_revision.to_string().into(),
    );
    let last = Bytes::from(last.to_string());
    let served = call
        .convert_to_request_version(&[&last])?
        .pop()
        .unwrap_or(last);
    let reply = ResponseTemplate::fixed(call.encoder().object(StatusCode::OK, &served));
    Ok(RequestPlan::Commit(CommitPlan { txn, reply }))
}

/// Adds the deletion of an object and of everything that it has allocated to the transaction.
/// `last` is its last state.
fn remove(call: &RequestContext<'_>, last: &Value, txn: &mut Txn) {
    txn.ops.insert(
        0,
        Op::Delete {
            key: call.key(meta(last, "name")),
        },
    );
    allocations::release(call, last, txn);
}

fn removal_response(call: &RequestContext<'_>, entry: &KeyValue, last: &Value) -> Response {
    if call.resource.behavior.returns_deleted {
        return call.encoder().object(StatusCode::OK, &entry.value());
    }
    errors::response(&Status::deleted(
        call.resource,
        meta(last, "name"),
        meta(last, "uid"),
    ))
}

/// Checks that the object has the UID and the `resourceVersion` that the options require.
pub(crate) fn check_preconditions(
    call: &RequestContext<'_>,
    options: &DeleteOptions,
    old: &Value,
) -> Result<(), ApiError> {
    for (expected, field, label) in [
        (&options.uid, "uid", "UID"),
        (&options.revision, "resourceVersion", "ResourceVersion"),
    ] {
        let actual = meta(old, field);
        if let Some(expected) = expected
            && expected != actual
        {
            let why = format!(
                "Precondition failed: {label} in precondition: {expected}, {label} in object \
                 meta: {actual}"
            );
            return Err(call.conflict(call.name(), why));
        }
    }
    Ok(())
}

/// Returns the grace period of a terminating object in seconds; 0 if it has none.
fn deletion_grace(object: &Value) -> i64 {
    object["metadata"]["deletionGracePeriodSeconds"]
        .as_i64()
        .unwrap_or(0)
}

/// Decides how a deletion affects an object.
fn deletion_step(call: &RequestContext<'_>, options: &DeleteOptions, old: &Value) -> DeletionStep {
    let grace = match call.resource.behavior.deletion {
        Deletion::NamespaceContent => return namespace_step(call, options, old),
        Deletion::CustomObjects => return crd_step(call, options, old),
        Deletion::GracePeriod => pod_grace(options, old),
        Deletion::Immediate => 0,
    };

    let mut new = old.clone();
    let propagation = options
        .propagation
        .or_else(|| default_propagation(call, old));
    let finalizers_changed = set_finalizers(&mut new, propagation);

    if is_terminating(old) {
        let shortened = shorten_grace_period(&mut new, old, options.grace, grace);
        return if finalizers(&new).is_empty() && deletion_grace(&new) == 0 {
            DeletionStep::Remove
        } else if shortened || finalizers_changed {
            DeletionStep::Mark(new)
        } else {
            DeletionStep::Nothing
        };
    }

    if grace == 0 && finalizers(&new).is_empty() {
        return DeletionStep::Remove;
    }
    set_deletion_timestamp(&mut new, call.now, grace);
    DeletionStep::Mark(new)
}

/// A CRD is removed after its objects.
fn crd_step(call: &RequestContext<'_>, options: &DeleteOptions, old: &Value) -> DeletionStep {
    let mut new = old.clone();
    let finalizers_changed = set_finalizers(&mut new, options.propagation);
    if is_terminating(old) {
        return if finalizers(&new).is_empty() {
            DeletionStep::Remove
        } else if finalizers_changed {
            DeletionStep::Mark(new)
        } else {
            DeletionStep::Nothing
        };
    }

    crd_names::mark_terminating(call, &mut new);
    set_deletion_timestamp(&mut new, call.now, 0);
    DeletionStep::Mark(new)
}

/// A namespace is removed after its controller has deleted its content.
fn namespace_step(call: &RequestContext<'_>, options: &DeleteOptions, old: &Value) -> DeletionStep {
    let mut new = old.clone();
    let finalizers_changed = set_finalizers(&mut new, options.propagation);
    if items(&new["spec"]["finalizers"]).is_empty() && finalizers(&new).is_empty() {
        return DeletionStep::Remove;
    }
    if is_terminating(old) {
        return if finalizers_changed {
            DeletionStep::Mark(new)
        } else {
            DeletionStep::Nothing
        };
    }

    set_deletion_timestamp(&mut new, call.now, 0);
    meta_mut(&mut new).remove("deletionGracePeriodSeconds");
    object::object_field_mut(&mut new, "status").insert("phase".into(), "Terminating".into());
    DeletionStep::Mark(new)
}

/// Returns the grace period of a pod, in seconds.
fn pod_grace(options: &DeleteOptions, pod: &Value) -> i64 {
    let finished = api::component::json::is_terminal(pod);
    let unbound = pod["spec"]["nodeName"]
        .as_str()
        .unwrap_or_default()
        .is_empty();
    if finished || unbound {
        return 0;
    }

    let spec_grace = pod["spec"]["terminationGracePeriodSeconds"].as_i64();
    let grace = options
        .grace
        .or(spec_grace)
        .unwrap_or(DEFAULT_GRACE_SECONDS);
    // A negative grace period counts as one second, so that it does not force the deletion.
    if grace < 0 { 1 } else { grace }
}

/// Marks an object as terminating. Its `deletionTimestamp` is `grace` seconds after `now`.
fn set_deletion_timestamp(object: &mut Value, now: Timestamp, grace: i64) {
    let end = now
        .saturating_add(SignedDuration::from_secs(grace))
        .unwrap_or(now);
    let generation = object["metadata"]["generation"].as_i64();
    let metadata = meta_mut(object);
    metadata.insert("deletionTimestamp".into(), api::time::format(end).into());
    metadata.insert("deletionGracePeriodSeconds".into(), grace.into());
    if let Some(generation) = generation.filter(|generation| *generation > 0) {
        metadata.insert("generation".into(), (generation + 1).into());
    }
}

/// Shortens the grace period of a terminating object, and returns whether it has changed. A second
/// deletion cannot extend it.
fn shorten_grace_period(new: &mut Value, old: &Value, requested: Option<i64>, grace: i64) -> bool {
    let current = deletion_grace(old);
    if requested.is_none() || grace >= current {
        return false;
    }
    let Ok(end) = api::time::parse(meta(old, "deletionTimestamp")) else {
        return false;
    };

    let earlier = end
        .saturating_sub(SignedDuration::from_secs(current - grace))
        .unwrap_or(end);
    let metadata = meta_mut(new);
    metadata.insert(
        "deletionTimestamp".into(),
        api::time::format(earlier).into(),
    );
    metadata.insert("deletionGracePeriodSeconds".into(), grace.into());
    true
}

/// Adds the kind's warning to a deletion that specifies no propagation policy.
pub(crate) fn warn_about_propagation(call: &RequestContext<'_>, plan: RequestPlan) -> PlanResult {
    let Some(warning) = call.resource.behavior.propagation_warning else {
        return Ok(plan);
    };
    let options = delete_options::from_request(call.request)?;
    if options.propagation.is_some() {
        return Ok(plan);
    }
    Ok(plan.warn(&[warning]))
}

/// Returns the propagation policy of a deletion that specifies none.
fn default_propagation(call: &RequestContext<'_>, old: &Value) -> Option<DeletionPropagation> {
    let mut finalizers = finalizers(old).iter();
    let has_policy_already = is_terminating(old)
        || finalizers.any(|finalizer| matches!(finalizer.as_str(), Some(ORPHAN | FOREGROUND)));
    if call.resource.behavior.orphans_dependents && !has_policy_already {
        Some(DeletionPropagation::Orphan)
    } else {
        None
    }
}

/// Sets the garbage collector's finalizers for a propagation policy. Returns whether they changed.
fn set_finalizers(object: &mut Value, policy: Option<DeletionPropagation>) -> bool {
    let Some(policy) = policy else { return false };
    let finalizer = match policy {
        DeletionPropagation::Orphan => Some(ORPHAN),
        DeletionPropagation::Foreground => Some(FOREGROUND),
        DeletionPropagation::Background => None,
    };

    let old_finalizers = finalizers(object).to_vec();
    let mut new_finalizers: Vec<Value> = old_finalizers
        .iter()
        .filter(|name| !matches!(name.as_str(), Some(ORPHAN | FOREGROUND)))
        .cloned()
        .collect();
    if let Some(finalizer) = finalizer {
        new_finalizers.push(finalizer.into());
    }
    let is_unchanged = old_finalizers.len() == new_finalizers.len()
        && new_finalizers
            .iter()
            .all(|name| old_finalizers.contains(name));
    if is_unchanged {
        return false;
    }

    let value = if new_finalizers.is_empty() {
        Value::Null
    } else {
        json!(new_finalizers)
    };
    object::set_or_remove(meta_mut(object), "finalizers", value);
    true
}

/// Whether an update has removed what blocked the deletion of an object.
pub(crate) fn completes_deletion(call: &RequestContext<'_>, new: &Value) -> bool {
    is_terminating(new)
        && finalizers(new).is_empty()
        && deletion_grace(new) == 0
        && (call.resource.behavior.deletion != Deletion::NamespaceContent
            || items(&new["spec"]["finalizers"]).is_empty())
}
