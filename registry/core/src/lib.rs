//! Images in the cluster: names, manifests, repositories, garbage collection and repair.

pub mod build;
pub mod build_history;
mod digest;
pub mod garbage;
pub mod health;
pub mod image;
pub mod isolation;
pub mod manifest;
pub mod media_type;
mod metadata;
pub mod name;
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
pub use digest::{Digest, DigestError};
pub use image::Image;
pub use manifest::{Descriptor, Manifest, Platform};
pub use metadata::Metadata;
pub use name::{ImageName, NameError, Reference};

/// API version of [`Image`] and [`Build`].
pub const API_VERSION: &str = "orlop.dev/v1";
