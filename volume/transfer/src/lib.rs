//! Protocol by which backups, restores and moves read and write the files in the volumes of a node.
//! See `docs/adr/026-volume-backups.md`.
//!
//! A [`Client`] talks to a node over one byte stream. When the stream ends, the node releases all
//! volumes and discards the incomplete volumes. The node's side is in the crate `volume-store`, so
//! that this crate builds for any operating system.

mod client;
mod entry;
pub mod message;

use serde::{Deserialize, Serialize};

pub use client::{Client, Upload};
pub use entry::{Entry, FileType, Time, path_of_bytes};

/// Name and version of the protocol in an HTTP `Upgrade` header.
pub const PROTOCOL: &str = "v1.volumes.local.orlop.dev";
/// Path of the node agent's API at which a POST request upgrades to the protocol.
pub const PATH: &str = "/volumes";

/// Part of the name of a kept file, between the name of its volume and its number.
const KEPT_INFIX: &str = "-kept-";

/// What a volume contains. It is part of the file name, so that the kernel never mounts what a pod
/// has written as a block device: ext4 is not safe against crafted images.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// An ext4 file system, which only the kernel writes.
    Ext4,
    /// Arbitrary bytes.
    Block,
}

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
    /// Maximum number of blocks in the journal of a file system. If a copy had a larger journal
    /// than the original, the files might not fit.
    pub journal_blocks: u32,
    /// Number of blocks in each block group of a file system; 0 lets the node choose.
    #[serde(default)]
    pub blocks_per_group: u32,
    /// Number of inodes in each block group of a file system; 0 lets the node choose. With fewer or
    /// more than the original, a copy might not fit.
    pub inodes_per_group: u32,
}

/// Contents of a volume at one point in time.
#[derive(Clone, Debug)]
pub struct Listing {
    /// Size of the volume.
    pub size: Size,
    /// Its root directory and everything below it, sorted by path. A block volume has one file,
    /// `device`.
    pub entries: Vec<Entry>,
}

// === impl VolumeId ===

impl VolumeId {
    /// Returns the file with the data that this volume had before the restore with a number. Unlike
    /// other replaced files, a node never deletes it by itself.
    pub fn kept(&self, number: u64) -> Self {
        Self {
            name: format!("{}{KEPT_INFIX}{number}", self.name),
            ..*self
        }
    }

    /// Returns the number of a file, if it is a [kept](Self::kept) one of this volume.
    pub fn kept_number(&self, file: &str) -> Option<u64> {
        file.strip_prefix(&self.name)?
            .strip_prefix(KEPT_INFIX)?
            .parse()
            .ok()
    }
}

// === impl Content ===

impl Content {
    /// All kinds of content.
    pub const ALL: [Self; 2] = [Self::Ext4, Self::Block];

    /// Returns the extension of the file of a volume.
    pub fn extension(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Block => "block",
        }
    }
}
