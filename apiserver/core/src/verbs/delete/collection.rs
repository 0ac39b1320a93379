//! Deletes collections in batches. Each batch is a transaction of limited size.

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
        other => other.map(drop),
    }
}

/// Adds the deletion of one object to the transaction. Returns the index of its operation, if there is one, and the
/// resulting object.
fn add_deletion(
    call: &RequestContext<'_>,
    key: &Bytes,
    entry: &KeyValue,
    step: DeletionStep,
    mut old: Value,
    txn: &mut Txn,
) -> (Option<usize>, Stored) {
    let op = Some(txn.ops.len());
    match step {
        DeletionStep::Nothing => (None, Stored::plain(entry.value())),
        DeletionStep::Remove => {
            txn.ops.push(Op::Delete { key: key.clone() });
            allocations::release(call, &old, txn);
            (op, object::encode(&mut old))
        }
        DeletionStep::Mark(mut marked) => {
            let value = object::encode(&mut marked);
            let expires_at_ms = create::expiry(call);
            txn.ops.push(Op::Put {
                key: key.clone(),
                value: value.clone(),
                expires_at_ms,
            });
            (op, value)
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
    let converted = converted
        .into_iter()
        .zip(&objects)
        .map(|(bytes, (op, _))| match op {
            Some(op) => (
                Some(*op),
                create::with_revision_slot(&bytes).unwrap_or_else(|| Stored::plain(bytes)),
            ),
            None => (None, Stored::plain(bytes)),
        });
    Ok(converted.collect())
}

/// Plans the deletion of a collection, starting at the cursor of the request.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let options = delete_options::of_request(call.request)?;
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
    let start = format!("{}\0", String::from_utf8_lossy(&from.after));
    let mut txn = Txn::default();
    let mut objects = Vec::new();
    let mut bytes = 0;
    let mut next = None;
    let mut last: Option<&Bytes> = None;
    let mut pending = Vec::new();
    let converted = read::convert_candidates(call, &selector, &prefix, &start)?;
    for (key, entry) in read::candidates(call, &selector, &prefix, &start) {
        let stored = entry.value();
        let served = converted.get(&stored).unwrap_or(&stored);
        if entry.create_revision > from.until || !selector.matches(key, served) {
            continue;
        }
        if txn.ops.len() >= MAX_BATCH_OBJECTS || bytes >= MAX_BATCH_BYTES {
            next = last.map(|last| DeletionCursor {
                after: last.clone(),
                until: from.until,
            });
            break;
        }
        last = Some(key);
        let old = call.parsed(entry)?;
        run_admission(call, &old, &mut pending)?;
        let (op, value) = add_deletion(
            call,
            key,
            entry,
            deletion_step(call, &options, &old),
            old,
            &mut txn,
        );
        if op.is_some() {
            txn.compares.push(Compare {
                key: key.clone(),
                expect: Condition::Revision(entry.mod_revision),
            });
        }
        bytes += key.len() * 2 + value.bytes.len();
        objects.push((op, value));
        if options.dry_run {
            // A dry run writes nothing, so its size is not limited.
            txn = Txn::default();
            bytes = 0;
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
