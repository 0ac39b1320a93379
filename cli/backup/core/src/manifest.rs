//! Record of the volumes that belong to a backup.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Volumes of a backup. It is written last, so it refers only to complete data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Data by the name of the PersistentVolume.
    pub volumes: BTreeMap<String, VolumeBackup>,
    /// Why volumes could not be read, by the name of the PersistentVolume.
    #[serde(default)]
    pub failed: BTreeMap<String, String>,
}

/// Data of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeBackup {
    /// ID of the root tree of its restic snapshot. Unlike the ID of the snapshot, it survives `restic copy`.
    pub tree: String,
    /// Time at which the volume had this data.
    pub time: Timestamp,
    /// Size of the volume.
    pub bytes: u64,
    /// Number of blocks of the journal of its file system.
    pub journal_blocks: u32,
    /// Number of inodes in each 128 MiB of its file system. Releases without this field always made 8192.
    #[serde(default)]
    pub inodes_per_group: Option<u32>,
    /// Namespace and name of its claim, for users.
    pub claim: String,
}

impl Manifest {
    /// Records that a volume could not be read. It keeps its data of the previous backup, so that the last backup of a
    /// lost node never expires.
    pub fn add_failure(&mut self, volume: &str, why: &str, previous: Option<&Manifest>) {
        self.failed.insert(volume.to_owned(), why.to_owned());
        if let Some(data) = previous.and_then(|previous| previous.volumes.get(volume)) {
            self.volumes.insert(volume.to_owned(), data.clone());
        }
    }
}
