//! Batches of a collection deletion that is too large for one transaction.

use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use store_core::{Txn, TxnOutcome, Value as Stored};

use crate::object::stored_bytes;
use crate::response::Response;
use crate::response::encoder::{ListMeta, ResponseEncoder};

/// One batch of a collection deletion that is too large for one transaction.
pub struct DeletionBatch {
    /// Writes of this batch. If a compare fails, plan again from `from` on a newer snapshot.
    pub txn: Txn,
    /// Start of this batch.
    pub from: DeletionCursor,
    /// Start of the next batch; `None` after the last one.
    pub next: Option<DeletionCursor>,
    pub(crate) response: BatchResponse,
    /// Headers of the response.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
}

/// Progress of a collection deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletionCursor {
    /// The next batch starts after this key.
    pub(crate) after_key: Bytes,
    /// Objects that were created after this revision are not deleted.
    pub(crate) max_create_revision: u64,
}

/// An object of a batch, as the response lists it.
pub(crate) struct BatchObject {
    /// Index of the operation that changes the object; `None` if the deletion changes nothing.
    pub op_index: Option<usize>,
    pub value: Stored,
}

/// The part of the response that one batch contributes.
pub(crate) struct BatchResponse {
    pub objects: Vec<BatchObject>,
    pub output: ResponseEncoder,
    /// Revision of the snapshot. The list has this revision if nothing is written.
    pub revision: u64,
}

/// Results of the previous batches.
#[derive(Debug, Default)]
pub struct DeletedObjects {
    objects: Vec<Bytes>,
    newest_revision: u64,
}

// === impl DeletionBatch ===

impl DeletionBatch {
    /// Records the result of the committed batch. Returns the response if this was the last batch.
    pub fn record(self, outcome: &TxnOutcome, deleted: &mut DeletedObjects) -> Option<Response> {
        let revisions = match outcome {
            TxnOutcome::Committed { revisions } => revisions.as_slice(),
            TxnOutcome::Conflict { .. } => &[],
        };
        self.response.record(revisions, deleted);
        if self.next.is_some() {
            return None;
        }
        Some(Response {
            headers: self.headers,
            ..self.response.response(deleted)
        })
    }
}

// === impl BatchResponse ===

impl BatchResponse {
    /// Adds the objects of this batch to `deleted`, with the `revisions` of their operations.
    pub fn record(&self, revisions: &[u64], deleted: &mut DeletedObjects) {
        for BatchObject { op_index, value } in &self.objects {
            let revision = op_index.and_then(|index| revisions.get(index).copied());
            deleted
                .objects
                .push(stored_bytes(value, revision.unwrap_or_default()));
        }

        let batch_revision = revisions.iter().copied().max().unwrap_or(self.revision);
        deleted.newest_revision = deleted.newest_revision.max(batch_revision);
    }

    pub fn response(&self, deleted: &DeletedObjects) -> Response {
        let meta = ListMeta {
            revision: deleted.newest_revision,
            ..ListMeta::default()
        };
        let objects: Vec<_> = deleted.objects.iter().cloned().map(Into::into).collect();
        self.output.list(&objects, &meta)
    }
}
