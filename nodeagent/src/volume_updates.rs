//! Updates volumes as soon as their tokens, ClusterTrustBundles, certificates, drivers or
//! attachments change.

use std::sync::Arc;

use client::core::reflector::CacheChange;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::lifecycle::PodEvent;
use nodeagent_core::{pod, volume};

use crate::pod_manager::PodManager;

/// Updates the volumes with ClusterTrustBundles when a bundle changes. The watch starts when the
/// first pod uses a bundle.
pub(crate) async fn follow_trust_bundles(pods: Arc<PodManager>) {
    let mut changes = pods.node.trust_bundles.subscribe().await;
    while changes.next().await.is_some() {
        // One update covers all the changes that are already queued.
        while changes.try_next().is_some() {}
        update_volumes_where(&pods, uses_trust_bundles);
    }
}

/// Updates the volumes of a pod when its PodCertificateRequest is answered. The watch starts when
/// the first pod needs a certificate.
pub(crate) async fn follow_certificate_requests(pods: Arc<PodManager>) {
    let mut changes = pods.node.certificates.requests.subscribe().await;
    while let Some(change) = changes.next().await {
        if let CacheChange::Applied { new, .. } = change
            && new
                .status
                .as_ref()
                .is_some_and(|status| status.conditions.is_some())
            && let Some(handle) = pods.workers().get(&new.spec.pod_uid)
        {
            handle.send(PodEvent::VolumesOutdated);
        }
    }
}

/// Replaces all tokens when the clock of a server was set: for that server they have expired, or
/// are not valid yet.
pub(crate) async fn follow_server_clocks(pods: Arc<PodManager>) {
    let mut steps = pods.node.config.server_clock_steps.clone();
    while steps.changed().await.is_ok() {
        pods.node.tokens.forget_all();
        for handle in pods.workers().values() {
            handle.send(PodEvent::VolumesOutdated);
        }
    }

    // No further steps will be reported. Wait until the task is dropped.
    std::future::pending().await
}

/// Runs the volume manager, and ends the backoff of pods when a driver, an attachment or a local
/// volume appears. Updates the volumes of a pod when one of them needs to grow.
pub(crate) async fn follow_drivers(pods: Arc<PodManager>) {
    let volumes = &pods.node.volumes;
    let wake_pods = async {
        loop {
            volumes.became_available.notified().await;
            update_volumes_where(&pods, volume::uses_drivers);
        }
    };
    let expand = async {
        loop {
            for uid in volumes.wait_for_pods_with_full_volumes().await {
                if let Some(handle) = pods.workers().get(&uid) {
                    handle.send(PodEvent::VolumesOutdated);
                }
            }
        }
    };

    tokio::select! {
        () = expand => {}
        () = volumes.run() => {}
        () = wake_pods => {}
    }
}

/// Tells the worker of each affected pod to update its volumes.
fn update_volumes_where(pods: &PodManager, is_affected: fn(&Pod) -> bool) {
    for handle in pods.workers().values() {
        if is_affected(&handle.pod()) {
            handle.send(PodEvent::VolumesOutdated);
        }
    }
}

fn uses_trust_bundles(pod: &Pod) -> bool {
    let volumes = pod::spec(pod).volumes.iter().flatten();
    let mut sources = volumes
        .filter_map(|volume| volume.projected.as_ref()?.sources.as_ref())
        .flatten();
    sources.any(|source| source.cluster_trust_bundle.is_some())
}
