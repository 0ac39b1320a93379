//! Linux file systems: mounts, blocking calls, and deletion of directories that containers have written.
//!
//! The node agent and the container runtime use it, which must not depend on each other.

pub mod blocking;
pub mod mounts;
mod remove_tree;

pub use remove_tree::remove_tree;
