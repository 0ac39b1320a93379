//! Linux file systems: mounts, blocking calls, and deletion of directories that containers have
//! written.
//!
//! This is a crate of its own because both the node agent and the container runtime need it, and
//! they must not depend on each other.

pub mod blocking;
pub mod data_disks;
pub mod mounts;
mod remove_tree;

pub use remove_tree::remove_tree;
