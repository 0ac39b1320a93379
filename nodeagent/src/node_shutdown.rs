//! Stops all pods of a node, when its host shuts down or its local cluster stops.

use std::time::{Duration, Instant};

use api_typed::shared_volume::is_server;
use cri::ContainerState;
use nodeagent_core::lifecycle::{NodeStopReason, PodEvent, PodStateMachine};
use nodeagent_core::node_shutdown::{shutdown_groups, shutdown_priority};
use nodeagent_core::pod;

use crate::context::retry_until_listed;
use crate::node_status;
use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;

/// First interval at which the agent checks whether the pods have stopped. It then doubles.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Longest interval between such checks.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time that a runtime or a volume driver can delay the shutdown by not answering.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Additional time for a group of pods. The last containers are killed at the end of the grace
/// period.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time to wait until the API server has the last status of the node and its pods.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Grace period of the server of a shared volume, which waits for all the time that it gets. The
/// server is critical, so its regular clients on this node have already stopped.
const NFS_SERVER_GRACE: Duration = Duration::from_secs(10);

// === impl PodManager ===

impl PodManager {
    /// Stops all pods with their grace period: first the regular ones, then the critical ones.
    pub(crate) async fn stop_all(&self, reason: NodeStopReason) {
        let workers: Vec<PodHandle> = self.workers().values().cloned().collect();
        let periods = self.node.config.shutdown_grace_periods;

        let started_at = Instant::now();
        let stop_orphans = self.stop_orphans(periods.total);
        let stop_pods = async {
            let priority = |worker: &PodHandle| shutdown_priority(&worker.pod());
            for (deadline, group) in shutdown_groups(workers.clone(), priority, periods) {
                // An earlier group that overran does not shorten the reserved time.
                let remaining = deadline.saturating_sub(started_at.elapsed());
                let limit = remaining.max(periods.critical.min(deadline));
                stop_group(&group, reason, limit).await;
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
    async fn stop_orphans(&self, limit: Duration) {
        let listed = tokio::time::timeout(
            limit.min(ANSWER_TIMEOUT),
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
                let grace = pod::labelled_grace_period(container).min(limit);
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

/// Stops pods at the same time, each with its own grace period up to `limit`, and waits for them.
async fn stop_group(group: &[PodHandle], reason: NodeStopReason, limit: Duration) {
    let mut longest = Duration::ZERO;
    for worker in group {
        let pod = worker.pod();
        if is_server(&pod) {
            let grace = limit.min(NFS_SERVER_GRACE);
            longest = longest.max(grace);
            worker.send(PodEvent::NodeStopping { reason, grace });
            continue;
        }

        let declared = pod::termination_grace_period(&pod);
        if declared > limit + Duration::from_secs(1) {
            tracing::warn!(
                pod = %pod::full_name(&pod),
                "the pod gets only {limit:.0?} of its grace period; raise --shutdown-grace-period"
            );
        }
        longest = longest.max(declared);
        worker.send(PodEvent::NodeStopping {
            reason,
            grace: limit,
        });
    }

    let timeout = limit.min(longest.saturating_add(ANSWER_TIMEOUT)) + KILL_TIMEOUT;
    let stopped = || group.iter().all(|worker| is_done(&worker.state_machine()));
    if !wait_until(stopped, timeout).await {
        tracing::warn!("some pods did not stop within their grace period");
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
        let mut interval = MIN_POLL_INTERVAL;
        while !condition() {
            tokio::time::sleep(interval).await;
            interval = MAX_POLL_INTERVAL.min(interval * 2);
        }
    };
    tokio::time::timeout(timeout, wait).await.is_ok()
}
