//! The node's part of expanding a claim when it fills: see [`api_typed::auto_expand`].

use std::time::Duration;

use api_typed::auto_expand::{self, EXPANSION_NEEDED, THRESHOLD_PERCENT};
use api_typed::condition::{self, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::storage;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use super::expansion::claim_bytes;
use super::usage::{Amount, VolumeUsage};

/// Interval at which the volumes of such claims are measured.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Decides when the claim of a volume is read ahead of the periodic update: when the volume has
/// become full, and then with a backoff while it waits for the expansion.
#[derive(Clone, Copy, Debug, Default)]
pub struct FullnessWatch {
    /// Size of the volume at the last measurement.
    bytes: i64,
    /// Consecutive measurements at which the volume was full with that size.
    full_count: u32,
}

impl FullnessWatch {
    /// Records the usage of a volume of `bytes`. Returns whether to read its claim now.
    pub fn observe(&mut self, usage: &VolumeUsage, bytes: i64) -> bool {
        if self.bytes != bytes {
            self.bytes = bytes;
            self.full_count = 0;
        }
        if !is_full(usage, bytes) {
            self.full_count = 0;
            return false;
        }

        // Back off exponentially: read the claim at the 1st, 2nd, 4th, 8th... measurement.
        self.full_count = self.full_count.saturating_add(1);
        self.full_count.is_power_of_two()
    }
}

/// Whether a volume whose claim has a size of `bytes` needs to grow.
fn is_full(usage: &VolumeUsage, bytes: i64) -> bool {
    // Only expand a file system that has roughly the size of its claim. Any other is either shared
    // with other volumes or has not grown with the claim, so a larger claim would not help.
    let size = bytes.unsigned_abs();
    let has_claimed_size = usage
        .bytes
        .is_some_and(|space| space.total > size / 2 && space.total <= size + size / 4);
    if !has_claimed_size {
        return false;
    }

    usage.bytes.is_some_and(reaches_threshold) || usage.inodes.is_some_and(reaches_threshold)
}

fn reaches_threshold(amount: Amount) -> bool {
    // `available` would mislead, because it is also low for an empty thin volume on a full disk.
    amount.total > 0 && amount.used.saturating_mul(100) / amount.total >= THRESHOLD_PERCENT
}

/// Returns the merge patch that sets or removes the condition in the status of a claim, if that is
/// needed. `usage` was measured after the claim was read.
pub fn status_patch(
    claim: &PersistentVolumeClaim,
    usage: &VolumeUsage,
    now: Timestamp,
) -> Option<Value> {
    let mut conditions = claim.conditions().to_vec();
    if !auto_expand::is_enabled(claim) || !is_full(usage, claim_bytes(claim)) {
        // No patch is needed if the claim does not have the condition.
        condition::remove(&mut conditions, EXPANSION_NEEDED)?;
    } else if auto_expand::is_needed(claim) || claim_bytes(claim) < storage::requested_bytes(claim)
    {
        // The expansion was already asked for, or is in progress.
        return None;
    } else {
        condition::set(&mut conditions, auto_expand::condition(claim), now);
    }

    Some(json!({
        "metadata": {"resourceVersion": claim.resource_version()},
        "status": {"conditions": conditions},
    }))
}

#[cfg(test)]
mod tests {
    use api_typed::annotations::AUTO_EXPAND;
    use serde_json::from_value;

    use super::*;

    fn usage(used: u64, total: u64) -> VolumeUsage {
        VolumeUsage {
            bytes: Some(Amount {
                total,
                used,
                available: 0,
            }),
            inodes: Some(Amount::default()),
        }
    }

    #[test]
    fn only_a_file_system_of_the_size_of_its_claim_is_full() {
        assert!(is_full(&usage(700, 1000), 1024) && !is_full(&usage(699, 1000), 1024));
        assert!(!is_full(&usage(9000, 10_000), 1024), "a shared file system");
        assert!(!is_full(&usage(900, 1000), 2048), "it has not grown");
        assert!(is_full(
            &VolumeUsage {
                inodes: usage(7, 10).bytes,
                ..usage(1, 1000)
            },
            1024
        ));
    }

    #[test]
    fn claim_is_read_with_a_backoff() {
        let mut watch = FullnessWatch::default();
        let mut observe = |used, total: u64| watch.observe(&usage(used, total), total as i64);
        assert_eq!(
            [1, 9, 9, 9, 9, 9].map(|used| observe(used, 10)),
            [false, true, true, false, true, false]
        );
        assert!(observe(19, 20));
    }

    #[test]
    fn condition_is_written_once_for_each_size() {
        let mut claim = json!({"metadata": {"annotations": {AUTO_EXPAND: "true"}}, "status": {}});
        // Returns the number of conditions if there is a write.
        let mut check = |request: u64, capacity: u64, used: u64| {
            claim["spec"] = json!({"resources": {"requests": {"storage": request.to_string()}}});
            claim["status"]["capacity"] = json!({"storage": capacity.to_string()});
            let typed = from_value(claim.clone()).unwrap();
            let patch = status_patch(&typed, &usage(used, capacity), Timestamp::UNIX_EPOCH)?;
            claim["status"]["conditions"] = patch["status"]["conditions"].clone();
            claim["status"]["conditions"].as_array().map(Vec::len)
        };
        assert_eq!(check(100, 100, 10), None);
        assert_eq!(check(100, 100, 70), Some(1));
        assert_eq!(check(100, 100, 90), None);
        assert_eq!(check(200, 100, 95), None, "the expansion is in progress");
        assert_eq!(check(200, 200, 150), Some(1));
        assert_eq!(check(400, 400, 150), Some(0));
    }
}
