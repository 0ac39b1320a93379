//! Stops all pods of a node, when its host shuts down or its local cluster stops.

use std::time::Duration;

use cri::ContainerState;
use nodeagent_core::lifecycle::{NodeStopReason, PodEvent, PodStateMachine};
use nodeagent_core::node_shutdown::{shutdown_groups, shutdown_priority};
use nodeagent_core::pod;

use crate::context::retry_until_listed;
use crate::node_status;
use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;

/// How often the agent checks whether the pods have stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Additional time for a group of pods. The last containers are killed at the end of the grace
/// period.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time to wait until the API server has the last status of the node and its pods.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

// === impl PodManager ===

impl PodManager {
    /// Stops all pods with their grace period: first the regular ones, then the critical ones.
    pub(crate) async fn stop_all(&self, reason: NodeStopReason) {
        let workers: Vec<PodHandle> = self.workers().values().cloned().collect();
        let periods = self.node.config.shutdown_grace_periods;

        let stop_orphans = self.stop_orphans(periods.total.saturating_sub(periods.critical));
        let stop_pods = async {
            for (grace, group) in shutdown_groups(
                workers.clone(),
                |worker| shutdown_priority(&worker.pod()),
                periods,
            ) {
                for worker in &group {
                    worker.send(PodEvent::NodeStopping { reason, grace });
                }
                let stopped = || group.iter().all(|worker| is_done(&worker.state_machine()));
                if !wait_until(stopped, grace + KILL_TIMEOUT).await {
                    tracing::warn!("some pods did not stop within their grace period");
                }
            }
        };

        let report_node_status = async {
            if reason == NodeStopReason::HostShutdown {
                let report = node_status::report_now(&self.node);
                if tokio::time::timeout(REPORT_TIMEOUT, report).await.is_err() {
                    tracing::debug!("cannot report the shutdown in time; stopping anyway");
                }
            }
        };
        tokio::join!(stop_pods, stop_orphans, report_node_status);

        // Give the workers time to report the last status.
        let reported = || {
            workers
                .iter()
                .all(|worker| worker.state_machine().is_reported())
        };
        if !wait_until(reported, REPORT_TIMEOUT).await {
            tracing::warn!("the API server does not know the last status of some pods");
        }
    }

    /// Stops the containers of pods that the agent does not know, because it has not reached an API
    /// server yet.
    async fn stop_orphans(&self, grace: Duration) {
        let listed = tokio::time::timeout(
            grace,
            retry_until_listed(|| self.node.runtime.list_containers()),
        )
        .await;
        let Ok(containers) = listed else {
            tracing::warn!(
                "cannot stop the containers of unknown pods: the runtime does not list them"
            );
            return;
        };

        let mut stops = Vec::new();
        for container in &containers {
            let uid = container.labels.get(pod::LABEL_POD_UID);
            let is_orphan = uid.is_some_and(|uid| !self.workers().contains_key(uid));
            if is_orphan && matches!(container.state, ContainerState::Running { .. }) {
                stops.push(self.node.runtime.stop_container(&container.id, grace));
            }
        }

        for outcome in futures::future::join_all(stops).await {
            if let Err(error) = outcome {
                tracing::warn!(%error, "cannot stop a container");
            }
        }
    }
}

/// Returns whether a pod has stopped and released its volumes. The release needs the pods of the
/// volume drivers, so the next group must wait for it.
fn is_done(pod: &PodStateMachine) -> bool {
    pod.is_stopped() && !pod.awaits_volume_release()
}

/// Waits until a condition is true. Returns `false` after the timeout.
async fn wait_until(condition: impl Fn() -> bool, timeout: Duration) -> bool {
    let wait = async {
        while !condition() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(timeout, wait).await.is_ok()
}
