//! Metrics about the checks and the damage of replicated volumes.

use api_typed::volume_integrity::Integrity;
use metrics::{Labels, Snapshot};

/// Adds the metrics of the volumes of which this node is the primary.
pub(super) fn add(snapshot: &mut Snapshot, volumes: &[(&str, Integrity)]) {
    let mut checked_at = Vec::new();
    let mut damaged_bytes = Vec::new();
    let mut halted = Vec::new();
    for (name, integrity) in volumes {
        let volume = ("persistentvolume", *name);
        if let Some(time) = integrity.checked_at {
            checked_at.push((Labels::new([volume]), time.as_second() as f64));
        }
        halted.push((Labels::new([volume]), f64::from(integrity.halt.is_some())));

        for (label, is_repaired) in [("false", false), ("true", true)] {
            let bytes: u64 = integrity
                .damage
                .iter()
                .filter(|damage| damage.is_repaired == is_repaired)
                .map(|damage| damage.bytes)
                .sum();
            damaged_bytes.push((Labels::new([volume, ("repaired", label)]), bytes as f64));
        }
    }

    snapshot.add(
        "orlop_volume_last_check_timestamp_seconds",
        "End of the last full check of a volume and its replica",
        checked_at,
    );
    snapshot.add(
        "orlop_volume_damaged_bytes",
        "Damage that checks have found in a volume or its replica; a repair counts for a day",
        damaged_bytes,
    );
    snapshot.add(
        "orlop_volume_replication_halted",
        "Whether a volume is not copied, because that could destroy its last good copy",
        halted,
    );
}
