//! Formats of container images: names, digests, manifests, platforms, configurations and archives.
//!
//! Nodes, builds, the cluster's registry and clients all use these types. See
//! <https://github.com/opencontainers/image-spec/tree/v1.1.1>.

pub mod archive;
mod config;
mod digest;
mod json;
pub mod manifest;
pub mod media_type;
pub mod name;
mod platform;
pub mod qualified_name;

pub use config::{ConfigFile, ContainerConfig, HealthConfig, HistoryEntry, RootFs};
pub use digest::{Digest, DigestError};
pub use json::{is_default, nullable};
pub use manifest::{Descriptor, Manifest};
pub use name::{ImageName, NameError, Reference};
pub use platform::{ARCHITECTURE, InvalidPlatform, Platform};
pub use qualified_name::QualifiedName;
