//! Protocol by which backups, restores and moves read and write the files in the volumes of a node.
//! See `docs/adr/026-volume-backups.md`.
//!
//! A [`Client`] talks to [`serve`] over one byte stream. When the stream ends, the node releases all volumes and
//! discards those that are incomplete.

mod client;
mod entry;
mod message;
mod reader;
mod server;
mod writer;

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use super::Content;
pub use client::{Client, Upload};
pub use entry::{Entry, Time};
pub use rustix::fs::FileType;
pub use server::{Node, serve};

/// Name and version of the protocol in an HTTP `Upgrade` header.
pub const PROTOCOL: &str = "v1.volumes.local.orlop.dev";
/// Path of the node agent's API at which a POST request upgrades to the protocol.
pub const PATH: &str = "/volumes";

/// Identifies a volume on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeId {
    /// Name of the volume.
    pub name: String,
    /// Whether it is a file system or a block device.
    pub content: Content,
}

/// Size of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// Size of its file.
    pub bytes: u64,
    /// Maximum size of the journal of a file system. With a larger one than the original, a copy might not fit.
    pub journal_blocks: u32,
}

/// Contents of a volume at one point in time.
#[derive(Clone, Debug)]
pub struct Listing {
    /// Size of the volume.
    pub size: Size,
    /// Its root directory and everything below it, sorted by path. A block volume has one file, `device`.
    pub entries: Vec<Entry>,
}
