//! Replicated multi-version key-value store, like etcd, on real disks and networks.
//!
//! [`Store`] is the handle. A dedicated thread runs the core in `store-core`. Reads of the newest
//! state never wait for it; concurrent writes share one log record and one sync. Members connect to
//! each other with a [`Connector`]; pass incoming connections to [`Store::accept_peer`] and to the
//! gRPC service from [`Store::peer_service`].

mod background_jobs;
mod cluster_log;
mod cluster_status;
mod completions;
mod connector;
mod direct_io;
mod driver;
mod error;
mod framing;
mod handle;
pub mod offline;
mod options;
mod peer_addresses;
mod peer_client;
mod peer_service;
mod peer_stream_server;
mod real_disk;
mod recovery_threads;
mod shared_state;
mod spare_space;
mod store_request;
mod wakeup_timer;

pub use cluster_status::{CallerId, LeaderStatus, MemberStatus, MembershipError, Role};
pub use connector::{Connector, PEER_PROTOCOL, PeerTls, SharedConnector};
pub use error::{CommitError, FatalError, OpenError, ReadError, RekeyError};
pub use handle::Store;
pub use options::{DiskWrapper, InitialCluster, Options};
pub use peer_service::PeerService;
pub use shared_state::Observer;
pub use store_core::crypt::{EncryptionKey, EncryptionKeys};
pub use store_core::history::{CompactedError, HistoryLimits};
pub use store_core::{
    Compare, Condition, KeyValue, KvChange, KvEvent, Op, Snapshot, Txn, TxnOutcome, Value,
};
