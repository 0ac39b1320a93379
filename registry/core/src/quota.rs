//! Limits of what the repositories of a namespace may hold.

use std::collections::BTreeSet;

use formats::units::format_size;
use oci::Digest;
use serde_json::Value;

use crate::node_api::StoredBlob;
use crate::repository::Replicas;

/// Key in `spec.hard` of a ResourceQuota that limits the size of the blobs of its namespace.
pub const STORAGE: &str = "orlop.dev/image-storage";

/// Maximum number of blobs in all repositories of a namespace. It bounds the inventories of nodes.
pub const MAX_BLOBS: usize = 50_000;

/// Multiple of its quota that the files of a namespace may take on a node. The part above the quota is for pushes in
/// progress, and for deleted images until the sweep.
const DISK_FACTOR: u64 = 2;

/// What a namespace holds.
#[derive(Debug, Default)]
pub struct Usage {
    digests: BTreeSet<String>,
    /// Size of the distinct blobs.
    bytes: u64,
    /// Number of blobs, each counted once per repository.
    links: usize,
    /// The blobs of the repository that is pushed to.
    target: BTreeSet<String>,
}

/// Why a namespace cannot get more blobs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuotaError {
    /// A ResourceQuota would be exceeded.
    #[error(
        "exceeded quota: {quota}, requested: {STORAGE}={}, used: {}, limited: {}; delete images with `orlop image prune --all`, \
         or ask an administrator to raise the ResourceQuota",
        format_size(*.requested), format_size(*.used), format_size(*.limit)
    )]
    Storage {
        /// Name of the ResourceQuota.
        quota: String,
        /// Bytes that would be added.
        requested: u64,
        /// Bytes that the namespace holds.
        used: u64,
        /// Bytes that it may hold.
        limit: u64,
    },
    /// Files that no Image lists take too much of a node's disk.
    #[error(
        "exceeded quota: {0}: with the files of deleted images, the namespace would take more than {DISK_FACTOR} times its \
         {STORAGE} on a node; `orlop image prune` deletes such files an hour after their last use, or ask an \
         administrator to raise the ResourceQuota"
    )]
    Disk(String),
    /// [`MAX_BLOBS`] would be exceeded.
    #[error(
        "the repositories of a namespace can have at most {MAX_BLOBS} blobs in all; delete images with \
         `orlop image prune --all`, or push to another namespace"
    )]
    Blobs,
}

/// Fails if the files of a namespace take too much of a node. `files` are all of the node, with the
/// files of the push.
pub fn check_disk(
    files: &[StoredBlob],
    namespace: &str,
    limit: u64,
    quota: &str,
) -> Result<(), QuotaError> {
    let own = files.iter().filter(|file| file.namespace == namespace);
    let bytes = own.fold(0, |sum: u64, file| sum.saturating_add(file.size));
    if bytes > limit.saturating_mul(DISK_FACTOR) {
        Err(QuotaError::Disk(quota.to_owned()))
    } else {
        Ok(())
    }
}

impl Usage {
    /// Counts an Image. It is JSON, so that one which is no valid [`Image`](crate::Image) counts too.
    pub fn add(&mut self, image: &Value, is_target: bool) {
        for (digest, blob) in image["status"]["blobs"].as_object().into_iter().flatten() {
            self.links += 1;
            if self.digests.insert(digest.clone()) {
                self.bytes = self
                    .bytes
                    .saturating_add(blob["size"].as_u64().unwrap_or_default());
            }
            if is_target {
                self.target.insert(digest.clone());
            }
        }
    }

    /// Returns whether a repository has the blob.
    pub fn contains(&self, digest: &Digest) -> bool {
        self.digests.contains(digest.as_str())
    }

    /// Fails unless the target may get these blobs. `quota` is the lowest limit in bytes, and the name of its
    /// ResourceQuota. What adds nothing is allowed also in a namespace that exceeds a limit.
    pub fn admit(
        &self,
        blobs: &[Replicas],
        quota: Option<(u64, String)>,
    ) -> Result<(), QuotaError> {
        let links = blobs
            .iter()
            .filter(|blob| !self.target.contains(blob.digest.as_str()))
            .count();
        if links > 0 && self.links + links > MAX_BLOBS {
            return Err(QuotaError::Blobs);
        }
        let new = blobs.iter().filter(|blob| !self.contains(&blob.digest));
        let requested = new.fold(0, |sum: u64, blob| sum.saturating_add(blob.size));
        match quota {
            Some((limit, quota)) if requested > limit.saturating_sub(self.bytes) => {
                Err(QuotaError::Storage {
                    quota,
                    requested,
                    used: self.bytes,
                    limit,
                })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_full_namespace_admits_only_what_the_repository_has() {
        let blob = |bytes: &[u8]| {
            [Replicas {
                digest: Digest::of(bytes),
                size: 1,
                holders: BTreeSet::new(),
            }]
        };
        let mut usage = Usage {
            links: MAX_BLOBS - 2,
            ..Usage::default()
        };
        usage.add(
            &json!({"status": {"blobs": {Digest::of(b"a").as_str(): {"size": 1}}}}),
            true,
        );
        assert_eq!(usage.admit(&blob(b"b"), None), Ok(()));
        usage.add(
            &json!({"status": {"blobs": {Digest::of(b"b").as_str(): {"size": 1}}}}),
            false,
        );
        assert_eq!(usage.admit(&blob(b"b"), None), Err(QuotaError::Blobs));
        assert_eq!(usage.admit(&blob(b"a"), Some((0, "q".into()))), Ok(()));
    }
}
