//! Usage of the volumes of claims, and the warning that a volume is nearly full.

use api_typed::observation;

/// Percentage of bytes or inodes from which a volume is reported as nearly full.
const NEARLY_FULL_PERCENT: u64 = 85;

/// Usage of one resource of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// Size. It may include a reserve that is neither used nor available.
    pub total: u64,
    /// Used part.
    pub used: u64,
    /// Part that containers can still use.
    pub available: u64,
}

/// Usage of a volume, as far as its driver knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeUsage {
    /// Usage of the space, in bytes. `None` if it is unknown.
    pub bytes: Option<Amount>,
    /// Usage of the inodes. `None` if it is unknown.
    pub inodes: Option<Amount>,
}

impl VolumeUsage {
    /// Converts the usage to an observation of the pod's volume `name`. Returns `None` if the size
    /// of the volume is unknown.
    pub fn observed(&self, name: &str) -> Option<observation::VolumeUsage> {
        let Amount {
            total,
            used,
            available,
        } = self.bytes.filter(|bytes| bytes.total > 0)?;
        Some(observation::VolumeUsage {
            name: name.to_owned(),
            used_bytes: used,
            available_bytes: available,
            capacity_bytes: total,
            // A file system without a limit, such as Btrfs, reports zero for all.
            free_inodes: self
                .inodes
                .filter(|inodes| inodes.total > 0)
                .map(|inodes| inodes.available),
        })
    }

    /// Returns the message of an event if the volume is nearly full.
    pub fn warning(&self) -> Option<String> {
        nearly_full_message("space", self.bytes)
            .or_else(|| nearly_full_message("inodes", self.inodes))
    }
}

fn nearly_full_message(resource: &str, amount: Option<Amount>) -> Option<String> {
    let amount = amount?;
    let usable = amount.used.saturating_add(amount.available);
    let percent = amount.used.saturating_mul(100).checked_div(usable)?;
    if percent < NEARLY_FULL_PERCENT {
        return None;
    }

    // A thin volume cannot use its whole size if the disk is short of space.
    let is_limited_by_disk = usable < amount.total / 10 * 9;
    let advice = if is_limited_by_disk {
        "delete files, or free space on the disk of its node"
    } else {
        "delete files, or request more storage"
    };
    Some(format!(
        "The volume uses {percent}% of its {resource}; {advice}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amount(used: u64, available: u64) -> Option<Amount> {
        Some(Amount {
            total: 1000,
            used,
            available,
        })
    }

    #[test]
    fn unlimited_inodes_are_not_used_up() {
        let usage = VolumeUsage {
            bytes: amount(1, 2),
            inodes: Some(Amount::default()),
        }
        .observed("data")
        .unwrap();
        assert_eq!(
            (usage.used_bytes, usage.available_bytes, usage.free_inodes),
            (1, 2, None)
        );
    }

    #[test]
    fn warning_begins_at_85_percent_of_what_containers_can_use() {
        let warning = |bytes, inodes| VolumeUsage { bytes, inodes }.warning().unwrap_or_default();
        assert_eq!(warning(amount(84, 16), amount(0, 0)), "");
        assert!(warning(amount(85, 15), None).contains("85% of its space"));
        assert!(warning(amount(1, 99), amount(10, 0)).contains("100% of its inodes"));
        assert!(warning(amount(500, 1), None).ends_with("free space on the disk of its node"));
        assert!(warning(amount(970, 10), None).ends_with("request more storage"));
    }
}
