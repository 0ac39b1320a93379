//! Decides which backups can be deleted.
//!
//! [`decide`] makes a first [`Verdict`] for each backup without looking at times. [`keep_periods`]
//! and [`keep_images`] can then only keep more backups. A wrong clock therefore never expires the
//! newest backups, or the last intact data of a volume.
//!
//! All lists of backups are in the order of their creation (see [`crate::catalog::next_position`]),
//! and results refer to them by their index.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::image::newest_intact;
use crate::manifest::{ClusterId, ImageBackup, Manifest, VolumeBackup};

/// Policy that selects the backups to keep. A backup stays if any field selects it. Periods are in
/// UTC, and count only if they contain a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Number of the newest backups.
    pub last: NonZeroUsize,
    /// Number of hours before the newest backup, all of whose backups stay.
    pub hours: usize,
    /// Number of days whose last backup stays.
    pub daily: usize,
    /// Number of weeks, from Monday, whose last backup stays.
    pub weekly: usize,
    /// Number of months whose last backup stays.
    pub monthly: usize,
}

/// Decision about one backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The backup stays, because it is not known to belong to the cluster.
    OtherCluster,
    /// The backup stays, because the [`Retention`] selects it.
    Recent,
    /// The backup stays, because no newer backup has intact data of these claims or images.
    LastData(Vec<String>),
    /// The backup is deleted.
    Expired,
}

/// Returns a verdict for each backup, given that `cluster` keeps its newest `keep` backups.
/// `is_intact` returns whether the repository contains all data of a volume.
pub fn decide(
    backups: &[&Manifest],
    cluster: &ClusterId,
    keep: NonZeroUsize,
    mut is_intact: impl FnMut(&str, &VolumeBackup) -> bool,
) -> Vec<Verdict> {
    let mut verdicts = vec![Verdict::OtherCluster; backups.len()];
    // Names of the volumes whose data is intact in a newer backup.
    let mut covered = BTreeSet::new();
    let cluster_backups = backups
        .iter()
        .enumerate()
        .rev()
        .filter(|(_, backup)| backup.is_of(cluster));
    for (newer_count, (index, backup)) in cluster_backups.enumerate() {
        let mut last_data_claims = Vec::new();
        for (name, data) in &backup.volumes {
            if covered.contains(name) || backup.ephemeral.contains(name) {
                continue;
            }
            // Data that fails the check stays too: the storage may have failed only for a moment.
            last_data_claims.push(data.claim.clone());
            if is_intact(name, data) {
                covered.insert(name);
            }
        }

        verdicts[index] = if newer_count < keep.get() {
            Verdict::Recent
        } else if last_data_claims.is_empty() {
            Verdict::Expired
        } else {
            Verdict::LastData(last_data_claims)
        };
    }
    verdicts
}

/// Changes the `verdicts` of [`decide`], so that the backups of the hours, days, weeks and months
/// of `retention` stay.
///
/// Periods are counted in the order of creation, and never compared with the present. So a pause
/// of the backups expires nothing, and backups from a day with a wrong clock use up only one daily,
/// one weekly and one monthly slot.
pub fn keep_periods(times: &[Timestamp], retention: Retention, verdicts: &mut [Verdict]) {
    let cluster_backups = times
        .iter()
        .zip(verdicts)
        .rev()
        .filter(|(_, verdict)| **verdict != Verdict::OtherCluster);
    let mut newest = None;
    // The days, weeks and months whose last backup was found, each as its year and its number.
    let mut kept_periods: [BTreeSet<(i16, i16)>; 3] = Default::default();
    for (time, verdict) in cluster_backups {
        let newest_time = *newest.get_or_insert(*time);
        let age_hours = newest_time.duration_since(*time).as_hours().unsigned_abs();
        let mut stays = age_hours < retention.hours as u64;

        let date = time.to_zoned(TimeZone::UTC).date();
        let week = date.iso_week_date();
        let periods = [
            (retention.daily, (date.year(), date.day_of_year())),
            (retention.weekly, (week.year(), i16::from(week.week()))),
            (retention.monthly, (date.year(), i16::from(date.month()))),
        ];
        for (covered, (limit, period)) in kept_periods.iter_mut().zip(periods) {
            if covered.len() < limit && covered.insert(period) {
                stays = true;
            }
        }

        if stays {
            *verdict = Verdict::Recent;
        }
    }
}

