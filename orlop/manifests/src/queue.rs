//! Decides which manifest files to apply at which time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use client::core::backoff::exponential;

use super::directory::FileStamp;

/// Delay after the first failure of a file. Each further failure doubles it.
const FIRST_RETRY: Duration = Duration::from_secs(1);
/// Maximum delay between two attempts.
const MAX_RETRY: Duration = Duration::from_secs(60);

/// Files of the manifests directory, with the result of their last application.
#[derive(Debug, Default)]
pub struct ManifestQueue {
    files: BTreeMap<String, TrackedFile>,
}

#[derive(Debug, Default)]
struct TrackedFile {
    stamp: FileStamp,
    /// Error of the last attempt; empty if it succeeded. `None` if there was none since the file has changed.
    error: Option<String>,
    /// Number of consecutive failures.
    failures: u32,
    /// Time of the next attempt, after a failure.
    retry_at: Option<Instant>,
}

// === impl ManifestQueue ===

impl ManifestQueue {
    /// Compares the directory with its previous listing. Returns the files to apply now: those that changed before the
    /// previous listing but not since, and those whose backoff has ended.
    pub fn due(&mut self, listing: BTreeMap<String, FileStamp>, now: Instant) -> Vec<String> {
        self.files.retain(|file, _| listing.contains_key(file));
        let mut due = Vec::new();
        for (file, stamp) in listing {
            let Some(tracked) = self
                .files
                .get(&file)
                .filter(|tracked| tracked.stamp == stamp)
            else {
                // The file has just changed, so another process may still write it.
                self.files.insert(
                    file,
                    TrackedFile {
                        stamp,
                        ..TrackedFile::default()
                    },
                );
                continue;
            };
            if tracked.error.is_none() || tracked.retry_at.is_some_and(|at| at <= now) {
                due.push(file);
            }
        }
        due
    }

    /// Stores the result of applying a file; `error` is empty if it succeeded. Returns whether the result differs from
    /// the result of the previous attempt, and must be logged.
    pub fn finish(&mut self, file: &str, error: &str, now: Instant) -> bool {
        let Some(tracked) = self.files.get_mut(file) else {
            return true;
        };
        if error.is_empty() {
            tracked.retry_at = None;
            tracked.failures = 0;
        } else {
            tracked.retry_at = Some(now + exponential(FIRST_RETRY, MAX_RETRY, tracked.failures));
            tracked.failures += 1;
        }
        tracked
            .error
            .replace(error.to_owned())
            .is_none_or(|previous| previous != error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(files: &[(&str, u64)]) -> BTreeMap<String, FileStamp> {
        let stamp = |size: u64| FileStamp {
            size,
            ..FileStamp::default()
        };
        files
            .iter()
            .map(|(file, size)| ((*file).to_owned(), stamp(*size)))
            .collect()
    }

    #[test]
    fn file_is_applied_when_it_does_not_change_any_more() {
        let mut queue = ManifestQueue::default();
        let now = Instant::now();
        assert!(queue.due(listing(&[("a", 1)]), now).is_empty());
        assert!(queue.due(listing(&[("a", 2), ("b", 1)]), now).is_empty());
        assert_eq!(queue.due(listing(&[("a", 2), ("b", 1)]), now), ["a", "b"]);
        assert!(queue.finish("a", "", now) && queue.finish("b", "", now));
        assert!(queue.due(listing(&[("a", 2), ("b", 1)]), now).is_empty());
        // A file that comes back is applied again.
        queue.due(listing(&[("a", 2)]), now);
        assert!(queue.due(listing(&[("a", 2), ("b", 1)]), now).is_empty());
        assert_eq!(queue.due(listing(&[("a", 2), ("b", 1)]), now), ["b"]);
    }

    #[test]
    fn failed_file_is_repeated_with_backoff_and_logged_once() {
        let mut queue = ManifestQueue::default();
        let mut now = Instant::now();
        let files = || listing(&[("a", 1)]);
        queue.due(files(), now);
        for (attempt, delay) in [1, 2, 4, 8, 16, 32, 60, 60].into_iter().enumerate() {
            assert_eq!(queue.due(files(), now), ["a"]);
            assert_eq!(queue.finish("a", "no such kind", now), attempt == 0);
            let delay = Duration::from_secs(delay);
            assert!(
                queue
                    .due(files(), now + delay - Duration::from_millis(1))
                    .is_empty()
            );
            now += delay;
        }
        assert!(queue.finish("a", "another error", now));
        assert!(queue.finish("a", "", now));
        assert!(queue.due(files(), now + MAX_RETRY).is_empty());
    }
}
