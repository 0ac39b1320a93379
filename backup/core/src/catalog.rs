//! Orders the backups of a repository, and selects the one that a command uses by default.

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
    /// Backups of several clusters fit. Has the index of the newest backup of each.
    #[error("the repository has backups of several clusters")]
    SeveralClusters(Vec<usize>),
}

/// Returns the position of a snapshot in the order of creation, after that of the `previous` one. It is a Lamport clock:
/// the `time` of the snapshot, unless that is not later.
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
/// A running cluster prefers its own backups, then those of its origin. Backups of an unrelated cluster compete with them
/// if they have volumes or images of the wanted namespace: after a reinstallation, the own backups lack their data.
/// Without a running cluster, the backups of a restored cluster follow those of its original, unless both have run at once.
///
/// # Errors
/// When there is no backup, or the user has to choose between clusters.
pub fn newest(backups: &[&Manifest], wanted: Wanted) -> Result<usize, NewestError> {
    let closeness = |backup: &Manifest| {
        wanted
            .cluster
            .map(|it| (backup.is_related_to(it), backup.is_of(it)))
    };
    let closest = backups.iter().map(|backup| closeness(backup)).max();
    let competes = |backup: &Manifest| {
        let names = backup
            .volumes
            .values()
            .map(|data| &data.claim)
            .chain(backup.images.keys());
        let mut namespaces = names.filter_map(|name| name.split_once('/'));
        wanted.cluster.is_none_or(|it| !backup.is_related_to(it))
            && namespaces.any(|(namespace, _)| Some(namespace) == wanted.namespace)
    };
    let candidates = backups
        .iter()
        .enumerate()
        .filter(|(_, it)| Some(closeness(it)) == closest || competes(it));
    let by_cluster: BTreeMap<_, _> = candidates
        .map(|(index, backup)| (&backup.cluster, index))
        .collect();
    let mut newest: Vec<_> = by_cluster.into_values().collect();
    newest.sort_unstable();
    match newest[..] {
        [] => Err(NewestError::Empty),
        [index] => Ok(index),
        [.., index]
            if wanted.cluster.is_none() && succeeds_all(&backups[index].cluster, backups) =>
        {
            Ok(index)
        }
        _ => Err(NewestError::SeveralClusters(newest)),
    }
}

/// Returns whether all backups have the origin of `cluster`, and no other cluster has made one since its first.
fn succeeds_all(cluster: &ClusterId, backups: &[&Manifest]) -> bool {
    let mut since_first = backups.iter().skip_while(|it| !it.is_of(cluster));
    backups.iter().all(|it| it.is_related_to(cluster)) && since_first.all(|it| it.is_of(cluster))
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