/// Returns descriptions of what the deletion of the `selected` backups loses: the last backup of a
/// cluster, and the newest intact data of each volume of a cluster.
pub fn losses(
    backups: &[&Manifest],
    selected: &BTreeSet<usize>,
    mut is_intact: impl FnMut(&str, &VolumeBackup) -> bool,
) -> Vec<String> {
    let mut losses = Vec::new();
    for cluster in affected_clusters(backups, selected) {
        let cluster_backups = || {
            backups
                .iter()
                .enumerate()
                .rev()
                .filter(|(_, backup)| backup.cluster == *cluster)
        };
        let remaining: Vec<_> = cluster_backups()
            .filter(|(index, _)| !selected.contains(index))
            .map(|(_, backup)| backup)
            .collect();
        if remaining.is_empty() {
            losses.push(format!("the last backup of cluster {}", cluster.short()));
        }

        let mut seen = BTreeSet::new();
        for (_, backup) in cluster_backups() {
            for (name, data) in &backup.volumes {
                if seen.contains(name) || backup.ephemeral.contains(name) || !is_intact(name, data)
                {
                    continue;
                }
                seen.insert(name);
                // The newest remaining backup of the volume is the one that a restore uses.
                let next = remaining.iter().find_map(|backup| backup.volumes.get(name));
                if next.is_none_or(|next| next.tree != data.tree) {
                    losses.push(format!("the newest data of {}", data.claim));
                }
            }
        }
    }
    losses
}

/// Returns the clusters that created the `selected` backups.
fn affected_clusters<'a>(
    backups: &[&'a Manifest],
    selected: &BTreeSet<usize>,
) -> BTreeSet<&'a ClusterId> {
    selected
        .iter()
        .filter_map(|index| backups.get(*index))
        .map(|backup| &backup.cluster)
        .collect()
}

/// Changes the `verdicts` of [`decide`], so that the last intact data of each image of the cluster
/// stays.
pub fn keep_images(
    backups: &[&Manifest],
    cluster: &ClusterId,
    verdicts: &mut [Verdict],
    is_intact: impl FnMut(&str, &ImageBackup) -> bool,
) {
    for (name, index) in newest_intact(backups, cluster, is_intact) {
        match verdicts.get_mut(index) {
            Some(Verdict::LastData(names)) => names.push(format!("image {name}")),
            Some(verdict @ Verdict::Expired) => {
                *verdict = Verdict::LastData(vec![format!("image {name}")])
            }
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
    let mut losses = Vec::new();
    for cluster in affected_clusters(backups, selected) {
        for (name, newest) in newest_intact(backups, cluster, &mut is_intact) {
            let tree = |index: usize| Some(&backups.get(index)?.images.get(name)?.tree);
            let mut remaining = (0..backups.len())
                .filter(|index| !selected.contains(index) && backups[*index].is_of(cluster));
            if !remaining.any(|index| tree(index) == tree(newest)) {
                losses.push(format!("the newest data of image {name}"));
            }
        }
    }
    losses
}

/// Returns the trees of the snapshots of volumes and images that these backups need. They must be
/// all backups of all clusters, and no backup may be running.
pub fn needed_trees<'a>(backups: &[&'a Manifest]) -> BTreeSet<&'a str> {
    let mut trees = BTreeSet::new();
    for backup in backups {
        trees.extend(backup.volumes.values().map(|data| data.tree.as_str()));
        trees.extend(backup.images.values().map(|data| data.tree.as_str()));
    }
    trees
}

// === impl Retention ===

impl Retention {
    /// Retention of `orlop backup enable`.
    pub const DEFAULT: Self = Self {
        last: NonZeroUsize::MIN,
        hours: 24,
        daily: 7,
        weekly: 4,
        monthly: 6,
    };

    /// Returns the flags of `orlop backup create` that select it.
    pub fn flags(self) -> Vec<String> {
        let Self {
            last,
            hours,
            daily,
            weekly,
            monthly,
        } = self;
        let counts = [
            ("", last.get()),
            ("-hours", hours),
            ("-daily", daily),
            ("-weekly", weekly),
            ("-monthly", monthly),
        ];
        counts
            .iter()
            .filter(|(_, count)| *count > 0)
            .map(|(name, count)| format!("--keep{name}={count}"))
            .collect()
    }
}

