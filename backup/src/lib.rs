//! Backups of a cluster, its local volumes and its images in restic repositories, and moves of
//! volumes between nodes. See `docs/adr/026-volume-backups.md`.
//!
//! Everything runs in the process of the command, which reaches the nodes through the API server.
//! So no node has the key or the credentials of a repository. All functions block, and need a Tokio
//! runtime that runs on another thread.

mod check_volumes;
mod chunk_reader;
mod cluster;
mod conditions;
mod create;
mod identity;
mod image_data;
mod lost_nodes;
mod move_replicated;
mod move_volumes;
mod namespace_lock;
mod node_files;
mod recover_volume;
mod registry;
mod repository;
mod restore_data;
mod restore_namespace;
mod restore_volumes;
mod storage;
mod switch;
mod target;
mod tree;
mod volume_data;

pub use check_volumes::check_volume;
pub use cluster::Cluster;
pub use conditions::set_conditions;
pub use create::{CreateOptions, create};
pub use lost_nodes::is_unreported;
pub use move_replicated::{
    Lags, ReplicaMoves, check_failover, check_replica_moves, move_replicas_off,
};
pub use move_volumes::{CheckedMove, check_move};
pub use recover_volume::{
    ReplacedFile, check_kept_files, delete_kept_files, recover_volumes, recovery_plan,
    replaced_files,
};
pub use repository::{Backup, Catalog, Check, Damage, Mode, Repository};
pub use restore_data::restore_data;
pub use restore_namespace::restore_namespace;
pub use restore_volumes::restore_volumes;
pub use storage::{Credentials, Location};
pub use target::Target;
pub use volume_data::{FoundDamage, Restore};
