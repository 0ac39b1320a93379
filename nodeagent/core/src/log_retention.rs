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

/// Returns the size that an archive of `bytes` may have. It shrinks before pods are evicted, and on a small disk before
/// images are removed.
pub fn max_bytes(disk: Observation, bytes: u64) -> u64 {
    let percent = disk.capacity / 100;
    let wanted_free = (percent * (101 - IMAGE_GC_HIGH_PERCENT)).min(ENOUGH_FREE_BYTES);
    let excess = wanted_free.saturating_sub(disk.available);
    bytes
        .saturating_sub(excess)
        .min(percent * MAX_PERCENT)
        .min(MAX_BYTES)
}

/// Returns the files to remove, given those of each namespace: the expired ones, and beyond a limit the oldest of the
/// namespace that uses most.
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
        usage.push((files.iter().map(|file| file.bytes).sum::<u64>(), files));
    }

    loop {
        let largest = if usage.iter().map(|(bytes, _)| bytes).sum::<u64>() > max_bytes {
            usage.iter_mut().max_by_key(|(bytes, _)| *bytes)
        } else if usage.iter().map(|(_, files)| files.len()).sum::<usize>() > MAX_FILES {
            usage.iter_mut().max_by_key(|(_, files)| files.len())
        } else {
            None
        };
        let Some((bytes, files)) = largest else {
            return removed;
        };
        let Some(oldest) = files.pop() else {
            return removed;
        };
        *bytes -= oldest.bytes;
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
                .map(|it| it.path.to_str().unwrap())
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