impl From<NonZeroUsize> for Retention {
    fn from(last: NonZeroUsize) -> Self {
        Self {
            last,
            hours: 0,
            daily: 0,
            weekly: 0,
            monthly: 0,
        }
    }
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
        keep_images(&backups, &cluster("a"), &mut verdicts, |_, data| {
            data.tree != "bad"
        });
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
        check(
            "a db=1, a2 db=2, c, a db=3, b",
            1,
            "expired other other recent other",
        );
    }

    /// Checks which backups stay. Each is a word with its UTC time, after `+` if it stays and `-`
    /// if it expires.
    fn check_periods([hours, daily, weekly, monthly]: [usize; 4], backups: &str) {
        let time = |word: &str| {
            format!("{}:00:00Z", &word[1..])
                .parse::<Timestamp>()
                .unwrap()
        };
        let times = Vec::from_iter(backups.split(' ').map(time));
        let mut verdicts = vec![Verdict::Expired; times.len()];
        keep_periods(
            &times,
            Retention {
                last: NonZeroUsize::MIN,
                hours,
                daily,
                weekly,
                monthly,
            },
            &mut verdicts,
        );

        for (word, verdict) in backups.split(' ').zip(verdicts) {
            assert_eq!(
                verdict == Verdict::Recent,
                word.starts_with('+'),
                "{word} of {backups}"
            );
        }
    }

    #[test]
    fn last_backup_of_each_period_stays() {
        check_periods(
            [24, 0, 0, 0],
            "-2026-03-01T06 +2026-03-01T07 +2026-03-02T06",
        );
        check_periods(
            [0, 2, 0, 0],
            "-2026-01-01T06 -2026-02-01T06 +2026-02-01T18 -2026-03-02T00 +2026-03-02T06",
        );
        check_periods(
            [0, 0, 2, 0],
            "-2025-12-27T06 +2025-12-28T06 -2025-12-29T06 +2026-01-02T06",
        );
        check_periods(
            [0, 1, 0, 2],
            "-2025-02-28T06 +2025-03-31T06 -2026-03-01T06 +2026-03-02T06",
        );
    }

    #[test]
    fn wrong_clock_takes_the_place_of_one_period() {
        check_periods(
            [0, 3, 0, 0],
            "-2026-03-01T06 +2026-03-02T06 +2026-03-03T06 -2036-01-01T00 +2036-01-01T06",
        );
        check_periods(
            [24, 2, 0, 0],
            "-2036-01-01T06 +1970-01-01T00 +2026-03-02T06",
        );
    }

    #[test]
    fn backups_of_other_clusters_take_no_period() {
        let mut verdicts = [Verdict::Expired, Verdict::OtherCluster];
        keep_periods(
            &[Timestamp::UNIX_EPOCH; 2],
            Retention {
                hours: 0,
                ..Retention::DEFAULT
            },
            &mut verdicts,
        );
        assert_eq!(verdicts, [Verdict::Recent, Verdict::OtherCluster]);
    }

    #[test]
    fn last_intact_data_of_each_volume_stays() {
        check(
            "a db=1 web=1, a db=2 web=2, a web=3",
            1,
            "expired shop/db recent",
        );
        check(
            "a db=1, a db=2, a db=bad, a db=bad",
            1,
            "expired shop/db shop/db recent",
        );
        check("a scratch=1, a", 1, "expired recent");
    }

    #[test]
    fn last_intact_data_of_an_image_stays_unless_it_was_deleted() {
        check(
            "a shop/web=1, a shop/web=2, a shop/web=bad",
            1,
            "expired image shop/web recent",
        );
        check("a shop/web=1, a", 1, "expired recent");
    }

    #[test]
    fn deletions_name_what_they_lose() {
        let check = |backups: &str, selected: &[usize], expected: &str| {
            let backups = manifests(backups);
            let selected = selected.iter().copied().collect();
            let backups = Vec::from_iter(&backups);
            let mut losses = losses(&backups, &selected, |_, data| data.tree != "bad");
            losses.extend(image_losses(&backups, &selected, |_, data| {
                data.tree != "bad"
            }));
            assert_eq!(losses.join("; "), expected);
        };
        check("a db=1, a db=2", &[0], "");
        check("a db=1, a db=1", &[1], "");
        check("a shop/web=1, a shop/web=1", &[1], "");
        check(
            "a shop/web=1, a shop/web=2",
            &[1],
            "the newest data of image shop/web",
        );
        check("a db=1, a db=bad", &[1], "");
        check("a db=1, a db=2", &[1], "the newest data of shop/db");
        check("a db=1, a db=bad", &[0], "the newest data of shop/db");
        check(
            "a db=1, b db=1",
            &[0],
            "the last backup of cluster a; the newest data of shop/db",
        );
    }
}
