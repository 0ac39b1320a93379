//! Collects the metrics of the node, its sandboxes and its containers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cri::RuntimeError;
use cri::metrics::{CgroupMetrics, InterfaceMetrics, TrafficMetrics};

use super::{EmbeddedRuntime, blocking};

impl EmbeddedRuntime {
    /// Returns the cgroup whose metrics are those of the node. Nodes of `orlop up` share one host, so only their own cgroup
    /// is counted. A dedicated host reports the root cgroup.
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
        let read = move |(id, cgroup, netns): (String, String, Option<PathBuf>)| {
            let read_table = || std::fs::read_to_string("/proc/thread-self/net/dev");
            // Fails if the sandbox was stopped in the meantime.
            let table = netns.and_then(|netns| {
                hostnet::netns::run_in(Some(&netns), read_table)
                    .flatten()
                    .ok()
            });
            CgroupMetrics {
                id,
                interfaces: interfaces(&table.unwrap_or_default()),
                ..cgroups.metrics(&cgroup)
            }
        };
        blocking(move || Ok(sources.into_iter().map(read).collect())).await
    }

    /// Returns id, cgroup and own network namespace of everything that has metrics.
    fn metric_sources(&self) -> Vec<(String, String, Option<PathBuf>)> {
        let mut sources = vec![(String::new(), self.node_cgroup(), None)];
        for sandbox in self
            .lock()
            .sandboxes
            .values()
            .filter(|sandbox| sandbox.ready)
        {
            let netns =
                (!sandbox.host_network).then(|| self.paths.sandbox(&sandbox.id).join("ns/net"));
            sources.push((sandbox.id.clone(), sandbox.cgroup_path.clone(), netns));
        }
        sources.extend(
            self.running_cgroups()
                .into_iter()
                .map(|(id, cgroup)| (id, cgroup, None)),
        );
        sources
    }
}

/// Parses `/proc/net/dev`, without the loopback interface.
fn interfaces(table: &str) -> BTreeMap<String, InterfaceMetrics> {
    let interface = |line: &str| {
        let (name, columns) = line
            .trim()
            .split_once(':')
            .filter(|(name, _)| *name != "lo")?;
        let columns: Vec<u64> = columns
            .split_whitespace()
            .filter_map(|it| it.parse().ok())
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
    };
    table.lines().filter_map(interface).collect()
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
