//! Requests to the store thread.

use std::collections::BTreeSet;

use store_core::checkpoint::{CheckpointData, CheckpointError, SnapshotReceiver};
use store_core::crypt::EncryptionKey;
use store_core::disk::DiskError;
use store_core::raft_node::{ConfChangeError, ConfChangeRequest, RaftEvent};
use store_core::{Txn, TxnOutcome};
use tokio::sync::oneshot;

use crate::cluster_status::MemberView;
use crate::{CommitError, ReadError};

/// Request to the store thread.
pub(crate) enum StoreRequest {
    Commit {
        txn: Txn,
        reply: oneshot::Sender<Result<TxnOutcome, CommitError>>,
    },
    Read {
        reply: oneshot::Sender<Result<(), ReadError>>,
    },
    Change {
        change: ConfChangeRequest,
        reply: oneshot::Sender<Result<u64, ConfChangeError>>,
    },
    Status {
        reply: oneshot::Sender<MemberView>,
    },
    CheckpointData {
        reply: oneshot::Sender<Box<CheckpointData>>,
    },
    ReceiveSnapshot {
        version: u32,
        reply: oneshot::Sender<Result<SnapshotReceiver, CheckpointError>>,
    },
    Rekey {
        key: EncryptionKey,
        reply: oneshot::Sender<()>,
    },
    KeyIds {
        reply: oneshot::Sender<Result<BTreeSet<u64>, DiskError>>,
    },
    RaftEvent(RaftEvent),
    Close {
        done: oneshot::Sender<()>,
    },
}
