//! Runs builds on a node, with their cache.
//!
//! [`Builder::serve`] reads the client's request, has `builder_core` plan it, runs the steps that are not in the cache of
//! the pod's namespace, and puts the image into the node's blob store. It mounts nothing: commands run through
//! [`cri::build::BuildPod`].

mod base_image;
mod build;
mod build_log;
mod cache;
mod claims;
mod containers;
mod context;
mod copy_step;
mod download;
mod error;
mod events;
mod eviction;
mod executor;
mod export;
mod integrity;
mod mounts;
mod prune;
mod resolver;
mod run_step;
mod secrets;
mod session;
#[cfg(test)]
mod tests;
mod transfer;

pub use containers::{ContainerApi, Containers};
pub use session::Builder;
