//! Decides how local volumes share the disk of their node: whether one fits, and how much free
//! space each thin volume gets. See `docs/adr/024-local-volumes.md`.
//!
//! A *thin* volume occupies only its files and some free space on the disk. The disk's *reserve* is
//! space that volumes must leave to the node. The *spare* space is what volumes can still take,
//! including the free space that they would give back. Each thin volume gets a share of the spare
//! space, and a larger share while it is *filling*, that is, while its files grow quickly.

use std::time::Duration;

use api_typed::local_volume::Space;

const MIB: u64 = 1 << 20;
/// Free space that a volume gets on a large disk, unless a fifth of its size is more. With a fifth,
/// programs that watch the percentage of `df` do not take the volume for full.
const IDLE_FREE_BYTES: u64 = 512 * MIB;
/// Free space that a volume gets on a large disk while it is filling.
const FILLING_FREE_BYTES: u64 = 2048 * MIB;
/// A volume is filling after its files have grown by this many bytes within a second.
const FILLING_BYTES_PER_SECOND: u64 = 4 * MIB;
/// Time for which a volume counts as filling after it last grew that fast.
const FILLING_DURATION: Duration = Duration::from_secs(5);
/// Rate at which a pod is assumed to write at most.
const MAX_BYTES_PER_MILLISECOND: u64 = 4 * MIB;
/// Limits of the interval at which a volume is checked.
const MIN_CHECK_MILLISECONDS: u64 = 10;
const MAX_CHECK_MILLISECONDS: u64 = 250;

/// A volume does not fit. Sizes are in MiB.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it needs {needed}Mi, but the disk has only {usable}Mi free besides its reserve of \
     {reserve}Mi; request less, or free some space"
)]
pub struct NoSpace {
    needed: u64,
    usable: u64,
    reserve: u64,
}

/// Thin volume that is in use. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ThinVolume {
    /// Space that its files occupy.
    pub used: u64,
    /// Space that is allocated on the disk, and that pods can write.
    pub free: u64,
    /// Part of the volume's size that is not allocated on the disk.
    pub unallocated: u64,
    /// Result of [`FillDetector::observe`].
    pub is_filling: bool,
}

/// Disk of a node with its thin volumes. Sizes are in bytes.
#[derive(Clone, Debug)]
pub struct SharedDisk {
    /// Free space of the disk.
    pub available: u64,
    /// Free space that volumes must leave to the node.
    pub reserve: u64,
    /// Free space that a volume never gives back.
    pub min_free: u64,
    /// Thin volumes that are in use.
    pub volumes: Vec<ThinVolume>,
}

/// Change of the free space of a thin volume, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adjustment {
    /// Takes space from the disk.
    Grow(u64),
    /// Gives space back.
    Shrink(u64),
}

/// Detects that the files of a volume grow quickly.
#[derive(Debug, Default)]
pub struct FillDetector {
    /// Start of the current second, and the least used bytes since.
    window: Option<(Duration, u64)>,
    filling_until: Duration,
}

/// Returns whether a node's space differs so much from what it has reported that a write of the
/// Node is justified.
pub fn must_report(reported: Option<Space>, current: Space) -> bool {
    // A change counts if it exceeds both a quarter of the smaller value and 64 MiB.
    let differs = |a: u64, b: u64| a.abs_diff(b) > (a.min(b) / 4).max(64 * MIB);
    reported.is_none_or(|reported| {
        differs(reported.available_bytes, current.available_bytes)
            || differs(reported.capacity_bytes, current.capacity_bytes)
    })
}

// === impl SharedDisk ===

impl SharedDisk {
    /// Returns the free space of the disk, including what thin volumes would give back.
    pub fn free(&self) -> u64 {
        let returnable: u64 = self
            .volumes
            .iter()
            .map(|volume| volume.free.saturating_sub(self.min_free))
            .sum();
        self.available + returnable
    }

