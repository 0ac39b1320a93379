//! Usage of the volumes of claims, with the kubelet's metric names.

use std::collections::BTreeMap;

use api_typed::object::ObjectKey;
use metrics::{Labels, Snapshot};
use nodeagent_core::volume::usage::VolumeUsage;

/// Metric with one series for each claim.
struct Metric {
    /// Name without the prefix `kubelet_volume_stats_`.
    name: &'static str,
    help: &'static str,
    /// Returns the value, or `None` if the driver does not report it.
    value: fn(&VolumeUsage) -> Option<u64>,
}

const METRICS: [Metric; 6] = [
    Metric {
        name: "available_bytes",
        help: "Number of available bytes in the volume",
        value: |usage| Some(usage.bytes?.available),
    },
    Metric {
        name: "capacity_bytes",
        help: "Capacity in bytes of the volume",
        value: |usage| Some(usage.bytes?.total),
    },
    Metric {
        name: "inodes",
        help: "Maximum number of inodes in the volume",
        value: |usage| Some(usage.inodes?.total),
    },
    Metric {
        name: "inodes_free",
        help: "Number of free inodes in the volume",
        value: |usage| Some(usage.inodes?.available),
    },
    Metric {
        name: "inodes_used",
        help: "Number of used inodes in the volume",
        value: |usage| Some(usage.inodes?.used),
    },
    Metric {
        name: "used_bytes",
        help: "Number of used bytes in the volume",
        value: |usage| Some(usage.bytes?.used),
    },
];

/// Returns the metrics `kubelet_volume_stats_*` of claims in the Prometheus text format.
pub(crate) fn render(claims: &BTreeMap<ObjectKey, VolumeUsage>) -> String {
    let mut snapshot = Snapshot::default();
    for Metric { name, help, value } in METRICS {
        let series = claims.iter().filter_map(|(claim, usage)| {
            let labels = Labels::new([
                ("namespace", &claim.namespace),
                ("persistentvolumeclaim", &claim.name),
            ]);
            Some((labels, value(usage)? as f64))
        });
        snapshot.add(&format!("kubelet_volume_stats_{name}"), help, series);
    }
    snapshot.text()
}

#[cfg(test)]
mod tests {
    use nodeagent_core::volume::usage::Amount;

    use super::*;

    #[test]
    fn unknown_values_are_left_out() {
        let usage = VolumeUsage {
            bytes: Some(Amount {
                total: 10,
                used: 7,
                available: 3,
            }),
            inodes: None,
        };
        let text = render(&[(ObjectKey::new("shop", "db"), usage)].into());
        assert!(
            text.ends_with("_used_bytes{namespace=\"shop\",persistentvolumeclaim=\"db\"} 7\n"),
            "{text}"
        );
        assert!(!text.contains("kubelet_volume_stats_inodes{"));
    }
}
