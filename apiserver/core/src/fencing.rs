//! Fencing: rejects writes of former leaders. A leader sends its term with each write, and the
//! write succeeds only during that term.
//!
//! Each Lease that counts its transitions has a *fence*: a key that changes only when the Lease
//! gets a new holder. An elected writer sends its term in the header [`HEADER`], and its
//! transaction then requires that the fence is unchanged. So a leader that was paused and does not
//! know its successor yet cannot write. (Kleppmann, "How to do distributed locking": a distributed
//! lock needs a fencing token.)

use http::HeaderMap;
use store_core::{Compare, Condition, Op, Snapshot, Txn, Value as Stored};

use crate::errors::{self, ApiError};
use crate::plan_types::RequestPlan;
use crate::request::ParsedRequest;
use crate::{json_scan, storage_keys};

/// Header with the term of an elected writer: `NAMESPACE/NAME TRANSITIONS HOLDER` of its Lease.
pub const HEADER: &str = "orlop-leader-term";

/// Adds the check of the writer's term to a planned write, and updates the fences of written
/// Leases.
pub(crate) fn check_leader_term(
    snapshot: &Snapshot,
    request: &ParsedRequest,
    mut plan: RequestPlan,
) -> Result<RequestPlan, ApiError> {
    let txn = match &mut plan {
        RequestPlan::Commit(commit) => &mut commit.txn,
        RequestPlan::DeleteBatch(batch) => &mut batch.txn,
        RequestPlan::Respond(_)
        | RequestPlan::CallWebhooks(_)
        | RequestPlan::QueryHistory(_)
        | RequestPlan::QueryRouteErrors(_)
        | RequestPlan::QueryMetrics(_)
        | RequestPlan::Explain(_)
        | RequestPlan::Watch(_)
        | RequestPlan::Connect(_) => return Ok(plan),
    };
    update_fences(snapshot, txn);
    txn.compares
        .extend(term_compare(snapshot, &request.headers)?);
    Ok(plan)
}

/// Updates the fences of Leases that the transaction writes or deletes.
fn update_fences(snapshot: &Snapshot, txn: &mut Txn) {
    let mut fence_ops = Vec::new();
    for op in &txn.ops {
        match op {
            Op::Put { key, value, .. } => {
                let Some(fence) = storage_keys::lease_fence(key) else {
                    continue;
                };
                let Some(term) = lease_term(&value.bytes) else {
                    continue;
                };
                if snapshot
                    .get(&fence)
                    .is_none_or(|entry| entry.value() != term.as_bytes())
                {
                    fence_ops.push(Op::Put {
                        key: fence,
                        value: Stored::plain(term),
                        expires_at_ms: None,
                    });
                }
            }
            Op::Delete { key } => {
                if let Some(fence) = storage_keys::lease_fence(key)
                    && snapshot.get(&fence).is_some()
                {
                    fence_ops.push(Op::Delete { key: fence });
                }
            }
        }
    }
    txn.ops.append(&mut fence_ops);
}

/// Returns the term in a stored Lease: `TRANSITIONS HOLDER`. Returns `None` for a Lease that does
/// not count its transitions, such as the Lease of a node.
fn lease_term(lease: &[u8]) -> Option<String> {
    let transitions = json_scan::scalar(lease, &["spec", "leaseTransitions"])?;
    let holder = json_scan::text(lease, &["spec", "holderIdentity"]).unwrap_or_default();
    Some(format!("{transitions} {holder}"))
}

/// Returns the compare that checks the writer's term.
fn term_compare(snapshot: &Snapshot, headers: &HeaderMap) -> Result<Option<Compare>, ApiError> {
    let Some(header) = headers.get(HEADER) else {
        return Ok(None);
    };
    let claimed = header.to_str().ok().and_then(|text| {
        let (lease, term) = text.split_once(' ')?;
        let (namespace, name) = lease.split_once('/')?;
        Some((storage_keys::fence(namespace, name), lease, term))
    });
    let Some((key, lease, term)) = claimed else {
        return Err(errors::bad_request(
            "the header orlop-leader-term must be NAMESPACE/NAME TRANSITIONS HOLDER",
        ));
    };
    match snapshot.get(&key) {
        Some(entry) if entry.value() == term.as_bytes() => Ok(Some(Compare {
            key,
            expect: Condition::Revision(entry.mod_revision),
        })),
        _ => Err(errors::stale_leader(lease)),
    }
}