    /// Returns the part of [`SharedDisk::free`] that volumes can still take.
    pub fn spare(&self) -> u64 {
        self.free().saturating_sub(self.reserve)
    }

    /// Returns whether `needed` bytes may be allocated now. If not, thin volumes must first give
    /// space back.
    ///
    /// # Errors
    /// If less than the reserve would be left even then.
    pub fn check_fit(&self, needed: u64) -> Result<bool, NoSpace> {
        let usable = self.spare();
        if needed > usable {
            return Err(NoSpace {
                needed: needed.div_ceil(MIB),
                usable: usable / MIB,
                reserve: self.reserve / MIB,
            });
        }
        Ok(needed <= self.available.saturating_sub(self.reserve))
    }

    /// Returns how the free space of a volume must change, or `None` if it is close enough to its
    /// target.
    pub fn adjustment(&self, volume: ThinVolume) -> Option<Adjustment> {
        let target = self.min_free + self.share(volume);
        if volume.free < target / 8 * 7 {
            let bytes = (target - volume.free).min(self.available.saturating_sub(self.reserve));
            if bytes < MIB || volume.unallocated == 0 {
                return None;
            }
            return Some(Adjustment::Grow(bytes.min(volume.unallocated)));
        }

        // Tolerate some excess to avoid constant changes, unless the disk is short of space.
        let tolerance = if self.available < self.reserve {
            MIB
        } else {
            (target / 4).max(8 * MIB)
        };
        if volume.free > target + tolerance {
            return Some(Adjustment::Shrink(volume.free - target));
        }
        None
    }

    /// Returns the time after which a volume must be checked again, so that a pod cannot use up its
    /// free space.
    pub fn check_interval(&self, volume: ThinVolume) -> Duration {
        let can_grow = volume.unallocated > 0 && self.spare() > 0;
        if !can_grow {
            return Duration::from_millis(MAX_CHECK_MILLISECONDS);
        }

        let milliseconds = volume.free / MAX_BYTES_PER_MILLISECOND;
        Duration::from_millis(milliseconds.clamp(MIN_CHECK_MILLISECONDS, MAX_CHECK_MILLISECONDS))
    }

    /// Returns a volume's part of the spare space. Half of that space is divided among the volumes
    /// that are filling. Any other volume gets the other half divided by the number of all volumes.
    fn share(&self, volume: ThinVolume) -> u64 {
        let size = volume.used + volume.free + volume.unallocated;
        let limit = (size / 5).max(IDLE_FREE_BYTES);
        let pool = self.spare() / 2;

        if volume.is_filling {
            let filling_count = self
                .volumes
                .iter()
                .filter(|volume| volume.is_filling)
                .count();
            let share = pool / filling_count.max(1) as u64;
            share.min(limit.max(FILLING_FREE_BYTES))
        } else {
            let share = pool / self.volumes.len().max(3) as u64;
            share.min(limit)
        }
    }
}

// === impl FillDetector ===

