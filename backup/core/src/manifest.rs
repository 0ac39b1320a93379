//! Record of the volumes and images that belong to a backup.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Volumes and images of a backup. It is written last, so it refers only to complete data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Cluster that has created the backup.
    pub cluster: ClusterId,
    /// Data by the name of the PersistentVolume.
    pub volumes: BTreeMap<String, VolumeBackup>,
    /// Why volumes could not be read, by the name of the PersistentVolume.
    #[serde(default)]
    pub failed: BTreeMap<String, String>,
    /// Names of the volumes whose claim belongs to a pod, and is deleted with it.
    #[serde(default)]
    pub ephemeral: BTreeSet<String>,
    /// Content of images, by `NAMESPACE/REPOSITORY`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, ImageBackup>,
    /// Why images could not be read, by `NAMESPACE/REPOSITORY`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_images: BTreeMap<String, String>,
}

/// Identity of a cluster. A cluster that is restored from a backup receives a new identity, because
/// the original may still run.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterId {
    /// Unique ID. It equals `origin` unless the cluster was restored.
    pub id: String,
    /// UID of the namespace `kube-system`, which a restored cluster shares with its original.
    pub origin: String,
}

/// Data of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeBackup {
    /// ID of the root tree of its restic snapshot. Unlike the ID of the snapshot, it survives
    /// `restic copy`.
    pub tree: String,
    /// Time at which the volume had this data.
    pub time: Timestamp,
    /// Size of the volume.
    pub bytes: u64,
    /// Number of blocks of the journal of its file system.
    pub journal_blocks: u32,
    /// Number of inodes in each block group of its file system.
    pub inodes_per_group: u32,
    /// Number of blocks in each block group of the file system; 0 if it was not recorded.
    #[serde(default)]
    pub blocks_per_group: u32,
    /// Namespace and name of its claim, for users.
    pub claim: String,
}

/// Tags, manifests and blobs of one repository of images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageBackup {
    /// ID of the root tree of its restic snapshot.
    pub tree: String,
    /// Time at which the repository had this content.
    pub time: Timestamp,
    /// Size of all blobs.
    pub bytes: u64,
    /// Number of tags.
    pub tags: usize,
}

// === impl ClusterId ===

impl ClusterId {
    /// Returns the start of the ID, which users see.
    pub fn short(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

// === impl Manifest ===

impl Manifest {
    /// Returns whether this cluster has created the backup.
    pub fn is_of(&self, cluster: &ClusterId) -> bool {
        self.cluster == *cluster
    }

    /// Returns whether the backup was created by a cluster with the same origin as `cluster`.
    pub fn is_related_to(&self, cluster: &ClusterId) -> bool {
        self.cluster.origin == cluster.origin
    }

    /// Records that a volume could not be read, and refers to its newest data in the `earlier`
    /// backups instead. `earlier` is sorted with the oldest backup first.
    pub fn add_failure(&mut self, volume: &str, reason: &str, earlier: &[&Manifest]) {
        self.failed.insert(volume.to_owned(), reason.to_owned());
        if let Some(data) = self.previous(earlier, |backup| backup.volumes.get(volume)) {
            self.volumes.insert(volume.to_owned(), data.clone());
        }
    }

    /// Records that an image could not be read. It keeps its earlier data [like a
    /// volume](Self::add_failure).
    pub fn add_image_failure(&mut self, image: &str, reason: &str, earlier: &[&Manifest]) {
        self.failed_images
            .insert(image.to_owned(), reason.to_owned());
        if let Some(data) = self.previous(earlier, |backup| backup.images.get(image)) {
            self.images.insert(image.to_owned(), data.clone());
        }
    }

    /// Returns the newest `data` in the `earlier` backups of this cluster. If they lack it, falls
    /// back to the backups of related clusters, such as the original of a restored cluster.
    fn previous<'a, T>(
        &self,
        earlier: &[&'a Self],
        data: impl Fn(&'a Self) -> Option<&'a T>,
    ) -> Option<&'a T> {
        let cluster = &self.cluster;
        let related = earlier
            .iter()
            .copied()
            .filter(|backup| backup.is_related_to(cluster) && data(backup).is_some());
        // `max_by_key` returns the last of equal elements.
        data(related.max_by_key(|backup| backup.is_of(cluster))?)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a cluster. `a2` is a restored copy of `a`.
    pub fn cluster(name: &str) -> ClusterId {
        ClusterId {
            id: name.to_owned(),
            origin: name[..1].to_owned(),
        }
    }

    /// Parses `CLUSTER VOLUME=TREE ..., ...`. The volume `scratch` is ephemeral, and a name with a
    /// slash is an image.
    pub fn manifests(text: &str) -> Vec<Manifest> {
        let volume = |word: &str| {
            let (name, tree) = word.split_once('=').unwrap();
            let tree = tree.to_owned();
            let time = Timestamp::UNIX_EPOCH;
            let claim = format!("shop/{name}");
            (
                name.to_owned(),
                VolumeBackup {
                    tree,
                    time,
                    bytes: 1,
                    journal_blocks: 0,
                    blocks_per_group: 0,
                    inodes_per_group: 0,
                    claim,
                },
            )
        };
        let image = |word: &str| {
            let (
                name,
                VolumeBackup {
                    tree, time, bytes, ..
                },
            ) = volume(word);
            (
                name,
                ImageBackup {
                    tree,
                    time,
                    bytes,
                    tags: 1,
                },
            )
        };
        let manifest = |text: &str| {
            let mut words = text.split_whitespace();
            Manifest {
                cluster: cluster(words.next().unwrap()),
                images: words
                    .clone()
                    .filter(|word| word.contains('/'))
                    .map(image)
                    .collect(),
                volumes: words
                    .filter(|word| !word.contains('/'))
                    .map(volume)
                    .collect(),
                ephemeral: ["scratch".to_owned()].into(),
                ..Manifest::default()
            }
        };
        text.split_terminator(',').map(manifest).collect()
    }

    #[test]
    fn failed_volume_keeps_the_newest_data_of_its_own_cluster() {
        let carried = |earlier: &str| {
            let mut manifest = manifests("a2").remove(0);
            manifest.add_failure(
                "db",
                "the node is down",
                &Vec::from_iter(&manifests(earlier)),
            );
            manifest.volumes.remove("db").map(|data| data.tree)
        };
        assert_eq!(
            carried("a2 db=1, a2 db=2, a2, a db=3").as_deref(),
            Some("2")
        );
        assert_eq!(carried("a db=1, b db=2").as_deref(), Some("1"));
        assert_eq!(carried("b db=1, c db=2"), None);
    }
}
