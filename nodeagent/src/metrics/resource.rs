//! `/metrics/resource`: CPU and memory of the node and its containers, for metrics-server.

use metrics::{Labels, Snapshot};
use nodeagent_core::stats::{ContainerRefs, StatsSample};

const CPU: &str = "Cumulative cpu time consumed in core-seconds";
const MEMORY: &str = "Current working set in bytes";

/// Returns a sample with the kubelet's metric names. metrics-server needs the timestamps to compute
/// rates.
pub(crate) fn render(sample: Option<&StatsSample>, owners: &ContainerRefs) -> String {
    let Some(StatsSample {
        at,
        node,
        containers,
    }) = sample
    else {
        return String::new();
    };

    let mut cpu = Vec::new();
    let mut memory = Vec::new();
    for stats in containers {
        let Some(owner) = owners.get(&stats.id) else {
            continue;
        };
        let labels = Labels::new([
            ("container", &owner.container),
            ("namespace", &owner.namespace),
            ("pod", &owner.pod),
        ]);
        cpu.push((labels.clone(), stats.cpu_usage.as_secs_f64()));
        memory.push((labels, stats.memory_working_set_bytes as f64));
    }

    let mut snapshot = Snapshot::default();
    snapshot.add("container_cpu_usage_seconds_total", CPU, cpu);
    snapshot.add("container_memory_working_set_bytes", MEMORY, memory);
    snapshot.add_value(
        "node_cpu_usage_seconds_total",
        CPU,
        node.cpu_usage.as_secs_f64(),
    );
    snapshot.add_value(
        "node_memory_working_set_bytes",
        MEMORY,
        node.memory_working_set_bytes as f64,
    );
    snapshot.text_with_timestamp(at.as_millisecond())
}

#[cfg(test)]
mod tests {
    use cri::ContainerStats;
    use nodeagent_core::stats::ContainerRef;
    use std::time::Duration;

    use cri::{ContainerId, NodeStats};

    use super::*;

    #[test]
    fn samples_have_timestamps_in_milliseconds() {
        let id = ContainerId("a".into());
        let cpu_usage = Duration::from_millis(500);
        let sample = StatsSample {
            at: "2026-01-01T00:00:00Z".parse().unwrap(),
            node: NodeStats {
                cpu_usage,
                memory_working_set_bytes: 8192,
                ..NodeStats::default()
            },
            containers: vec![ContainerStats {
                id: id.clone(),
                cpu_usage,
                cpu_throttled: Duration::ZERO,
                cpu_periods: Default::default(),
                memory_working_set_bytes: 4096,
                memory_usage_bytes: 8192,
                memory_rss_bytes: 2048,
            }],
        };
        let owner = ContainerRef {
            namespace: "d".into(),
            pod: "p".into(),
            uid: "u".into(),
            container: "a".into(),
        };
        let text = render(Some(&sample), &[(id, owner)].into());
        let expected = "# TYPE container_cpu_usage_seconds_total counter\n\
            container_cpu_usage_seconds_total{container=\"a\",namespace=\"d\",pod=\"p\"} 0.5 1767225600000\n";
        assert!(text.contains(expected), "{text}");
        assert!(
            text.contains("\nnode_memory_working_set_bytes 8192 1767225600000\n"),
            "{text}"
        );
    }
}
