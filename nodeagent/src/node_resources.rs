//! Measures the usage of the whole node, and limits what its pods use together.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::heartbeat::NodeUsage;
use cri::{CgroupResources, ContainerRuntime};
use futures::future::BoxFuture;
use nodeagent_core::usage_window::{SAMPLE_INTERVAL, UsageWindow};
use tokio::sync::watch;

/// Interval at which a limit that the kernel has rejected is set again, as in the kubelet.
const LIMIT_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Sends the smoothed usage of the node periodically, or `None` while it is unknown. Runs until it
/// is dropped.
pub fn measure_usage(
    runtime: Arc<dyn ContainerRuntime>,
    usage: watch::Sender<Option<NodeUsage>>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut window = UsageWindow::default();
        let started_at = Instant::now();
        loop {
            let smoothed = match tokio::time::timeout(SAMPLE_INTERVAL, runtime.node_stats()).await {
                Ok(Ok(sample)) => window.add_sample(started_at.elapsed(), sample),
                // `housekeeping::collect_stats` makes the same request, and logs its error.
                Ok(Err(_)) => None,
                Err(error) => {
                    tracing::debug!(%error, "cannot measure the node; reporting no usage");
                    None
                }
            };
            usage.send_replace(smoothed);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    })
}

/// Sets the limits of all pods together. Retries, because a memory limit cannot be set until enough
/// pods are evicted.
pub(crate) async fn limit_pods(runtime: Arc<dyn ContainerRuntime>, limits: CgroupResources) {
    while let Err(error) = runtime.limit_pods(limits.clone()).await {
        tracing::warn!(%error, "cannot limit the pods to the allocatable resources, will retry");
        tokio::time::sleep(LIMIT_RETRY_INTERVAL).await;
    }
}