impl FillDetector {
    /// Records the used bytes of the volume at a monotonic time, and returns whether it is filling.
    pub fn observe(&mut self, used: u64, now: Duration) -> bool {
        let (start, min_used) = self.window.unwrap_or((now, used));
        if used >= min_used + FILLING_BYTES_PER_SECOND {
            self.filling_until = now + FILLING_DURATION;
        }

        let is_window_over = now >= start + Duration::from_secs(1);
        self.window = Some(if is_window_over {
            (now, used)
        } else {
            (start, min_used.min(used))
        });
        now < self.filling_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a disk with a reserve of 200 MiB, and empty volumes of 8 GiB.
    fn disk(available_mib: u64, volumes: usize) -> SharedDisk {
        let volume = ThinVolume {
            unallocated: 8192 * MIB,
            ..ThinVolume::default()
        };
        SharedDisk {
            available: available_mib * MIB,
            reserve: 200 * MIB,
            min_free: 32 * MIB,
            volumes: vec![volume; volumes],
        }
    }

    /// Adjusts the volumes until nothing changes. Returns their free MiB.
    fn settle(disk: &mut SharedDisk) -> Vec<u64> {
        for index in (0..disk.volumes.len()).cycle().take(100) {
            let bytes = match disk.adjustment(disk.volumes[index]) {
                Some(Adjustment::Grow(bytes)) => bytes.cast_signed(),
                Some(Adjustment::Shrink(bytes)) => -bytes.cast_signed(),
                None => 0,
            };
            let volume = &mut disk.volumes[index];
            volume.free = volume.free.checked_add_signed(bytes).unwrap();
            volume.unallocated = volume.unallocated.checked_add_signed(-bytes).unwrap();
            disk.available = disk.available.checked_add_signed(-bytes).unwrap();
        }
        assert!(
            disk.volumes
                .iter()
                .all(|volume| disk.adjustment(*volume).is_none())
        );
        disk.volumes
            .iter()
            .map(|volume| volume.free / MIB)
            .collect()
    }

    #[test]
    fn idle_volumes_leave_most_of_the_disk() {
        assert_eq!(settle(&mut disk(100_000, 2)), [1670, 1670]);
        assert_eq!(settle(&mut disk(800, 1)), [132]);
    }

    #[test]
    fn one_volume_can_fill_the_disk_up_to_the_reserve_and_gives_the_space_back() {
        let mut disk = disk(1800, 3);
        disk.volumes[0].is_filling = true;
        for _ in 0..100 {
            settle(&mut disk);
            assert!(disk.available >= disk.reserve);
            disk.volumes[0].used += std::mem::take(&mut disk.volumes[0].free);
        }
        assert!(
            disk.volumes[0].used > 1500 * MIB && settle(&mut disk)[1] >= 32,
            "{disk:?}"
        );

        disk.volumes[0].free = std::mem::take(&mut disk.volumes[0].used);
        disk.volumes[0].is_filling = false;
        settle(&mut disk);
        assert!(disk.available > 900 * MIB, "{disk:?}");
    }

    #[test]
    fn volumes_keep_their_minimum_when_another_program_fills_the_disk() {
        let mut disk = disk(1800, 2);
        for _ in 0..20 {
            settle(&mut disk);
            disk.available = 0;
        }
        assert_eq!(settle(&mut disk), [32, 32]);
    }

    #[test]
    fn free_space_of_thin_volumes_counts_for_a_new_volume() {
        let mut disk = disk(800, 1);
        settle(&mut disk);
        assert_eq!(
            [468, 469, 568].map(|mib| disk.check_fit(mib * MIB)),
            [Ok(true), Ok(false), Ok(false)]
        );
        assert_eq!(
            disk.check_fit(569 * MIB),
            Err(NoSpace {
                needed: 569,
                usable: 568,
                reserve: 200
            })
        );
        disk.reserve += 560 * MIB;
        settle(&mut disk);
        assert!(disk.available >= disk.reserve);
    }

    #[test]
    fn only_fast_growth_counts_as_filling() {
        let mut detector = FillDetector::default();
        let steps = [(0, 100), (1, 102), (2, 104), (3, 120), (7, 120), (8, 50)];
        let filling =
            steps.map(|(second, mib)| detector.observe(mib * MIB, Duration::from_secs(second)));
        assert_eq!(filling, [false, false, false, true, true, false]);
    }

    #[test]
    fn only_large_changes_are_reported() {
        let space = |mib: u64| Space {
            capacity_bytes: 1 << 40,
            available_bytes: mib * MIB,
        };
        let changes = [(1000, 850), (1000, 700), (10, 60), (0, 100)];
        assert_eq!(
            changes.map(|(old, new)| must_report(Some(space(old)), space(new))),
            [false, true, false, true]
        );
        assert!(must_report(None, space(0)));
    }
}
