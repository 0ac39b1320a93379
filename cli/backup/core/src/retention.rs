//! Decides which snapshots of volumes can be deleted.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};

use crate::manifest::Manifest;

/// Age up to which a snapshot without a manifest may belong to a backup that is still running.
const MAX_BACKUP_DURATION: SignedDuration = SignedDuration::from_hours(7 * 24);

/// Trees of the backups that stay, and of those that are deleted.
pub struct Retention<'a> {
    kept: BTreeSet<&'a str>,
    deleted: BTreeSet<&'a str>,
}

impl<'a> Retention<'a> {
    /// Returns the decision for these manifests.
    pub fn new(kept: &[&'a Manifest], deleted: &[&'a Manifest]) -> Self {
        let trees = |manifests: &[&'a Manifest]| {
            manifests.iter().flat_map(|it| it.volumes.values()).map(|it| it.tree.as_str()).collect()
        };
        Self { kept: trees(kept), deleted: trees(deleted) }
    }

    /// Returns whether the snapshot of a volume with this tree and time is no longer needed.
    pub fn is_expired(&self, tree: &str, time: Timestamp, now: Timestamp) -> bool {
        !self.kept.contains(tree)
            && (self.deleted.contains(tree) || now.duration_since(time) > MAX_BACKUP_DURATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::VolumeBackup;

    #[test]
    fn last_data_of_a_failing_volume_and_that_of_running_backups_is_kept() {
        let (old, now) = (Timestamp::UNIX_EPOCH, Timestamp::MAX);
        let data = |tree: &str| VolumeBackup {
            tree: tree.into(),
            time: old,
            bytes: 1,
            journal_blocks: 0,
            inodes_per_group: None,
            claim: String::new(),
        };
        let volumes = [("lost".into(), data("last")), ("deleted".into(), data("unused"))].into();
        let (first, mut second) = (Manifest { volumes, ..Manifest::default() }, Manifest::default());
        second.add_failure("lost", "the node is down", Some(&first));
        let retention = Retention::new(&[&second], &[&first]);
        assert!(!retention.is_expired("last", old, now));
        assert!(retention.is_expired("unused", now, now));
        assert!(!retention.is_expired("running", now, now));
        assert!(retention.is_expired("interrupted", old, now));
    }
}
