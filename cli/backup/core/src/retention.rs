//! Decides which backups can be deleted. No decision depends on a time.
//!
//! All lists of backups are in the order of their creation (see [`crate::catalog::next_position`]), and results refer to
//! them by their index.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use crate::image::newest_intact;
use crate::manifest::{ClusterId, ImageBackup, Manifest, VolumeBackup};

/// Decision about one backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It stays, because it is not known to belong to the cluster.
    OtherCluster,
    /// It stays, because it is among the newest ones.
    Recent,
    /// It stays, because no newer backup has intact data of these claims or images.
    LastData(Vec<String>),
    /// It is deleted.
    Expired,
}

/// Decides about each backup, if a cluster keeps its newest `keep` ones. `is_intact` returns whether the repository has all
/// data of a volume.
pub fn decide(
    backups: &[&Manifest],
    cluster: &ClusterId,
    keep: NonZeroUsize,
    mut is_intact: impl FnMut(&str, &VolumeBackup) -> bool,
) -> Vec<Verdict> {
    let mut verdicts = vec![Verdict::OtherCluster; backups.len()];
    let mut covered = BTreeSet::new();
    let own = backups.iter().enumerate().rev().filter(|(_, backup)| backup.is_of(cluster));
    for (newer, (index, backup)) in own.enumerate() {
        let mut last = Vec::new();
        for (name, data) in &backup.volumes {
            if covered.contains(name) || backup.ephemeral.contains(name) {
                continue;
            }
            // Data that fails the check stays too: the storage may have failed only for a moment.
            last.push(data.claim.clone());
            if is_intact(name, data) {
                covered.insert(name);
            }
        }
        verdicts[index] = if newer < keep.get() {
            Verdict::Recent
        } else if last.is_empty() {
            Verdict::Expired
        } else {
            Verdict::LastData(last)
        };
    }
    verdicts
}

/// Returns descriptions of what the deletion of the `selected` backups loses: the last backup of a cluster, and the newest
/// intact data of each volume of a cluster.
pub fn losses(
    backups: &[&Manifest],
    selected: &BTreeSet<usize>,
    mut is_intact: impl FnMut(&str, &VolumeBackup) -> bool,
) -> Vec<String> {
    let clusters: BTreeSet<_> =
        selected.iter().filter_map(|it| backups.get(*it)).map(|it| &it.cluster).collect();
    let mut losses = Vec::new();
    for cluster in clusters {
        let own = || backups.iter().enumerate().rev().filter(|(_, backup)| backup.cluster == *cluster);
        let remaining: Vec<_> =
            own().filter(|(index, _)| !selected.contains(index)).map(|(_, it)| it).collect();
        if remaining.is_empty() {
            losses.push(format!("the last backup of cluster {}", cluster.short()));
        }
        let mut seen = BTreeSet::new();
        for (_, backup) in own() {
            for (name, data) in &backup.volumes {
                if seen.contains(name) || backup.ephemeral.contains(name) || !is_intact(name, data) {
                    continue;
                }
                seen.insert(name);
                // The newest remaining backup of the volume is the one that a restore uses.
                let next = remaining.iter().find_map(|it| it.volumes.get(name));
                if next.is_none_or(|it| it.tree != data.tree) {
                    losses.push(format!("the newest data of {}", data.claim));
                }
            }
        }
    }
    losses
}

/// Changes the `verdicts` of [`decide`], so that the last intact data of each image of the cluster stays.
pub fn keep_images(
    backups: &[&Manifest],
    cluster: &ClusterId,
    verdicts: &mut [Verdict],
    is_intact: impl FnMut(&str, &ImageBackup) -> bool,
) {
    for (name, index) in newest_intact(backups, cluster, is_intact) {
        match verdicts.get_mut(index) {
            Some(Verdict::LastData(names)) => names.push(format!("image {name}")),
            Some(verdict @ Verdict::Expired) => *verdict = Verdict::LastData(vec![format!("image {name}")]),
            _ => {}
        }
    }
}

