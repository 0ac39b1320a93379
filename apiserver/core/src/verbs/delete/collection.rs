//! Deletes collections in batches. Each batch is a transaction of limited size.
//!
//! A [`DeletionCursor`] records where the next batch starts. Objects that are created after the
//! first batch was planned are not deleted.

use bytes::Bytes;
use serde_json::Value;
use store_core::{Compare, Condition, KeyValue, Op, Txn, Value as Stored};

use super::{DeletionStep, deletion_step};
use crate::object;
use crate::plan_types::deletion_batch::{
    BatchResponse, DeletedObjects, DeletionBatch, DeletionCursor,
};
use crate::plan_types::{CommitPlan, PlanError, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::delete_options;
use crate::request::selectors::ObjectSelector;
use crate::request_context::RequestContext;
use crate::verbs::{create, read};
use crate::webhook_calls::{WebhookCall, WebhookCalls};
use crate::{allocations, served_resource};

/// Maximum number of objects that one transaction changes.
const MAX_BATCH_OBJECTS: usize = 500;
/// Size in bytes at which a transaction gets no more objects.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Runs admission on the deletion of one object. Adds required webhook calls to `pending`.
fn run_admission(
    call: &RequestContext<'_>,
    old: &Value,
    pending: &mut Vec<WebhookCall>,
) -> PlanResult<()> {
    match super::admit_delete(call, old) {
        Err(PlanError::NeedsWebhooks(webhooks)) => {
            pending.extend(webhooks.calls);
            Ok(())
        }
        Err(error) => Err(error),
        Ok(_warnings) => Ok(()),
    }
}

/// Adds the deletion of one object to the transaction. Returns the index of its operation, if there
/// is one, and the resulting object.
fn add_deletion(
    call: &RequestContext<'_>,
    key: &Bytes,
    entry: &KeyValue,
    step: DeletionStep,
    mut old: Value,
    txn: &mut Txn,
) -> (Option<usize>, Stored) {
    let op_index = Some(txn.ops.len());
    match step {
        DeletionStep::Nothing => (None, Stored::plain(entry.value())),
        DeletionStep::Remove => {
            txn.ops.push(Op::Delete { key: key.clone() });
            allocations::release(call, &old, txn);
            (op_index, object::encode(&mut old))
        }
        DeletionStep::Mark(mut marked) => {
            let value = object::encode(&mut marked);
            let expires_at_ms = create::expiry(call);
            txn.ops.push(Op::Put {
                key: key.clone(),
                value: value.clone(),
                expires_at_ms,
            });
            allocations::begin_release(call, &old, txn);
            (op_index, value)
        }
    }
}

/// Converts deleted objects to the version of the response.
fn convert_for_response(
    call: &RequestContext<'_>,
    objects: Vec<(Option<usize>, Stored)>,
) -> PlanResult<Vec<(Option<usize>, Stored)>> {
    if !served_resource::uses_webhook(call.resource) {
        return Ok(objects);
    }

    let bytes: Vec<&Bytes> = objects.iter().map(|(_, value)| &value.bytes).collect();
    let converted = call.convert_to_request_version(&bytes)?;
    let mut results = Vec::with_capacity(objects.len());
    for (bytes, (op_index, _)) in converted.into_iter().zip(&objects) {
        // Only an object that the transaction changes gets a new revision.
        let value = match op_index {
            Some(_) => create::with_revision_slot(&bytes).unwrap_or_else(|| Stored::plain(bytes)),
            None => Stored::plain(bytes),
        };
        results.push((*op_index, value));
    }
    Ok(results)
}

/// Plans the deletion of a collection, starting at the cursor of the request.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let options = delete_options::from_request(call.request)?;
    let selector = ObjectSelector::parse(call.resource, call.options())?;
    let prefix = call.prefix();
    let snapshot = call.state.snapshot;
    let from = call
        .deletion_cursor
        .cloned()
        .unwrap_or_else(|| DeletionCursor {
            after: Bytes::from(prefix.clone()),
            until: snapshot.revision(),
        });
    // Appending a zero byte gives the smallest key after the cursor.
    let start = format!("{}\0", String::from_utf8_lossy(&from.after));

    let mut txn = Txn::default();
    let mut objects = Vec::new();
    let mut batch_bytes = 0;
    let mut next = None;
    let mut last_key: Option<&Bytes> = None;
    let mut pending = Vec::new();
    let converted = read::convert_candidates(call, &selector, &prefix, &start)?;
    for (key, entry) in read::candidates(call, &selector, &prefix, &start) {
        let stored = entry.value();
        let served = converted.get(&stored).unwrap_or(&stored);
        if entry.create_revision > from.until || !selector.matches(key, served) {
            continue;
        }
        if txn.ops.len() >= MAX_BATCH_OBJECTS || batch_bytes >= MAX_BATCH_BYTES {
            next = last_key.map(|last_key| DeletionCursor {
                after: last_key.clone(),
                until: from.until,
            });
            break;
        }

        last_key = Some(key);
        let old = call.parsed(entry)?;
        run_admission(call, &old, &mut pending)?;
        let (op_index, value) = add_deletion(
            call,
            key,
            entry,
            deletion_step(call, &options, &old),
            old,
            &mut txn,
        );
        if op_index.is_some() {
            txn.compares.push(Compare {
                key: key.clone(),
                expect: Condition::Revision(entry.mod_revision),
            });
        }

        // The transaction contains the key twice: in the precondition and in the operation.
        batch_bytes += key.len() * 2 + value.bytes.len();
        objects.push((op_index, value));
        if options.dry_run {
            // A dry run writes nothing, so its size is not limited.
            txn = Txn::default();
            batch_bytes = 0;
        }
    }

    if !pending.is_empty() {
        return Err(PlanError::NeedsWebhooks(WebhookCalls { calls: pending }));
    }

    let objects = convert_for_response(call, objects)?;
    let response = BatchResponse {
        objects,
        output: call.output(),
        revision: snapshot.revision(),
    };
    if next.is_some() || call.deletion_cursor.is_some() {
        return Ok(RequestPlan::DeleteBatch(Box::new(DeletionBatch {
            txn,
            from,
            next,
            response,
            headers: Vec::new(),
        })));
    }

    // The whole collection fits into one transaction.
    let finish = move |revisions: &[u64]| {
        let mut deleted = DeletedObjects::default();
        response.record(revisions, &mut deleted);
        response.response(&deleted)
    };
    if txn.ops.is_empty() {
        return Ok(RequestPlan::Respond(finish(&[])));
    }
    Ok(RequestPlan::Commit(CommitPlan {
        txn,
        reply: ResponseTemplate::from_revisions(finish),
    }))
}
