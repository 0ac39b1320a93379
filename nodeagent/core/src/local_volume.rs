//! Decides whether a local volume fits on the disk of its node.

use crate::disk_thresholds::volume_reserve;

/// A volume does not fit. Sizes are in MiB.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it needs {needed}Mi, but the disk has only {usable}Mi free besides its reserve of {reserve}Mi; request less, or \
     free some space"
)]
pub struct NoSpace {
    needed: u64,
    usable: u64,
    reserve: u64,
}

/// Checks whether `needed` bytes may be allocated on a disk with `capacity` bytes, of which `available` are free.
///
/// # Errors
/// If less than the reserve would be left.
pub fn check_fit(needed: u64, capacity: u64, available: u64) -> Result<(), NoSpace> {
    let reserve = volume_reserve(capacity);
    let usable = available.saturating_sub(reserve);
    match needed <= usable {
        true => Ok(()),
        false => {
            Err(NoSpace { needed: needed.div_ceil(1 << 20), usable: usable >> 20, reserve: reserve >> 20 })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_a_percentage_capped_at_a_fixed_size() {
        let check = |needed: u64, capacity: u64, available: u64| {
            check_fit(needed << 30, capacity << 30, available << 30)
        };
        assert_eq!(check(5, 50, 10), Ok(()));
        assert_eq!(check(6, 50, 10), Err(NoSpace { needed: 6144, usable: 5120, reserve: 5120 }));
        assert_eq!(check(90, 1000, 100), Ok(()));
        assert_eq!(check(1, 1000, 5), Err(NoSpace { needed: 1024, usable: 0, reserve: 10_240 }));
        assert_eq!(check(0, 1000, 5), Ok(()));
    }
}