/// Like [`losses`], for the images that the newest backup of a cluster has.
pub fn image_losses(
    backups: &[&Manifest],
    selected: &BTreeSet<usize>,
    mut is_intact: impl FnMut(&str, &ImageBackup) -> bool,
) -> Vec<String> {
    let clusters: BTreeSet<_> =
        selected.iter().filter_map(|it| backups.get(*it)).map(|it| &it.cluster).collect();
    let mut losses = Vec::new();
    for cluster in clusters {
        for (name, newest) in newest_intact(backups, cluster, &mut is_intact) {
            let tree = |index: usize| Some(&backups.get(index)?.images.get(name)?.tree);
            let mut remaining =
                (0..backups.len()).filter(|it| !selected.contains(it) && backups[*it].is_of(cluster));
            if !remaining.any(|index| tree(index) == tree(newest)) {
                losses.push(format!("the newest data of image {name}"));
            }
        }
    }
    losses
}

/// Returns the trees of the snapshots of volumes and images that these backups need. They must be all backups of all
/// clusters, and no backup may be running.
pub fn needed_trees<'a>(backups: &[&'a Manifest]) -> BTreeSet<&'a str> {
    let volumes = backups.iter().flat_map(|backup| backup.volumes.values()).map(|data| data.tree.as_str());
    volumes
        .chain(backups.iter().flat_map(|backup| backup.images.values()).map(|data| data.tree.as_str()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::{cluster, manifests};

    /// Checks the verdicts for the cluster `a`. Data with the tree `bad` is damaged.
    fn check(backups: &str, keep: usize, expected: &str) {
        let backups = manifests(backups);
        let keep = keep.try_into().unwrap();
        let backups = Vec::from_iter(&backups);
        let mut verdicts = decide(&backups, &cluster("a"), keep, |_, data| data.tree != "bad");
        keep_images(&backups, &cluster("a"), &mut verdicts, |_, data| data.tree != "bad");
        let words = verdicts.iter().map(|verdict| match verdict {
            Verdict::OtherCluster => "other".to_owned(),
            Verdict::Recent => "recent".to_owned(),
            Verdict::LastData(claims) => claims.join("+"),
            Verdict::Expired => "expired".to_owned(),
        });
        assert_eq!(Vec::from_iter(words).join(" "), expected);
    }

    #[test]
    fn only_backups_of_the_cluster_are_counted_and_deleted() {
        check("a db=1, a db=2, a db=3", 2, "expired recent recent");
        check("b db=1, a", 1, "other recent");
        check("a db=1, a2 db=2, c, a db=3, b", 1, "expired other other recent other");
    }

    #[test]
    fn last_intact_data_of_each_volume_stays() {
        check("a db=1 web=1, a db=2 web=2, a web=3", 1, "expired shop/db recent");
        check("a db=1, a db=2, a db=bad, a db=bad", 1, "expired shop/db shop/db recent");
        check("a scratch=1, a", 1, "expired recent");
    }

    #[test]
    fn last_intact_data_of_an_image_stays_unless_it_was_deleted() {
        check("a shop/web=1, a shop/web=2, a shop/web=bad", 1, "expired image shop/web recent");
        check("a shop/web=1, a", 1, "expired recent");
    }

    #[test]
    fn deletions_name_what_they_lose() {
        let check = |backups: &str, selected: &[usize], expected: &str| {
            let backups = manifests(backups);
            let selected = selected.iter().copied().collect();
            let backups = Vec::from_iter(&backups);
            let mut losses = losses(&backups, &selected, |_, data| data.tree != "bad");
            losses.extend(image_losses(&backups, &selected, |_, data| data.tree != "bad"));
            assert_eq!(losses.join("; "), expected);
        };
        check("a db=1, a db=2", &[0], "");
        check("a db=1, a db=1", &[1], "");
        check("a shop/web=1, a shop/web=1", &[1], "");
        check("a shop/web=1, a shop/web=2", &[1], "the newest data of image shop/web");
        check("a db=1, a db=bad", &[1], "");
        check("a db=1, a db=2", &[1], "the newest data of shop/db");
        check("a db=1, a db=bad", &[0], "the newest data of shop/db");
        check("a db=1, b db=1", &[0], "the last backup of cluster a; the newest data of shop/db");
    }
}
