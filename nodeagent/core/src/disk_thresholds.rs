//! Default thresholds of the disk with a node's data. As the disk fills, they are met in the order
//! of this file.

const GIB: u64 = 1 << 30;

/// Disk usage in percent that image garbage collection tries to reach.
pub const IMAGE_GC_LOW_PERCENT: u64 = 80;
/// Disk usage in percent at which image garbage collection starts.
pub const IMAGE_GC_HIGH_PERCENT: u64 = 85;

/// Returns the bytes that local volumes leave free, for the cluster's store, images and logs.
pub fn volume_reserve(capacity: u64) -> u64 {
    (capacity / 10).min(10 * GIB)
}

/// Returns the bytes that snapshots and the temporary copies of backups leave free. They may use a
/// part of [`volume_reserve`], so that they work when volumes have taken all that they can get.
pub fn copy_reserve(capacity: u64) -> u64 {
    eviction(capacity) / 10 * 11
}

/// Returns the free bytes below which pods are evicted. The kubelet's 10% would leave much of a
/// large disk unused.
pub fn eviction(capacity: u64) -> u64 {
    (capacity / 20).min(2 * GIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_in_order_on_every_disk() {
        for capacity in (28..46).map(|bits| 1_u64 << bits) {
            let image_gc = capacity / 100 * (100 - IMAGE_GC_HIGH_PERCENT);
            let free = [
                eviction(capacity),
                copy_reserve(capacity),
                volume_reserve(capacity),
                image_gc,
            ];
            assert!(free.is_sorted_by(|a, b| a < b), "{free:?}");
        }
    }
}
