//! Metrics of the kubelet API, which are read at the time of a scrape. Each function returns the
//! Prometheus text format.

pub(crate) mod cadvisor;
pub(crate) mod pod_starts;
pub(crate) mod probes;
pub(crate) mod resource;
pub(crate) mod volumes;

use metrics::{Labels, Snapshot};

/// Returns the kubelet's metrics for a node with these numbers of pods and containers.
pub(crate) fn kubelet(node: &str, pods: usize, containers: usize) -> String {
    let mut snapshot = Snapshot::default();
    let name = [(Labels::new([("node", node)]), 1.0)];
    snapshot.add(
        "kubelet_node_name",
        "The node's name. The count is always 1.",
        name,
    );
    snapshot.add_value(
        "kubelet_running_pods",
        "Number of pods that have not terminated",
        pods as f64,
    );
    let running = [(
        Labels::new([("container_state", "running")]),
        containers as f64,
    )];
    snapshot.add(
        "kubelet_running_containers",
        "Number of containers currently running",
        running,
    );
    snapshot.text()
}

/// Returns `/metrics/slis`: the result of `/healthz`, whose only check is that the agent responds.
pub(crate) fn health() -> String {
    let mut snapshot = Snapshot::default();
    let ping = Labels::new([("name", "ping"), ("type", "healthz")]);
    snapshot.add(
        "kubernetes_healthcheck",
        "Result of a health check",
        [(ping, 1.0)],
    );
    snapshot.text()
}
