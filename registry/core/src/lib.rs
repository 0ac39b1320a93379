//! Images in the cluster: repositories, builds, garbage collection and repair.

pub mod build;
pub mod build_history;
pub mod garbage;
pub mod health;
pub mod image;
pub mod isolation;
mod metadata;
pub mod node_api;
pub mod placement;
pub mod quota;
pub mod repair;
pub mod repository;
#[cfg(test)]
mod simulation;
pub mod sweep;
pub mod workloads;

pub use build::Build;
pub use image::Image;
pub use metadata::Metadata;

/// API version of [`Image`] and [`Build`].
pub const API_VERSION: &str = "orlop.dev/v1";
