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
    /// Commits a transaction.
    Commit {
        txn: Txn,
        reply: oneshot::Sender<Result<TxnOutcome, CommitError>>,
    },
    /// Responds when the published state is recent enough for a linearizable read.
    Read {
        reply: oneshot::Sender<Result<(), ReadError>>,
    },
    /// Changes the membership or the leader, and responds with the id of the affected member.
    Change {
        change: ConfChangeRequest,
        reply: oneshot::Sender<Result<u64, ConfChangeError>>,
    },
    /// Returns what this member knows about the cluster.
    Status { reply: oneshot::Sender<MemberView> },
    /// Returns the complete applied state, for a backup.
    CheckpointData {
        reply: oneshot::Sender<Box<CheckpointData>>,
    },
    /// Creates the receiver for a snapshot in this format version.
    ReceiveSnapshot {
        version: u32,
        reply: oneshot::Sender<Result<SnapshotReceiver, CheckpointError>>,
    },
    /// Encrypts new files with this key.
    Rekey {
        key: EncryptionKey,
        reply: oneshot::Sender<()>,
    },
    /// Returns the ids of the keys that the files are encrypted with.
    KeyIds {
        reply: oneshot::Sender<Result<BTreeSet<u64>, DiskError>>,
    },
    /// Passes an event from a connection or a background job to the Raft node.
    RaftEvent(RaftEvent),
    /// Shuts the store down.
    Close { done: oneshot::Sender<()> },
}

/// Sends the response to a request.
pub(crate) fn respond<T>(reply: oneshot::Sender<T>, response: T) {
    // An error means that the caller has stopped waiting.
    let _ = reply.send(response);
}
