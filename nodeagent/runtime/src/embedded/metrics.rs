//! Collects the metrics of the node, its sandboxes and its containers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cri::RuntimeError;
use cri::metrics::{CgroupMetrics, InterfaceMetrics, TrafficMetrics};

use super::{EmbeddedRuntime, blocking};

/// Location of the metrics of the node, a sandbox or a container.
struct MetricSource {
    /// Id of the sandbox or container. It is empty for the node.
    id: String,
    cgroup: String,
    /// Network namespace, if the source is a sandbox with its own network.
    netns: Option<PathBuf>,
}

impl EmbeddedRuntime {
    /// Returns the cgroup that provides the node's metrics. Nodes of `orlop up` share one host, so
    /// only their own cgroup is counted. A dedicated host reports the root cgroup.
    fn node_cgroup(&self) -> String {
        if self.config.netns.is_some() {
            self.config.cgroup_root.clone()
        } else {
            "/".to_owned()
        }
    }

    pub(super) async fn read_metrics(&self) -> Result<Vec<CgroupMetrics>, RuntimeError> {
        let sources = self.metric_sources();
        let cgroups = self.cgroups.clone();
        blocking(move || {
            let mut metrics = Vec::new();
            for MetricSource { id, cgroup, netns } in sources {
                metrics.push(CgroupMetrics {
                    id,
                    interfaces: netns.as_deref().map(read_interfaces).unwrap_or_default(),
                    ..cgroups.metrics(&cgroup)
                });
            }
            Ok(metrics)
        })
        .await
    }

    /// Lists the node, the ready sandboxes and the running containers.
    fn metric_sources(&self) -> Vec<MetricSource> {
        let mut sources = vec![MetricSource {
            id: String::new(),
            cgroup: self.node_cgroup(),
            netns: None,
        }];

        for sandbox in self.lock().sandboxes.values() {
            if !sandbox.ready {
                continue;
            }
            let netns = if sandbox.host_network {
                None
            } else {
                Some(self.paths.sandbox(&sandbox.id).join("ns/net"))
            };
            sources.push(MetricSource {
                id: sandbox.id.clone(),
                cgroup: sandbox.cgroup_path.clone(),
                netns,
            });
        }

        for (id, cgroup) in self.running_cgroups() {
            sources.push(MetricSource {
                id,
                cgroup,
                netns: None,
            });
        }
        sources
    }
}

/// Reads the traffic counters of the interfaces in a network namespace.
fn read_interfaces(netns: &Path) -> BTreeMap<String, InterfaceMetrics> {
    let read_table = || std::fs::read_to_string("/proc/thread-self/net/dev");
    match hostnet::netns::run_in(Some(netns), read_table).flatten() {
        Ok(table) => interfaces(&table),
        Err(error) => {
            // The sandbox may have been stopped in the meantime.
            tracing::debug!(?netns, %error, "cannot read network metrics; omitting them");
            BTreeMap::new()
        }
    }
}

/// Parses `/proc/net/dev`, without the loopback interface.
fn interfaces(table: &str) -> BTreeMap<String, InterfaceMetrics> {
    table.lines().filter_map(parse_interface).collect()
}

fn parse_interface(line: &str) -> Option<(String, InterfaceMetrics)> {
    let (name, columns) = line.trim().split_once(':')?;
    if name == "lo" {
        return None;
    }

    // Eight columns for received traffic are followed by the columns for transmitted traffic.
    let columns: Vec<u64> = columns
        .split_whitespace()
        .filter_map(|column| column.parse().ok())
        .collect();
    let traffic = |start: usize| {
        let &[bytes, packets, errors, dropped] = columns.get(start..)?.first_chunk()?;
        Some(TrafficMetrics {
            bytes,
            packets,
            errors,
            dropped,
        })
    };
    Some((
        name.to_owned(),
        InterfaceMetrics {
            received: traffic(0)?,
            transmitted: traffic(8)?,
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_read_by_interface() {
        let columns = "1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0";
        let found = interfaces(&format!(
            "Inter-| Receive\n    lo: {columns}\n  eth0: {columns}\n"
        ));
        assert_eq!(
            (
                found.len(),
                found["eth0"].received.dropped,
                found["eth0"].transmitted.bytes
            ),
            (1, 4, 5)
        );
    }
}
