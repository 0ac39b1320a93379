//! Options of a store.

use std::path::PathBuf;
use std::sync::Arc;

use store_core::crypt::{EncryptionKey, EncryptionKeys};
use store_core::disk::Disk;
use store_core::history::HistoryLimits;
use store_core::membership::Member;

use crate::FatalError;
use crate::connector::SharedConnector;

/// Handler of fatal errors.
pub(crate) type FatalHandler = Arc<dyn Fn(&FatalError) + Send + Sync>;

/// How to initialize an empty data directory. Ignored if the directory has data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitialCluster {
    /// Creates a new cluster with this member as its only voter. If the directory has data, only a
    /// changed name or address is used.
    New {
        /// Name for display.
        name: String,
        /// Address for connections from other members.
        address: String,
    },
    /// Joins an existing cluster. [`Options::member`] is the id returned by
    /// [`Store::add_member`](crate::Store::add_member). The store opens immediately and is empty;
    /// [`Store::linearizable_snapshot`](crate::Store::linearizable_snapshot) succeeds when it has
    /// joined.
    Join {
        /// Name for display.
        name: String,
        /// Address for connections from other members.
        address: String,
    },
}

/// Wraps the disk of the data directory, for tests with slow or faulty disks.
pub type DiskWrapper = Arc<dyn Fn(Arc<dyn Disk>) -> Arc<dyn Disk> + Send + Sync>;

/// Options for [`Store::open`](crate::Store::open).
#[derive(Clone, derive_more::Debug)]
#[debug("Options {{ dir: {dir:?}, member: {member}, .. }}")]
pub struct Options {
    /// Data directory for log and checkpoints. Created if missing, accessible only to the owner.
    pub dir: PathBuf,
    /// Encryption key for new files. The caller must store it; without it the data is lost.
    pub key: EncryptionKey,
    /// Previous keys that files may still need. After the next checkpoint no file needs them.
    pub retired_keys: Vec<EncryptionKey>,
    /// Id of this member.
    pub member: u64,
    /// How to initialize an empty data directory.
    pub start: InitialCluster,
    /// Connector to other members; `None` in a single-member cluster. With a connector, the store
    /// must be opened inside a tokio runtime.
    pub peers: Option<SharedConnector>,
    /// Limits of the event history for watches and paged lists.
    pub history: HistoryLimits,
    /// Size of a log segment in bytes.
    pub segment_bytes: u64,
    /// Minimum log size for a checkpoint, in bytes. The log also grows at least to the size of the
    /// data, or to half of it in a large store.
    pub checkpoint_log_bytes: u64,
    /// Disk space that the store reserves in case another program fills the disk, in bytes.
    pub spare_bytes: u64,
    /// Maximum size of a transaction in bytes.
    pub max_txn_bytes: usize,
    /// Optional wrapper around the disk.
    pub disk_layer: Option<DiskWrapper>,
    pub(crate) on_fatal: FatalHandler,
}

// === impl InitialCluster ===

impl InitialCluster {
    pub(crate) fn member(&self) -> Member {
        let (Self::New { name, address } | Self::Join { name, address }) = self;
        Member {
            name: name.clone(),
            address: address.clone(),
        }
    }
}

// === impl Options ===

impl Options {
    /// Creates options with default values.
    pub fn new(dir: impl Into<PathBuf>, key: EncryptionKey) -> Self {
        Self {
            dir: dir.into(),
            key,
            retired_keys: Vec::new(),
            member: 1,
            start: InitialCluster::New {
                name: String::new(),
                address: String::new(),
            },
            peers: None,
            history: HistoryLimits::default(),
            segment_bytes: 16 << 20,
            checkpoint_log_bytes: 8 << 20,
            spare_bytes: 0,
            max_txn_bytes: 8 << 20,
            disk_layer: None,
            on_fatal: Arc::new(abort_process),
        }
    }

    /// Sets the handler of fatal errors, such as a failed sync. The default logs the error and
    /// aborts the process: the state in memory may be ahead of the disk, so it must not be served.
    /// When the handler returns, the store is closed, and waiting writers get
    /// [`CommitError::Unknown`](crate::CommitError::Unknown).
    pub fn on_fatal(mut self, handler: impl Fn(&FatalError) + Send + Sync + 'static) -> Self {
        self.on_fatal = Arc::new(handler);
        self
    }

    pub(crate) fn keys(&self) -> EncryptionKeys {
        EncryptionKeys::new(self.key.clone(), self.retired_keys.clone())
    }
}

fn abort_process(error: &FatalError) {
    tracing::error!(%error, "fatal store error, aborting");
    eprintln!("orlop: {error}");
    std::process::abort();
}
