//! Usage of the volumes of claims, with the kubelet's metric names.

use std::collections::BTreeMap;

use api_typed::object::ObjectKey;
use metrics::{Labels, Snapshot};
use nodeagent_core::volume::usage::VolumeUsage;

/// Name and description of a metric, and the function that returns its value.
type Metric = (&'static str, &'static str, fn(&VolumeUsage) -> Option<u64>);

const METRICS: [Metric; 6] = [
    (
        "available_bytes",
        "Number of available bytes in the volume",
        |it| Some(it.bytes?.available),
    ),
    ("capacity_bytes", "Capacity in bytes of the volume", |it| {
        Some(it.bytes?.total)
    }),
    ("inodes", "Maximum number of inodes in the volume", |it| {
        Some(it.inodes?.total)
    }),
    ("inodes_free", "Number of free inodes in the volume", |it| {
        Some(it.inodes?.available)
    }),
    ("inodes_used", "Number of used inodes in the volume", |it| {
        Some(it.inodes?.used)
    }),
    ("used_bytes", "Number of used bytes in the volume", |it| {
        Some(it.bytes?.used)
    }),
];

/// Returns the metrics `kubelet_volume_stats_*` of claims in the Prometheus text format.
pub(crate) fn render(claims: &BTreeMap<ObjectKey, VolumeUsage>) -> String {
    let mut snapshot = Snapshot::default();
    for (name, help, value) in METRICS {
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
