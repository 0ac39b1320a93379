//! Graceful node shutdown: the order in which a node stops its pods, and how long each may take.
//! <https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/>

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::pod;

/// Priority of the class `system-cluster-critical`. Pods with this or a higher priority are
/// critical.
const SYSTEM_CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Time that the pods of a node have when the node stops, as in the kubelet's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownGracePeriods {
    /// Time for all pods (`shutdownGracePeriod`).
    pub total: Duration,
    /// Part of `total` that is reserved for critical pods (`shutdownGracePeriodCriticalPods`).
    pub critical: Duration,
}

impl Default for ShutdownGracePeriods {
    fn default() -> Self {
        Self {
            total: Duration::from_secs(300),
            critical: Duration::from_secs(10),
        }
    }
}

/// Divides pods into groups that are stopped one after the other: regular pods, then critical ones.
/// Each group has the time since the start of the shutdown at which its pods are killed, so
/// critical pods also get the time that regular pods leave. Groups without pods are left out.
pub fn shutdown_groups<T>(
    pods: Vec<T>,
    priority: impl Fn(&T) -> i32,
    periods: ShutdownGracePeriods,
) -> Vec<(Duration, Vec<T>)> {
    let (critical, regular): (Vec<T>, Vec<T>) = pods
        .into_iter()
        .partition(|pod| priority(pod) >= SYSTEM_CRITICAL_PRIORITY);
    let reserved = if critical.is_empty() {
        Duration::ZERO
    } else {
        periods.critical
    };
    let groups = [
        (periods.total.saturating_sub(reserved), regular),
        (periods.total, critical),
    ];
    groups
        .into_iter()
        .filter(|(_, pods)| !pods.is_empty())
        .collect()
}

/// Returns the priority by which a pod is stopped. A pod that registers a plugin stops with the
/// critical ones, because the others need it to release their volumes.
pub fn shutdown_priority(pod: &Pod) -> i32 {
    let mut host_paths = pod::spec(pod)
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.host_path.as_ref());
    let is_plugin = host_paths
        .any(|source| source.path.trim_end_matches('/') == "/var/lib/kubelet/plugins_registry");
    if is_plugin {
        SYSTEM_CRITICAL_PRIORITY
    } else {
        priority(pod)
    }
}

/// Returns whether a pod is critical. Such a pod is never evicted, and is admitted under node
/// pressure.
pub fn is_critical(pod: &Pod) -> bool {
    priority(pod) >= SYSTEM_CRITICAL_PRIORITY
}

/// Returns `spec.priority`.
pub fn priority(pod: &Pod) -> i32 {
    pod::spec(pod).priority.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drivers_stop_after_regular_pods() {
        let priority_with = |path: &str| {
            let spec = serde_json::json!({"containers": [], "volumes": [{"name": "v", "hostPath": {"path": path}}]});
            shutdown_priority(&Pod {
                spec: serde_json::from_value(spec).unwrap(),
                ..Pod::default()
            })
        };
        assert_eq!(
            ["/var/lib/kubelet/plugins_registry/", "/var/log"].map(priority_with),
            [SYSTEM_CRITICAL_PRIORITY, 0]
        );
    }

    #[test]
    fn critical_pods_are_stopped_last() {
        let seconds = Duration::from_secs;
        let check = |pods: &[i32], total: u64, critical: u64, expected: &[(u64, &[i32])]| {
            let periods = ShutdownGracePeriods {
                total: seconds(total),
                critical: seconds(critical),
            };
            let groups = shutdown_groups(pods.to_vec(), |priority| *priority, periods);
            let expected: Vec<_> = expected
                .iter()
                .map(|(grace, pods)| (seconds(*grace), pods.to_vec()))
                .collect();
            assert_eq!(groups, expected);
        };
        let node_critical = SYSTEM_CRITICAL_PRIORITY + 1000;
        check(
            &[node_critical, 0, 1000],
            30,
            10,
            &[(20, &[0, 1000]), (30, &[node_critical])],
        );
        check(
            &[SYSTEM_CRITICAL_PRIORITY],
            30,
            10,
            &[(30, &[SYSTEM_CRITICAL_PRIORITY])],
        );
        check(&[0], 5, 10, &[(5, &[0])]);
        check(&[], 30, 10, &[]);
    }
}
