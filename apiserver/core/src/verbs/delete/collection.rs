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
    BatchObject, BatchResponse, DeletedObjects, DeletionBatch, DeletionCursor,
};
use crate::plan_types::{CommitPlan, PlanError, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::delete_options;
use crate::request::selectors::ObjectSelector;
use crate::request_context::RequestContext;
use crate::verbs::{create, read};
use crate::webhook_calls::{WebhookCall, WebhookCalls};
use crate::{allocations, served_resource};

/// Number of operations at which a transaction gets no more objects.
const MAX_BATCH_OPS: usize = 500;
/// Size in bytes at which a transaction gets no more objects.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Runs admission on the deletion of one object. Adds required webhook calls to `pending_calls`.
fn run_admission(
    call: &RequestContext<'_>,
    old: &Value,
    pending_calls: &mut Vec<WebhookCall>,
) -> PlanResult<()> {
    match super::admit_delete(call, old) {
        Err(PlanError::NeedsWebhooks(webhooks)) => {
            pending_calls.extend(webhooks.calls);
            Ok(())
        }
        Err(error) => Err(error),
        Ok(_warnings) => Ok(()),
    }
}

/// Adds the deletion of one object to the transaction. Returns the object for the response.
fn add_deletion(
    call: &RequestContext<'_>,
    key: &Bytes,
    entry: &KeyValue,
    step: DeletionStep,
    mut old: Value,
    txn: &mut Txn,
) -> BatchObject {
    let op_index = Some(txn.ops.len());
    match step {
        DeletionStep::Nothing => BatchObject {
            op_index: None,
            value: Stored::plain(entry.value()),
        },
        DeletionStep::Remove => {
            txn.ops.push(Op::Delete { key: key.clone() });
            allocations::release(call, &old, txn);
            BatchObject {
                op_index,
                value: object::encode(&mut old),
            }
        }
        DeletionStep::Mark(mut marked) => {
            let value = object::encode(&mut marked);
            let expires_at_ms = create::expires_at_ms(call);
            txn.ops.push(Op::Put {
                key: key.clone(),
                value: value.clone(),
                expires_at_ms,
            });
            allocations::begin_release(call, &old, txn);
            BatchObject { op_index, value }
        }
    }
}

/// Converts deleted objects to the version of the response.
fn convert_for_response(
    call: &RequestContext<'_>,
    objects: Vec<BatchObject>,
) -> PlanResult<Vec<BatchObject>> {
    if !served_resource::uses_webhook(call.resource) {
        return Ok(objects);
    }

    let bytes: Vec<&Bytes> = objects.iter().map(|object| &object.value.bytes).collect();
    let converted = call.convert_to_request_version(&bytes)?;
    let mut results = Vec::with_capacity(objects.len());
    for (bytes, &BatchObject { op_index, .. }) in converted.into_iter().zip(&objects) {
        // Only an object that the transaction changes gets a new revision.
        let value = match op_index {
            Some(_) => create::with_revision_slot(&bytes).unwrap_or_else(|| Stored::plain(bytes)),
            None => Stored::plain(bytes),
        };
        results.push(BatchObject { op_index, value });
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
            after_key: Bytes::from(prefix.clone()),
            max_create_revision: snapshot.revision(),
        });
    // Appending a zero byte gives the smallest key after the cursor.
    let start = format!("{}\0", String::from_utf8_lossy(&from.after_key));

    let mut txn = Txn::default();
    let mut objects = Vec::new();
    let mut batch_bytes = 0;
    let mut next = None;
    let mut last_key: Option<&Bytes> = None;
    let mut pending_calls = Vec::new();
    let converted = read::convert_candidates(call, &selector, &prefix, &start)?;
    for (key, entry) in read::candidates(call, &selector, &prefix, &start) {
        let stored = entry.value();
        let served = converted.get(&stored).unwrap_or(&stored);
        if entry.create_revision > from.max_create_revision || !selector.matches(key, served) {
            continue;
        }
        if txn.ops.len() >= MAX_BATCH_OPS || batch_bytes >= MAX_BATCH_BYTES {
            next = last_key.map(|last_key| DeletionCursor {
                after_key: last_key.clone(),
                max_create_revision: from.max_create_revision,
            });
            break;
        }

        last_key = Some(key);
        let old = call.parse_entry(entry)?;
        run_admission(call, &old, &mut pending_calls)?;
        let step = deletion_step(call, &options, &old);
        let object = add_deletion(call, key, entry, step, old, &mut txn);
        if object.op_index.is_some() {
            txn.compares.push(Compare {
                key: key.clone(),
                expect: Condition::Revision(entry.mod_revision),
            });
        }

        // The transaction contains the key twice: in the precondition and in the operation.
        batch_bytes += key.len() * 2 + object.value.bytes.len();
        objects.push(object);
        if options.dry_run {
            // A dry run writes nothing, so its size is not limited.
            txn = Txn::default();
            batch_bytes = 0;
        }
    }

    if !pending_calls.is_empty() {
        return Err(PlanError::NeedsWebhooks(WebhookCalls {
            calls: pending_calls,
        }));
    }

    let objects = convert_for_response(call, objects)?;
    let response = BatchResponse {
        objects,
        output: call.encoder(),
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
