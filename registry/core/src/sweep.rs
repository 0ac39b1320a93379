//! Deletion of the files on nodes that no Image needs.
//!
//! A push first writes or touches a file, and links it within [`link_deadline`]. A node deletes a file only if it has
//! not been touched since [`min_age`] before the Images were read. So a file is either seen as linked, or spared.
//!
//! A file that no Image has linked, as after a restore from an older backup, is kept for a day after it is found. To
//! keep the start of that day across restarts, the caller stores it in a Lease (the mark) while
//! [`Sweeper::needs_mark`]. The mark applies only to files that are older than it: a backup may have restored the mark,
//! and files that were pushed after that backup must get their full day.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oci::Digest;

use crate::image::Image;
use crate::placement::COPIES;
use crate::repair::Survey;

/// A file that was never seen in an Image is kept for this many grace periods. After a restore, such files are the
/// images that are newer than the backup, and a newer backup may still be restored.
const UNKNOWN_FILE_PERIODS: u32 = 24;

/// A file to delete.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct File {
    /// The node that has it.
    pub node: String,
    /// The namespace that owns it.
    pub namespace: String,
    /// Digest of the blob.
    pub digest: Digest,
}

/// Remembers since when files are not needed.
#[derive(Debug, Default)]
pub struct Sweeper {
    unneeded: BTreeMap<File, Duration>,
    /// Namespaces and digests that were seen in an Image, as long as a node has them.
    known: BTreeSet<(String, Digest)>,
    needs_mark: bool,
}

/// Returns the age below which a file is never deleted.
pub fn min_age(grace_period: Duration) -> Duration {
    grace_period.max(Duration::from_secs(30))
}

/// Returns the maximum time from touching a file to starting the write that links it.
pub fn link_deadline(grace_period: Duration) -> Duration {
    min_age(grace_period) / 2
}

impl Sweeper {
    /// Records which files are not needed at a monotonic time, and returns those that have been so for a grace period.
    /// `images` must be all Images of the cluster. `mark_age` is zero if there is no mark.
    pub fn observe(
        &mut self,
        images: &[Image],
        survey: &Survey,
        now: Duration,
        mark_age: Duration,
        grace_period: Duration,
    ) -> Vec<File> {
        let needs = needs(images, survey);
        let previous = std::mem::take(&mut self.unneeded);
        let was_known = std::mem::take(&mut self.known);
        let day = grace_period.saturating_mul(UNKNOWN_FILE_PERIODS);
        let mut expired = Vec::new();
        self.needs_mark = false;
        for (node, namespaces) in &survey.copies {
            let files = namespaces
                .iter()
                .flat_map(|(namespace, blobs)| blobs.iter().map(move |blob| (namespace, blob)));
            for (namespace, (digest, age)) in files {
                let need = needs.get(&(namespace, digest));
                let key = (namespace.clone(), digest.clone());
                let is_known = need.is_some() || was_known.contains(&key);
                if is_known {
                    self.known.insert(key);
                }
                if need.is_some_and(|need| need.is_short || need.holders.contains(node)) {
                    continue;
                }
                let file = File {
                    node: node.clone(),
                    namespace: namespace.clone(),
                    digest: digest.clone(),
                };
                let since = previous.get(&file).copied().unwrap_or(now);
                let has_outlived_mark =
                    mark_age >= day && *age >= mark_age.saturating_add(min_age(grace_period));
                self.needs_mark |= !is_known && (mark_age < day || has_outlived_mark);
                let delay = if is_known || has_outlived_mark {
                    grace_period
                } else {
                    day
                };
                if now.saturating_sub(since) >= delay && *age >= delay {
                    expired.push(file.clone());
                }
                self.unneeded.insert(file, since);
            }
        }
        expired
    }

    /// Returns whether the last observation needs the mark to be kept or created. Otherwise, it is to be deleted.
    pub fn needs_mark(&self) -> bool {
        self.needs_mark
    }
}

/// What the repositories of a namespace need of one blob.
#[derive(Default)]
struct Need<'a> {
    holders: BTreeSet<&'a String>,
    /// Whether a repository has too few confirmed holders, so that every other copy may be needed.
    is_short: bool,
}

fn needs<'a>(images: &'a [Image], survey: &Survey) -> BTreeMap<(&'a String, &'a Digest), Need<'a>> {
    let mut needs: BTreeMap<_, Need> = BTreeMap::new();
    for image in images {
        let namespace = &image.metadata.namespace;
        for (digest, blob) in &image.status.blobs {
            let need = needs.entry((namespace, digest)).or_default();
            need.holders.extend(&blob.holders);
            need.is_short |= blob
                .holders
                .iter()
                .filter(|node| survey.has(node, namespace, digest))
                .count()
                < COPIES;
        }
    }
    needs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repair::tests::{image, survey};

    const GRACE: Duration = Duration::from_secs(3600);

    /// Returns the nodes whose file is deleted after a grace period.
    fn swept(sweeper: &mut Sweeper, images: &[Image], nodes: &str, hours: u64) -> String {
        let survey = survey(nodes, hours * 3600);
        assert_eq!(
            sweeper.observe(images, &survey, GRACE, Duration::ZERO, GRACE),
            []
        );
        sweeper
            .observe(images, &survey, GRACE * 2, Duration::ZERO, GRACE)
            .into_iter()
            .map(|file| file.node)
            .collect()
    }

    #[test]
    fn a_third_copy_is_deleted_only_if_both_holders_confirm_theirs() {
        for (nodes, expected) in [("a b c", "c"), ("a b? c", ""), ("a b- c", ""), ("c", "")] {
            assert_eq!(
                swept(&mut Sweeper::default(), &[image()], nodes, 2),
                expected,
                "{nodes}"
            );
        }
    }

    #[test]
    fn a_file_that_was_never_seen_in_an_image_is_kept_for_a_day() {
        let mut sweeper = Sweeper::default();
        let old = survey("a b", 1000 * 3600);
        let counts = [0, 23, 24].map(|hour| {
            sweeper
                .observe(&[], &old, GRACE * hour, Duration::ZERO, GRACE)
                .len()
        });
        assert_eq!(counts, [0, 0, 2]);
        let mut sweeper = Sweeper::default();
        sweeper.observe(
            &[image()],
            &survey("a b", 0),
            Duration::ZERO,
            Duration::ZERO,
            GRACE,
        );
        assert_eq!(swept(&mut sweeper, &[], "a b", 2), "ab");
    }

    #[test]
    fn after_a_restart_the_mark_counts_for_files_that_are_older() {
        for (mark, hours, expected) in [
            (23, 100, (0, true)),
            (24, 100, (1, true)),
            (200, 100, (0, false)),
        ] {
            let mut sweeper = Sweeper::default();
            let survey = survey("a", hours * 3600);
            assert_eq!(
                sweeper.observe(&[], &survey, Duration::ZERO, GRACE * mark, GRACE),
                []
            );
            let files = sweeper.observe(&[], &survey, GRACE, GRACE * mark, GRACE);
            assert_eq!((files.len(), sweeper.needs_mark()), expected, "{mark}");
        }
    }
}
