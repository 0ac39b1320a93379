//! Resource usage of a node and its containers, for `/stats/summary` and `/metrics/resource`.

mod throttling;

use std::collections::BTreeMap;
use std::time::Duration;

use api_typed::observation::ContainerUsage;
use jiff::Timestamp;
use serde_json::{Value, json};

use cri::metrics::CgroupMetrics;
use cri::{ContainerId, ContainerStats, CpuPeriods, NodeStats};

use self::throttling::Throttling;

/// Minimum time between two samples to compute rates.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);

/// Collects usage samples and computes rates from the last two.
#[derive(Clone, Debug, Default)]
pub struct StatsCollector {
    /// Time between the last two samples.
    window: Duration,
    /// Latest sample, with its monotonic time.
    last: Option<(Duration, StatsSample)>,
    /// CPU usage in nanocores. The key `None` stands for the whole node.
    rates: BTreeMap<Option<ContainerId>, u64>,
    throttling: Throttling,
}

/// Cumulative usage at one time.
#[derive(Clone, Debug, Default)]
pub struct StatsSample {
    /// Time of the sample.
    pub at: Timestamp,
    /// Usage of the whole node.
    pub node: NodeStats,
    /// Usage of each container.
    pub containers: Vec<ContainerStats>,
}

/// Pod and name of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerRef {
    /// `metadata.namespace` of the pod.
    pub namespace: String,
    /// `metadata.name` of the pod.
    pub pod: String,
    /// `metadata.uid` of the pod.
    pub uid: String,
    /// `name` in the pod's spec.
    pub container: String,
}

/// Pods and names of containers. Stats of unknown containers are left out.
pub type ContainerRefs = BTreeMap<ContainerId, ContainerRef>;

// === impl StatsCollector ===

impl StatsCollector {
    /// Adds a sample. `uptime` is a monotonic clock.
    pub fn add_sample(&mut self, uptime: Duration, sample: StatsSample) {
        if let Some((last_uptime, last)) = &self.last {
            let window = uptime.saturating_sub(*last_uptime);
            if window < MIN_RATE_WINDOW {
                return;
            }
            self.window = window;
            self.rates = cpu_rates(last, &sample, window);
        }

        self.throttling.add_sample(uptime, &sample.containers);
        self.last = Some((uptime, sample));
    }

    /// Returns `/stats/summary` in the kubelet's format, plus the time window of the rates.
    pub fn summary(&self, node: &str, owners: &ContainerRefs) -> Value {
        let Some((_, sample)) = &self.last else {
            return json!({"node": {"nodeName": node}, "pods": []});
        };

        let at = sample.at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let stats =
            |id: Option<&ContainerId>, cpu: Duration, [working_set, usage, rss]: [u64; 3]| {
                let total = u64::try_from(cpu.as_nanos()).unwrap_or(u64::MAX);
                let mut stats = json!({
                    "cpu": {"time": at, "usageCoreNanoSeconds": total},
                    "memory": {
                        "time": at,
                        "workingSetBytes": working_set,
                        "usageBytes": usage,
                        "rssBytes": rss,
                    },
                });
                if let Some(rate) = self.rates.get(&id.cloned()) {
                    stats["cpu"]["usageNanoCores"] = (*rate).into();
                }
                stats
            };

        let host = &sample.node;
        let memory = [
            host.memory_working_set_bytes,
            host.memory_usage_bytes,
            host.memory_rss_bytes,
        ];
        let mut node_stats = stats(None, host.cpu_usage, memory);
        node_stats["nodeName"] = node.into();

        let mut pods: BTreeMap<&str, Value> = BTreeMap::new();
        for container in &sample.containers {
            let Some(owner) = owners.get(&container.id) else {
                continue;
            };
            let pod = pods.entry(&owner.uid).or_insert_with(|| {
                json!({
                    "podRef": {"name": owner.pod, "namespace": owner.namespace, "uid": owner.uid},
                    "containers": [],
                })
            });
            let memory = [
                container.memory_working_set_bytes,
                container.memory_usage_bytes,
                container.memory_rss_bytes,
            ];
            let mut entry = stats(Some(&container.id), container.cpu_usage, memory);
            entry["name"] = owner.container.clone().into();
            if let Some(containers) = pod["containers"].as_array_mut() {
                containers.push(entry);
            }
        }

        let pods: Vec<_> = pods.into_values().collect();
        json!({"windowSeconds": self.window.as_secs_f64(), "node": node_stats, "pods": pods})
    }

    /// Returns the usage of the container `name`, given its current metrics.
    pub fn usage(&self, id: &ContainerId, name: &str, metrics: &CgroupMetrics) -> ContainerUsage {
        let limit = metrics.cpu_limit.as_ref();
        let periods = limit.map(|limit| CpuPeriods {
            total: limit.periods,
            throttled: limit.throttled_periods,
        });
        // The counters of a cgroup that cannot be read are zero, and must not be reported.
        let is_measured = metrics.memory_usage > 0;

        ContainerUsage {
            name: name.to_owned(),
            cpu_millis: self
                .rates
                .get(&Some(id.clone()))
                .map(|nanocores| nanocores / 1_000_000),
            throttled_percent: periods.and_then(|periods| self.throttling.percent(id, periods)),
            working_set_bytes: is_measured.then_some(metrics.memory_working_set),
            oom_kills: is_measured.then_some(metrics.oom_kills),
        }
    }

