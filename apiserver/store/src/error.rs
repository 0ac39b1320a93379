//! Errors of the store, one enum per operation.

use std::path::PathBuf;

use store_core::disk::DiskError;

/// Errors of opening a store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the directory.
    #[error(
        "data directory {} is locked by another process; stop it or use another directory",
        dir.display()
    )]
    Locked {
        /// Data directory.
        dir: PathBuf,
    },
    /// The directory cannot be created or opened.
    #[error("cannot use data directory {}", dir.display())]
    Directory {
        /// Data directory.
        dir: PathBuf,
        /// Reason.
        source: std::io::Error,
    },
    /// The data on disk cannot be used.
    #[error("{}: {reason}", dir.display())]
    Recovery {
        /// Data directory.
        dir: PathBuf,
        /// Reason, and what to do.
        reason: String,
    },
    /// I/O error.
    #[error("store I/O error")]
    Disk(#[from] DiskError),
    /// A multi-member store was opened outside a tokio runtime.
    #[error("a multi-member store must be opened inside a tokio runtime")]
    NoRuntime,
    /// The store thread could not be started.
    #[error("cannot start the store thread: {reason}")]
    Thread {
        /// Reason.
        reason: String,
    },
}

/// Errors of a write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// The transaction is too large. It was not applied.
    #[error("transaction too large: {size} bytes (limit {limit})")]
    TooLarge {
        /// Size in bytes.
        size: usize,
        /// Maximum size in bytes.
        limit: usize,
    },
    /// The disk is full. The transaction was not applied. Reads still work.
    #[error("the store's disk is full; free some space")]
    DiskFull,
    /// There was no leader in time. The transaction was not applied.
    #[error("the store has no leader")]
    NotLeader {
        /// Current leader, if known.
        leader: Option<u64>,
    },
    /// The store is closed. The transaction was not applied.
    #[error("the store is closed")]
    Closed,
    /// Timed out, or the store stopped, while the transaction was in flight. It may or may not be
    /// applied.
    #[error("unknown result: the write may or may not have been applied")]
    Unknown,
}

/// Errors of a read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The store did not reach the requested revision in time.
    #[error("timed out waiting for the requested revision")]
    TimedOut,
    /// This member cannot confirm that its state is recent enough.
    #[error("cannot confirm a linearizable read: no leader or no quorum")]
    Unconfirmed,
    /// The store is closed.
    #[error("the store is closed")]
    Closed,
}

/// Errors of key rotation and of listing the keys in use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RekeyError {
    /// I/O error.
    #[error("cannot read the store's files")]
    Disk(#[from] DiskError),
    /// The store is closed.
    #[error("the store is closed")]
    Closed,
}

/// Fatal error. The state in memory may be ahead of the disk, so the process must exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("fatal store error: {reason}")]
pub struct FatalError {
    /// Reason.
    pub reason: String,
}
