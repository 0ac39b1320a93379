//! Selects the archived logs that a node removes (docs/adr/078-log-search.md).

use std::cmp::Reverse;
use std::path::PathBuf;

use api_typed::log_search::RETENTION;
use jiff::Timestamp;

use crate::disk_thresholds::IMAGE_GC_HIGH_PERCENT;
use crate::eviction::Observation;

/// Maximum size of the archive, in percent of its disk and in bytes.
const MAX_PERCENT: u64 = 5;
const MAX_BYTES: u64 = 2 << 30;
/// Free space with which the archive need not shrink, however full its disk is in percent.
const ENOUGH_FREE_BYTES: u64 = 4 << 30;
/// Maximum number of files.
const MAX_FILES: usize = 10_000;

/// File in the archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchivedFile {
    /// Its path.
    pub path: PathBuf,
    /// When it was last written.
    pub modified: Timestamp,
    /// Its size.
    pub bytes: u64,
}

/// Remaining files of one namespace, newest first, and their total size.
struct NamespaceUsage {
    files: Vec<ArchivedFile>,
    bytes: u64,
}

/// Returns the size that an archive of `bytes` may have. It shrinks before pods are evicted, and on
/// a small disk before images are removed.
pub fn max_bytes(disk: Observation, bytes: u64) -> u64 {
    let one_percent = disk.capacity / 100;
    // Stay one percent below the usage at which images are removed.
    let wanted_free = (one_percent * (101 - IMAGE_GC_HIGH_PERCENT)).min(ENOUGH_FREE_BYTES);
    let missing_free_bytes = wanted_free.saturating_sub(disk.available);
    bytes
        .saturating_sub(missing_free_bytes)
        .min(one_percent * MAX_PERCENT)
        .min(MAX_BYTES)
}

/// Returns the files to remove, given the files of each namespace. All expired files are removed.
/// While a limit is still exceeded, the namespace that uses the most loses its oldest file.
pub fn plan(
    namespaces: Vec<Vec<ArchivedFile>>,
    max_bytes: u64,
    now: Timestamp,
) -> Vec<ArchivedFile> {
    let mut removed = Vec::new();
    let mut usage = Vec::new();
    for mut files in namespaces {
        removed.extend(files.extract_if(.., |file| now.duration_since(file.modified) > RETENTION));
        files.sort_by_key(|file| Reverse(file.modified));
        let bytes = files.iter().map(|file| file.bytes).sum();
        usage.push(NamespaceUsage { files, bytes });
    }

    loop {
        let total_bytes: u64 = usage.iter().map(|namespace| namespace.bytes).sum();
        let total_files: usize = usage.iter().map(|namespace| namespace.files.len()).sum();
        let largest = if total_bytes > max_bytes {
            usage.iter_mut().max_by_key(|namespace| namespace.bytes)
        } else if total_files > MAX_FILES {
            usage
                .iter_mut()
                .max_by_key(|namespace| namespace.files.len())
        } else {
            None
        };

        let Some(largest) = largest else {
            return removed;
        };
        let Some(oldest) = largest.files.pop() else {
            return removed;
        };
        largest.bytes -= oldest.bytes;
        removed.push(oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str, day: i64, bytes: u64) -> ArchivedFile {
        ArchivedFile {
            path: name.into(),
            modified: Timestamp::from_second(day * 86_400).unwrap(),
            bytes,
        }
    }

    fn check(namespaces: Vec<Vec<ArchivedFile>>, max_bytes: u64, expected: &[&str]) {
        let removed = plan(
            namespaces,
            max_bytes,
            Timestamp::from_second(10 * 86_400).unwrap(),
        );
        assert_eq!(
            removed
                .iter()
                .map(|file| file.path.to_str().unwrap())
                .collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn namespace_that_uses_most_loses_its_oldest() {
        let quiet = vec![file("expired", 2, 1), file("quiet", 4, 10)];
        let loud = vec![file("second", 9, 50), file("first", 8, 50)];
        check(vec![quiet.clone(), loud.clone()], 110, &["expired"]);
        check(vec![quiet.clone(), loud], 100, &["expired", "first"]);
        check(
            vec![quiet, vec![file("many", 9, 0); MAX_FILES]],
            100,
            &["expired", "many"],
        );
    }

    #[test]
    fn archive_shrinks_before_images_are_removed() {
        let limit = |available| {
            max_bytes(
                Observation {
                    capacity: 1000,
                    available,
                },
                80,
            )
        };
        assert_eq!([limit(500), limit(100), limit(0)], [50, 20, 0]);
    }

    #[test]
    fn archive_on_a_large_disk_shrinks_only_if_little_is_free() {
        let limit = |gib: u64| {
            max_bytes(
                Observation {
                    capacity: 250 << 30,
                    available: gib << 30,
                },
                1 << 30,
            )
        };
        assert_eq!([limit(30), limit(4), limit(3)], [1 << 30, 1 << 30, 0]);
    }
}
