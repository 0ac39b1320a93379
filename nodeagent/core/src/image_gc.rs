//! Selects images to remove when the disk is full.

use std::collections::BTreeSet;
use std::time::Duration;

use client_core::clock::{ClockReading, MonotonicTime, StepDetector};
use cri::Image;
use jiff::{SignedDuration, Timestamp};

use crate::disk_thresholds::{IMAGE_GC_HIGH_PERCENT, IMAGE_GC_LOW_PERCENT};
use crate::eviction::Observation;
use crate::saturating_time;

/// Smallest step forward of the clock after which the age of imported images is unknown.
const MIN_STEP: SignedDuration = SignedDuration::from_hours(1);
/// Time after such a step for which imported images are kept. It is the time that they are kept after their last use.
const KEEP_AFTER_STEP: Duration = Duration::from_secs(24 * 3600);

/// Protects imported images, which no registry may have, from a step forward of the clock.
#[derive(Debug, Default)]
pub struct ImportedImageGuard {
    detector: StepDetector,
    stepped_at: Option<MonotonicTime>,
}

impl ImportedImageGuard {
    /// Reads the clocks. Returns whether imported images must be kept, whatever their age seems to be.
    pub fn observe(&mut self, now: ClockReading) -> bool {
        if self.detector.observe(now).is_some_and(|step| step.size >= MIN_STEP) {
            self.stepped_at = Some(now.moment);
        }
        self.stepped_at.is_some_and(|at| now.moment.saturating_sub(at) < KEEP_AFTER_STEP)
    }
}

/// Thresholds of image garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageGcPolicy {
    /// Disk usage in percent at which garbage collection starts.
    pub high_percent: u64,
    /// Disk usage in percent that garbage collection tries to reach.
    pub low_percent: u64,
    /// Minimum time since the last use of an image.
    pub min_age: Duration,
}

impl Default for ImageGcPolicy {
    fn default() -> Self {
        Self {
            high_percent: IMAGE_GC_HIGH_PERCENT,
            low_percent: IMAGE_GC_LOW_PERCENT,
            min_age: Duration::from_secs(120),
        }
    }
}

/// Returns the ids of the images to remove, least recently used first. `in_use` contains image ids.
pub fn plan(
    policy: ImageGcPolicy,
    disk: Observation,
    images: &[Image],
    in_use: &BTreeSet<String>,
    now: Timestamp,
) -> Vec<String> {
    if disk.capacity == 0 {
        return Vec::new();
    }
    let used = disk.capacity.saturating_sub(disk.available);
    if used * 100 / disk.capacity < policy.high_percent {
        return Vec::new();
    }
    let target = disk.capacity / 100 * policy.low_percent;
    let mut bytes_to_free = used.saturating_sub(target);
    let mut unused: Vec<_> = images
        .iter()
        .filter(|image| !in_use.contains(&image.id))
        .filter(|image| {
            // A pulled image has a time in the future only if the clock was set back.
            let is_old = |at| saturating_time::saturating_since(at, now) >= policy.min_age;
            image.last_used_at.is_none_or(|at| is_old(at) || at > now && !image.imported)
        })
        .collect();
    unused.sort_by_key(|image| image.last_used_at);
    let mut selected = Vec::new();
    for image in unused {
        if bytes_to_free == 0 {
            break;
        }
        bytes_to_free = bytes_to_free.saturating_sub(image.size_bytes);
        selected.push(image.id.clone());
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, used: i64) -> Image {
        Image {
            id: id.into(),
            tags: vec![],
            digests: vec![],
            size_bytes: 10,
            user: String::new(),
            imported: false,
            last_used_at: Timestamp::from_second(used).ok(),
        }
    }

    #[test]
    fn steps_of_the_clock_neither_block_the_collection_nor_expose_imported_images() {
        let (full, now) = (Observation { capacity: 200, available: 0 }, Timestamp::UNIX_EPOCH);
        let images = [image("pulled", 9999), Image { imported: true, ..image("imported", 9999) }];
        assert_eq!(plan(ImageGcPolicy::default(), full, &images, &BTreeSet::new(), now), ["pulled"]);
        let mut guard = ImportedImageGuard::default();
        let kept = [(0, 0), (1, 1), (2, 900), (25, 923), (26, 924)].map(|(moment, wall): (u64, i64)| {
            let wall = now + SignedDuration::from_hours(wall);
            guard.observe(ClockReading { moment: Duration::from_secs(moment * 3600), wall })
        });
        assert_eq!(kept, [false, false, true, true, false]);
    }

    #[test]
    fn removes_least_recently_used_images_above_the_threshold() {
        let images = [image("new", 995), image("b", 20), image("a", 10), image("used", 1), image("c", 30)];
        let in_use = BTreeSet::from(["used".to_owned()]);
        let check = |available: u64, expected: &[&str]| {
            let disk = Observation { capacity: 200, available };
            let now = Timestamp::from_second(1000).expect("in range");
            assert_eq!(plan(ImageGcPolicy::default(), disk, &images, &in_use, now), expected);
        };
        check(31, &[]);
        check(25, &["a", "b"]);
        check(0, &["a", "b", "c"]);
    }
}
