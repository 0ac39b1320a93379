//! Linux file systems: mounts, volumes on loop devices, and deletion of directories that containers have written.
//!
//! The node agent and the container runtime use it, which must not depend on each other.

pub mod blocking;
pub mod ext4;
mod loop_device;
pub mod loop_volume;
pub mod mounts;
pub mod nfs;
mod remove_tree;

pub use remove_tree::remove_tree;