    /// Returns the latest sample.
    pub fn latest(&self) -> Option<&StatsSample> {
        self.last.as_ref().map(|(_, sample)| sample)
    }
}

/// Returns the CPU usage in nanocores between two samples that are `window` apart.
fn cpu_rates(
    previous: &StatsSample,
    current: &StatsSample,
    window: Duration,
) -> BTreeMap<Option<ContainerId>, u64> {
    let previous_totals: BTreeMap<_, _> = cpu_totals(previous).collect();
    let mut rates = BTreeMap::new();
    for (id, total) in cpu_totals(current) {
        // A new container has no rate yet, and neither has a counter that was reset.
        if let Some(previous_total) = previous_totals.get(&id)
            && let Some(used) = total.checked_sub(*previous_total)
        {
            let rate = used.as_nanos().saturating_mul(1_000_000_000) / window.as_nanos().max(1);
            rates.insert(id.cloned(), u64::try_from(rate).unwrap_or(u64::MAX));
        }
    }
    rates
}

/// Returns the cumulative CPU time of the node (`None`) and of each container.
fn cpu_totals(sample: &StatsSample) -> impl Iterator<Item = (Option<&ContainerId>, Duration)> {
    let containers = sample
        .containers
        .iter()
        .map(|stats| (Some(&stats.id), stats.cpu_usage));
    std::iter::once((None, sample.node.cpu_usage)).chain(containers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: &str, node: u64, containers: &[(&str, u64)]) -> StatsSample {
        let container = |(id, cpu): &(&str, u64)| ContainerStats {
            id: ContainerId((*id).to_owned()),
            cpu_usage: Duration::from_millis(*cpu),
            cpu_throttled: Duration::ZERO,
            cpu_periods: CpuPeriods::default(),
            memory_working_set_bytes: 4096,
            memory_usage_bytes: 8192,
            memory_rss_bytes: 2048,
        };
        StatsSample {
            at: at.parse().expect("a time"),
            node: NodeStats {
                cpu_usage: Duration::from_millis(node),
                memory_working_set_bytes: 8192,
                ..NodeStats::default()
            },
            containers: containers.iter().map(container).collect(),
        }
    }

    fn owners(ids: &[&str]) -> ContainerRefs {
        let owner = |id: &&str| {
            let owner = ContainerRef {
                namespace: "d".into(),
                pod: "p".into(),
                uid: "u".into(),
                container: (*id).to_owned(),
            };
            (ContainerId((*id).to_owned()), owner)
        };
        ids.iter().map(owner).collect()
    }

    #[test]
    fn rates_need_two_samples() {
        let mut collector = StatsCollector::default();
        assert_eq!(
            collector.summary("n", &owners(&[])),
            json!({"node": {"nodeName": "n"}, "pods": []})
        );
        collector.add_sample(
            Duration::from_secs(100),
            sample("2026-01-01T00:00:00Z", 1000, &[("a", 10)]),
        );
        let first = collector.summary("n", &owners(&["a"]));
        assert!(
            first["node"]["cpu"].get("usageNanoCores").is_none(),
            "{first}"
        );
        // Too soon after the first sample.
        collector.add_sample(
            Duration::from_millis(100_500),
            sample("2026-01-01T00:00:01Z", 9000, &[]),
        );
        collector.add_sample(
            Duration::from_secs(110),
            sample(
                "2026-01-01T00:00:10Z",
                6000,
                &[("a", 1010), ("b", 7), ("unknown", 1)],
            ),
        );
        let summary = collector.summary("n", &owners(&["a", "b"]));
        assert_eq!(
            (
                &summary["windowSeconds"],
                &summary["node"]["cpu"]["usageNanoCores"]
            ),
            (&json!(10.0), &json!(500_000_000))
        );
        let containers = &summary["pods"][0]["containers"];
        assert_eq!(containers.as_array().map(Vec::len), Some(2), "{summary}");
        assert_eq!(containers[0]["cpu"]["usageNanoCores"], 100_000_000);
        assert!(
            containers[1]["cpu"].get("usageNanoCores").is_none(),
            "{summary}"
        );
        let memory = ["workingSetBytes", "usageBytes", "rssBytes"]
            .map(|name| &containers[1]["memory"][name]);
        assert_eq!(memory, [4096, 8192, 2048]);
    }

    #[test]
    fn decreasing_total_gives_no_rate() {
        let mut collector = StatsCollector::default();
        collector.add_sample(
            Duration::from_secs(1),
            sample("2026-01-01T00:00:00Z", 1000, &[("a", 500)]),
        );
        collector.add_sample(
            Duration::from_secs(11),
            sample("2026-01-01T00:00:10Z", 2000, &[("a", 20)]),
        );
        let summary = collector.summary("n", &owners(&["a"]));
        assert!(
            summary["pods"][0]["containers"][0]["cpu"]
                .get("usageNanoCores")
                .is_none(),
            "{summary}"
        );
    }
}
