//! The store without I/O: transactions, the multi-version state machine, the Raft node, and the
//! formats of write-ahead log and checkpoint.
//!
//! No code in this crate reads a clock, uses a global random number generator or opens a file.
//! Time, randomness, threads and the [`disk::Disk`] are arguments, so production and the simulator
//! run the same code.
//!
//! # Terms
//!
//! - A *revision* numbers the changes of keys. A *log index* numbers the Raft entries, each of
//!   which can contain many changes.
//! - A [`Snapshot`] is the set of live keys at one revision, in memory.
//! - A [`checkpoint`] is a file with the complete state at one log index. Its content is also what
//!   Raft calls a snapshot, and sends to a member that lags far behind.
//! - An *incarnation* is a number that grows with each start of a member, and tells its proposals
//!   from proposals of its earlier processes.

// `sim_disk` is also compiled in other crates, so it uses this name.
#[cfg(test)]
extern crate self as store_core;

pub mod backup;
pub mod checkpoint;
pub mod codec;
pub mod command;
pub mod corruption_check;
pub mod crypt;
mod delta;
pub mod disk;
pub mod event;
pub mod executor;
pub mod force_new_cluster;
pub mod hash;
pub mod history;
pub mod manifest;
pub mod membership;
mod packing;
pub mod raft_node;
pub mod recovery;
pub mod replica;
#[cfg(test)]
#[allow(dead_code, reason = "the unit tests inject no faults")]
#[path = "../tests/sim_disk.rs"]
mod sim_disk;
pub mod snapshot;
pub mod state;
mod stored_value;
pub mod txn;
pub mod wal;
pub mod wal_segment;

pub use event::{KvChange, KvEvent};
pub use snapshot::{KeyValue, Snapshot};
pub use stored_value::StoredValue;
pub use txn::{Compare, Condition, Op, Txn, TxnOutcome, Value};
