//! Installation of another binary on a host, with automatic rollback (ADR 050).
//!
//! A running server or agent reports its version and fetches the binary ([`Follower`]). When it is its turn, it
//! restarts. The installed binary then runs the new one as a child and watches it ([`before_start`]), and replaces
//! itself only if the child stays healthy.

mod download;
mod follower;
mod installation;
mod watcher;

pub use follower::{Connect, Follower};
pub use installation::{
    Role, binaries_dir, check_cluster_version, check_data_dir, forget_cluster_version,
};
pub use watcher::{RESTART_CODE, before_start, is_watched};
