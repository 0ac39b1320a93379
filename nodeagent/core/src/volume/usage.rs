//! Usage of the volumes of claims, as metrics and as a warning.

use std::collections::BTreeMap;

use client_core::object::ObjectKey;

/// Percentage of bytes or inodes from which a volume is reported as nearly full.
const NEARLY_FULL: u64 = 85;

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
    /// Space.
    pub bytes: Option<Amount>,
    /// Files.
    pub inodes: Option<Amount>,
}

/// Name and description of a metric, and the function that returns its value.
type Metric = (&'static str, &'static str, fn(&VolumeUsage) -> Option<u64>);

const METRICS: [Metric; 6] = [
    ("available_bytes", "Number of available bytes in the volume", |it| Some(it.bytes?.available)),
    ("capacity_bytes", "Capacity in bytes of the volume", |it| Some(it.bytes?.total)),
    ("inodes", "Maximum number of inodes in the volume", |it| Some(it.inodes?.total)),
    ("inodes_free", "Number of free inodes in the volume", |it| Some(it.inodes?.available)),
    ("inodes_used", "Number of used inodes in the volume", |it| Some(it.inodes?.used)),
    ("used_bytes", "Number of used bytes in the volume", |it| Some(it.bytes?.used)),
];

impl VolumeUsage {
    /// Returns the message of an event if the volume is nearly full.
    pub fn warning(&self) -> Option<String> {
        [("space", self.bytes), ("inodes", self.inodes)].into_iter().find_map(|(resource, amount)| {
            let Amount { used, available, .. } = amount?;
            let percent = used.saturating_mul(100).checked_div(used.saturating_add(available))?;
            (percent >= NEARLY_FULL).then(|| {
                format!("The volume uses {percent}% of its {resource}; delete files, or request more storage")
            })
        })
    }
}

/// Returns the metrics `kubelet_volume_stats_*` of claims in the Prometheus text format.
pub fn render(claims: &BTreeMap<ObjectKey, VolumeUsage>) -> String {
    let mut out = String::new();
    for (name, help, value) in METRICS.into_iter().filter(|_| !claims.is_empty()) {
        let name = format!("kubelet_volume_stats_{name}");
        out += &format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
        out.extend(claims.iter().filter_map(|(claim, usage)| {
            let labels = format!("namespace={:?},persistentvolumeclaim={:?}", claim.namespace, claim.name);
            Some(format!("{name}{{{labels}}} {}\n", value(usage)?))
        }));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amount(used: u64, available: u64) -> Option<Amount> {
        Some(Amount { total: 1000, used, available })
    }

    #[test]
    fn warning_begins_at_85_percent_of_what_containers_can_use() {
        let warning = |bytes, inodes| VolumeUsage { bytes, inodes }.warning().unwrap_or_default();
        assert_eq!(warning(amount(84, 16), amount(0, 0)), "");
        assert!(warning(amount(85, 15), None).contains("85% of its space"));
        assert!(warning(amount(1, 99), amount(10, 0)).contains("100% of its inodes"));
    }

    #[test]
    fn unknown_values_are_left_out() {
        let usage = VolumeUsage { bytes: amount(7, 3), inodes: None };
        let text = render(&[(ObjectKey::new("shop", "db"), usage)].into());
        assert!(text.ends_with("_used_bytes{namespace=\"shop\",persistentvolumeclaim=\"db\"} 7\n"), "{text}");
        assert!(!text.contains("kubelet_volume_stats_inodes{"));
    }
}
