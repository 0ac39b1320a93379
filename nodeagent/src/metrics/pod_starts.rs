//! Numbers of started pods and of their errors, with the names of the kubelet.

use k8s_openapi::api::core::v1::Pod;
use metrics::Snapshot;
use nodeagent_core::lifecycle::PodEvent;
use nodeagent_core::pod;

/// Counters of one node.
#[derive(Debug, Default)]
pub(crate) struct PodStartMetrics {
    started: u32,
    sandbox_errors: u32,
    user_namespaced: u32,
    user_namespaced_errors: u32,
}

impl PodStartMetrics {
    /// Counts the result of an action.
    pub(crate) fn count(&mut self, pod: &Pod, event: &PodEvent) {
        let is_sandbox = matches!(event, PodEvent::SandboxStarted(_));
        let is_error = match event {
            PodEvent::SandboxStarted(outcome) => outcome.is_err(),
            PodEvent::Created { outcome, .. } => outcome.is_err(),
            PodEvent::Started { outcome, .. } => outcome.is_err(),
            _ => return,
        };

        if is_sandbox {
            self.started = self.started.wrapping_add(1);
            if is_error {
                self.sandbox_errors = self.sandbox_errors.wrapping_add(1);
            }
        }

        if pod::spec(pod).host_users == Some(false) {
            if is_sandbox {
                self.user_namespaced = self.user_namespaced.wrapping_add(1);
            }
            if is_error {
                self.user_namespaced_errors = self.user_namespaced_errors.wrapping_add(1);
            }
        }
    }

    /// Returns the counters in the Prometheus text format.
    pub(crate) fn render(&self) -> String {
        let mut snapshot = Snapshot::default();
        for (name, help, value) in [
            (
                "kubelet_started_pods_total",
                "Attempts to create a sandbox",
                self.started,
            ),
            (
                "kubelet_started_pods_errors_total",
                "Failures to create a sandbox",
                self.sandbox_errors,
            ),
            (
                "kubelet_started_user_namespaced_pods_total",
                "Attempts to create a sandbox with a user namespace",
                self.user_namespaced,
            ),
            (
                "kubelet_started_user_namespaced_pods_errors_total",
                "Failures to start a sandbox or container with a user namespace",
                self.user_namespaced_errors,
            ),
        ] {
            snapshot.add_value(name, help, f64::from(value));
        }
        snapshot.text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_container_counts_only_with_a_user_namespace() {
        let mut counters = PodStartMetrics::default();
        for host_users in [true, false] {
            let pod: Pod = serde_json::from_value(
                serde_json::json!({"spec": {"containers": [], "hostUsers": host_users}}),
            )
            .unwrap();
            let outcome = Err(cri::RuntimeError::Start(String::new()));
            counters.count(
                &pod,
                &PodEvent::Started {
                    container: "a".into(),
                    outcome,
                },
            );
        }
        assert_eq!(
            (counters.sandbox_errors, counters.user_namespaced_errors),
            (0, 1)
        );
    }
}
