//! Orders the backups of a repository, and selects the backup that a command uses by default.
//!
//! Several clusters can share a repository. Two clusters are *related* if they have the same
//! origin, for example because one was restored from a backup of the other.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};

use crate::manifest::{ClusterId, Manifest};

/// Purpose for which a backup is selected.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wanted<'a> {
    /// Running cluster that the backup is restored into.
    pub cluster: Option<&'a ClusterId>,
    /// Namespace that is restored.
    pub namespace: Option<&'a str>,
}

/// Reason why there is no default backup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NewestError {
    /// There is no backup.
    #[error("the repository contains no backup")]
    Empty,
    /// Backups of several clusters fit. The field lists the index of each cluster's newest backup.
    #[error("the repository has backups of several clusters")]
    SeveralClusters(Vec<usize>),
}

/// Relation of a backup to the running cluster, from the most distant to the closest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Relation {
    Unrelated,
    SameOrigin,
    SameCluster,
}

impl Relation {
    fn between(backup: &Manifest, cluster: Option<&ClusterId>) -> Self {
        match cluster {
            Some(cluster) if backup.is_of(cluster) => Self::SameCluster,
            Some(cluster) if backup.is_related_to(cluster) => Self::SameOrigin,
            _ => Self::Unrelated,
        }
    }
}

/// Returns the position of a new snapshot in the order of creation.
///
/// The position is a Lamport clock. It is normally the `time` of the snapshot. If that time is not
/// later than the `previous` position, the result is one second after `previous`.
pub fn next_position(previous: Option<Timestamp>, time: Timestamp) -> Timestamp {
    match previous {
        Some(previous) if previous >= time => previous
            .checked_add(SignedDuration::from_secs(1))
            .unwrap_or(Timestamp::MAX),
        _ => time,
    }
}

/// Returns the index of the default backup, among `backups` in the order of their creation.
///
/// A running cluster prefers its own backups, and then the backups of related clusters. A backup of
/// an unrelated cluster is also a candidate if it contains volumes or images of the wanted
/// namespace, because a reinstalled cluster lacks that data in its own backups.
///
/// Without a running cluster, the backups of a restored cluster supersede the backups of its
/// original, unless both clusters ran at the same time.
///
/// # Errors
/// When there is no backup, or the user has to choose between clusters.
pub fn newest(backups: &[&Manifest], wanted: Wanted) -> Result<usize, NewestError> {
    let closest = backups
        .iter()
        .map(|backup| Relation::between(backup, wanted.cluster))
        .max();

    let mut newest_by_cluster = BTreeMap::new();
    for (index, backup) in backups.iter().enumerate() {
        let relation = Relation::between(backup, wanted.cluster);
        let has_foreign_data = relation == Relation::Unrelated
            && wanted
                .namespace
                .is_some_and(|namespace| contains_data_of(backup, namespace));
        if Some(relation) == closest || has_foreign_data {
            newest_by_cluster.insert(&backup.cluster, index);
        }
    }
    let mut newest: Vec<_> = newest_by_cluster.into_values().collect();
    newest.sort_unstable();

    match newest[..] {
        [] => Err(NewestError::Empty),
        [index] => Ok(index),
        // The cluster with the newest backup has replaced all the other clusters.
        [.., index]
            if wanted.cluster.is_none() && supersedes_all(&backups[index].cluster, backups) =>
        {
            Ok(index)
        }
        _ => Err(NewestError::SeveralClusters(newest)),
    }
}

/// Returns whether a backup contains a volume or an image of a namespace.
fn contains_data_of(backup: &Manifest, namespace: &str) -> bool {
    let claims = backup.volumes.values().map(|data| &data.claim);
    claims
        .chain(backup.images.keys())
        .filter_map(|key| key.split_once('/'))
        .any(|(key_namespace, _)| key_namespace == namespace)
}

/// Returns whether all backups have the origin of `cluster`, and no other cluster made a backup
/// after the first backup of `cluster`.
fn supersedes_all(cluster: &ClusterId, backups: &[&Manifest]) -> bool {
    let mut since_first = backups.iter().skip_while(|backup| !backup.is_of(cluster));
    backups.iter().all(|backup| backup.is_related_to(cluster))
        && since_first.all(|backup| backup.is_of(cluster))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::{cluster, manifests};

    #[test]
    fn positions_increase_whatever_the_clock_says() {
        let at = |second| Timestamp::from_second(second).unwrap();
        assert_eq!(next_position(None, at(5)), at(5));
        assert_eq!(
            [1, 5, 9].map(|time| next_position(Some(at(5)), at(time))),
            [6, 6, 9].map(at)
        );
    }

    #[test]
    fn default_is_never_a_guess_between_clusters() {
        let newest = |backups: &str, running: Option<&str>, namespace| {
            let cluster = running.map(cluster);
            newest(
                &Vec::from_iter(&manifests(backups)),
                Wanted {
                    cluster: cluster.as_ref(),
                    namespace,
                },
            )
        };
        let several = |indexes: &[usize]| Err(NewestError::SeveralClusters(indexes.to_vec()));
        assert_eq!(newest("", None, None), Err(NewestError::Empty));
        assert_eq!(newest("a, a", None, None), Ok(1));
        assert_eq!(newest("a, a, b", None, None), several(&[1, 2]));
        assert_eq!(newest("a, a, a2, a3, a3", None, None), Ok(4));
        assert_eq!(newest("a, a2, a", None, None), several(&[1, 2]));
        assert_eq!(newest("a db=1, a db=2", Some("b"), Some("shop")), Ok(1));
        assert_eq!(newest("a, a2, b", Some("a"), None), Ok(0));
        assert_eq!(newest("a, b", Some("a2"), None), Ok(0));
        assert_eq!(newest("a, a3", Some("a2"), None), several(&[0, 1]));
        assert_eq!(
            newest("a db=1, b db=2", Some("b"), Some("shop")),
            several(&[0, 1])
        );
        assert_eq!(newest("a db=1, b db=2", Some("b"), Some("blog")), Ok(1));
        assert_eq!(
            newest("a blog/web=1, b", Some("b"), Some("blog")),
            several(&[0, 1])
        );
        assert_eq!(newest("a db=1, a2 db=2", Some("a2"), Some("shop")), Ok(1));
    }
}
