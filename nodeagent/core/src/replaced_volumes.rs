//! Decides when the files of volumes that a restore or a move has replaced are deleted, and the
//! snapshots from before a release.

use std::collections::BTreeMap;
use std::time::Duration;

use api_typed::local_volume::Space;

/// Time for which a replaced file is kept.
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// Time for which the snapshot from before a release is kept. It outlasts a long weekend.
const SNAPSHOT_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Replaced files are deleted early if volumes can take less than this percentage of the disk, and
/// less than [`MAX_HEADROOM_BYTES`].
const HEADROOM_PERCENT: u64 = 2;
const MAX_HEADROOM_BYTES: u64 = 1 << 30;

/// Ages of the replaced files. They are measured with the monotonic clock, so a restart of the
/// agent prolongs them, and no step of the wall clock shortens them.
#[derive(Debug)]
pub struct ReplacedVolumes {
    retention: Duration,
    first_seen: BTreeMap<u64, Duration>,
}

/// Reason why a replaced file is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// It was kept for its whole time.
    Age,
    /// The disk is short. Users may still count on the file, and must be told.
    Space,
}

impl Default for ReplacedVolumes {
    fn default() -> Self {
        Self {
            retention: RETENTION,
            first_seen: BTreeMap::new(),
        }
    }
}

impl ReplacedVolumes {
    /// Returns the ages for the snapshots from before releases.
    pub fn for_snapshots() -> Self {
        Self {
            retention: SNAPSHOT_RETENTION,
            ..Self::default()
        }
    }

    /// Returns why the oldest file must be deleted, if it must. `numbers` identify all files, the
    /// oldest first.
    pub fn expiry_of_oldest(
        &mut self,
        numbers: &[u64],
        space: Space,
        now: Duration,
    ) -> Option<Expiry> {
        // Start the clock for new files, and forget the files that are gone.
        let first_seen =
            |number: &u64| (*number, self.first_seen.get(number).copied().unwrap_or(now));
        self.first_seen = numbers.iter().map(first_seen).collect();

        let oldest_seen_at = *self.first_seen.values().next()?;
        if now.saturating_sub(oldest_seen_at) >= self.retention {
            return Some(Expiry::Age);
        }

        let headroom = (space.capacity_bytes / 100 * HEADROOM_PERCENT).min(MAX_HEADROOM_BYTES);
        if space.available_bytes < headroom {
            return Some(Expiry::Space);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_stays_for_a_day_unless_the_disk_is_short() {
        let mut files = ReplacedVolumes::default();
        let mut check = |numbers: &[u64], available_mib: u64, hours: u64| {
            let space = Space {
                capacity_bytes: 20 << 30,
                available_bytes: available_mib << 20,
            };
            files.expiry_of_oldest(numbers, space, Duration::from_secs(hours * 3600))
        };
        assert_eq!(check(&[1], 5000, 100), None);
        assert_eq!(check(&[1, 2], 5000, 123), None);
        assert_eq!(check(&[1, 2], 100, 124), Some(Expiry::Age));
        assert_eq!(check(&[2], 5000, 124), None);
        assert_eq!(check(&[2], 100, 124), Some(Expiry::Space));
        assert_eq!(check(&[], 0, 200), None);
    }
}
