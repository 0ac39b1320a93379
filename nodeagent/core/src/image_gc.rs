//! Selects images to remove when the disk is full, and old releases of the cluster's images.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cri::Image;
use jiff::Timestamp;

use crate::disk_thresholds::{IMAGE_GC_HIGH_PERCENT, IMAGE_GC_LOW_PERCENT};
use crate::eviction::Observation;
use crate::saturating_time;

/// Number of unused images that a node keeps for each repository in the cluster's registry. Older
/// images can be pulled again.
const KEPT_RELEASES: usize = 3;
/// Minimum time since the last use of an image.
const MIN_AGE: Duration = Duration::from_secs(120);

/// Returns the ids of the images to remove, least recently used first. `in_use` contains image ids.
pub fn plan(
    disk: Observation,
    images: &[Image],
    in_use: &BTreeSet<String>,
    now: Timestamp,
) -> Vec<String> {
    if disk.capacity == 0 {
        return Vec::new();
    }

    let used = disk.capacity.saturating_sub(disk.available);
    let is_full = used * 100 / disk.capacity >= IMAGE_GC_HIGH_PERCENT;
    let target = disk.capacity / 100 * IMAGE_GC_LOW_PERCENT;
    let mut bytes_to_free = if is_full {
        used.saturating_sub(target)
    } else {
        0
    };

    let mut unused: Vec<_> = images
        .iter()
        .filter(|image| !image.pinned && !in_use.contains(&image.id))
        .filter(|image| {
            // An image has a time in the future only if the clock was set back.
            let is_old = |at| saturating_time::saturating_since(at, now) >= MIN_AGE;
            image.last_used_at.is_none_or(|at| is_old(at) || at > now)
        })
        .collect();
    unused.sort_by_key(|image| image.last_used_at);

    let mut releases: BTreeMap<&str, usize> = BTreeMap::new();
    for repository in unused.iter().copied().filter_map(cluster_repository) {
        *releases.entry(repository).or_default() += 1;
    }

    // Surplus releases are always removed. Other images are removed only until enough is free.
    let mut selected = Vec::new();
    for image in unused {
        let count = cluster_repository(image).and_then(|repository| releases.get_mut(repository));
        match count {
            Some(count) if *count > KEPT_RELEASES => *count -= 1,
            _ if bytes_to_free == 0 => continue,
            _ => {}
        }
        bytes_to_free = bytes_to_free.saturating_sub(image.size_bytes);
        selected.push(image.id.clone());
    }
    selected
}

/// Returns the repository of an image, if it is in the cluster's registry.
fn cluster_repository(image: &Image) -> Option<&str> {
    let (repository, _) = image.digests.first()?.split_once('@')?;
    oci::name::is_in_cluster(repository).then_some(repository)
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
            env: vec![],
            imported: false,
            pinned: false,
            last_used_at: Timestamp::from_second(used).ok(),
        }
    }

    #[test]
    fn pinned_images_are_kept_whatever_the_clock_says() {
        let full = Observation {
            capacity: 200,
            available: 0,
        };
        let now = Timestamp::UNIX_EPOCH;
        let images = [
            image("pulled", 9999),
            Image {
                pinned: true,
                ..image("future", 9999)
            },
            Image {
                pinned: true,
                ..image("old", -999_999)
            },
        ];
        assert_eq!(plan(full, &images, &BTreeSet::new(), now), ["pulled"]);
    }

    #[test]
    fn old_releases_of_the_cluster_are_removed_from_an_empty_disk() {
        let releases = |repository: &'static str| {
            (0..5).map(move |time| Image {
                digests: vec![format!("{repository}@sha256:{time}")],
                ..image(&format!("{repository}:{time}"), time)
            })
        };
        let images: Vec<_> = releases("cluster.local/a/web")
            .chain(releases("ghcr.io/a/web"))
            .collect();
        let in_use = BTreeSet::from(["cluster.local/a/web:0".to_owned()]);
        let empty = Observation {
            capacity: 200,
            available: 200,
        };
        let now = Timestamp::from_second(1000).expect("in range");
        assert_eq!(
            plan(empty, &images, &in_use, now),
            ["cluster.local/a/web:1"]
        );
    }

    #[test]
    fn removes_least_recently_used_images_above_the_threshold() {
        let images = [
            image("new", 995),
            image("b", 20),
            image("a", 10),
            image("used", 1),
            image("c", 30),
        ];
        let in_use = BTreeSet::from(["used".to_owned()]);
        let check = |available: u64, expected: &[&str]| {
            let disk = Observation {
                capacity: 200,
                available,
            };
            let now = Timestamp::from_second(1000).expect("in range");
            assert_eq!(plan(disk, &images, &in_use, now), expected);
        };
        check(31, &[]);
        check(25, &["a", "b"]);
        check(0, &["a", "b", "c"]);
    }
}
