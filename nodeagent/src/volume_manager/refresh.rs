//! Periodic work on the published volume of a claim: expansion and usage. Errors never keep the pod
//! from its data.

use std::time::Duration;

use api_typed::object::Object;
use api_typed::storage;
use client::core::event_correlator::EventType;
use client::core::writes::PatchType;
use client::params::Patch;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use nodeagent_core::volume::auto_expand::{self, CHECK_INTERVAL};
use nodeagent_core::volume::expansion::{self, Expansion, Progress};
use nodeagent_core::volume::usage::VolumeUsage;

use super::driver::{DriverError, Request};
use super::publish::{PodVolume, secret};
use super::{MountError, Published, VolumeManager, with_timeout};

/// Maximum time to measure a volume. The pod's other volumes are updated only afterwards.
const USAGE_TIMEOUT: Duration = Duration::from_secs(10);

impl VolumeManager {
    /// Expands the volume of a claim if that is due, measures it, and reports if it is nearly full.
    pub(super) async fn refresh(
        &self,
        pod_volume: PodVolume<'_>,
        published: &Published,
        claim: PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) {
        let Some(state) = &published.claim_state else {
            return;
        };

        self.refresh_snapshot_state(&claim, &published.request.volume)
            .await;

        let node_bytes = state.lock().bytes;
        let due_expansion = expansion::due(&claim, volume, node_bytes);
        if let Some(reason) = due_expansion {
            let outcome = self
                .expand(pod_volume, &published.request, &claim, volume, reason)
                .await;
            if outcome.is_ok() {
                state.lock().bytes = storage::capacity_bytes(volume);
            }
            self.record_expansion_events(pod_volume, &claim, volume, outcome);
        }

        let usage = match tokio::time::timeout(USAGE_TIMEOUT, self.measure(published)).await {
            Ok(Ok(usage)) => usage,
            failure => {
                tracing::debug!(
                    claim = %claim.key(),
                    ?failure,
                    "cannot measure the usage of a volume"
                );
                None
            }
        };
        state.lock().usage = usage;
        if let Some(message) = usage.and_then(|usage| usage.warning()) {
            self.recorder
                .event(&claim, EventType::Warning, "VolumeNearlyFull", message);
        }

        if api_typed::auto_expand::is_enabled(&claim) {
            state.lock().start_watching_fullness();
            self.auto_expand_requested.notify_one();
        } else {
            state.lock().stop_watching_fullness();
        }

        // After an expansion, `claim` is outdated, so leave the report to the next refresh.
        if due_expansion.is_none()
            && let Some(usage) = usage
        {
            // Some drivers expand a volume without the node.
            state.lock().bytes = node_bytes.max(expansion::claim_bytes(&claim));
            self.report_fullness(&claim, &usage).await;
        }
    }

    /// Records the outcome of an expansion as an event of the pod. A success is also recorded for
    /// the claim.
    fn record_expansion_events(
        &self,
        pod_volume: PodVolume<'_>,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        outcome: Result<(), MountError>,
    ) {
        let pod = pod_volume.pod;
        let name = volume.name();
        match outcome {
            Ok(()) => {
                let node = &self.config.node_name;
                let reason = "FileSystemResizeSuccessful";
                let message =
                    format!("MountVolume.NodeExpandVolume succeeded for volume {name:?} {node}");
                self.recorder
                    .event(pod, EventType::Normal, reason, &message);
                self.recorder
                    .event(claim, EventType::Normal, reason, message);
            }
            // Another pod of the node, or the resizer, has changed the claim. The next refresh
            // works with the changed claim.
            Err(MountError::Api(error)) if error.is_conflict() => {}
            Err(error) => {
                let message =
                    format!("MountVolume.NodeExpandVolume failed for volume {name:?} : {error}");
                self.recorder
                    .event(pod, EventType::Warning, "VolumeResizeFailed", message);
            }
        }
    }

    /// Tells the controller whether the claim needs to grow.
    async fn report_fullness(&self, claim: &PersistentVolumeClaim, usage: &VolumeUsage) {
        let Some(body) = auto_expand::status_patch(claim, usage, Timestamp::now()) else {
            return;
        };
        // After a conflict, the next refresh sees the changed claim.
        if let Err(error) = self.patch_status(claim, body).await
            && !error.is_conflict()
        {
            let message = format!("Cannot report how full the volume is: {error}");
            self.recorder
                .event(claim, EventType::Warning, "AutoExpandFailed", message);
        }
    }

    /// Waits for one interval, and then measures the volumes with automatic expansion. Returns the
    /// uids of the pods that need a refresh because one of these volumes is full.
    ///
    /// If no volume has automatic expansion, waits until a claim enables it, and returns no pods.
    /// The next call then measures that volume.
    pub(crate) async fn wait_for_pods_with_full_volumes(&self) -> Vec<String> {
        tokio::time::sleep(CHECK_INTERVAL).await;

        let mut watched = self.state().published.clone();
        watched.retain(|_, published| {
            let state = published.claim_state.as_ref();
            state.is_some_and(|state| state.lock().is_watching_fullness())
        });
        if watched.is_empty() {
            self.auto_expand_requested.notified().await;
            return Vec::new();
        }

        let checks = watched.into_iter().map(async |((uid, _), published)| {
            let usage = self.current_usage(&published, CHECK_INTERVAL).await?;
            let mut state = published.claim_state.as_ref()?.lock();
            let bytes = state.bytes;
            let needs_refresh = state.fullness.as_mut()?.observe(&usage, bytes);
            if needs_refresh { Some(uid) } else { None }
        });
        futures::future::join_all(checks)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Measures a volume now. Returns the last measurement if that fails, or takes longer than
    /// `timeout`.
    pub(crate) async fn current_usage(
        &self,
        published: &Published,
        timeout: Duration,
    ) -> Option<VolumeUsage> {
        match tokio::time::timeout(timeout, self.measure(published)).await {
            Ok(Ok(usage)) => usage,
            failure => {
                let volume = &published.request.volume.name;
                tracing::debug!(
                    volume,
                    ?failure,
                    "cannot measure a volume; using the last usage"
                );
                published.claim_state.as_ref()?.lock().usage
            }
        }
    }

    async fn measure(&self, published: &Published) -> Result<Option<VolumeUsage>, MountError> {
        let driver = self.driver(&published.request.volume.driver).await?;
        let _lock = self
            .lock_volume(published.request.volume.unique_name())
            .await?;
        Ok(driver.usage(&published.request).await?)
    }

    /// Asks the driver to expand a volume. If the claim waits for that, also records the progress
    /// in the claim's status.
    async fn expand(
        &self,
        pod_volume: PodVolume<'_>,
        request: &Request,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        reason: Expansion,
    ) -> Result<(), MountError> {
        let driver = self.driver(&request.volume.driver).await?;
        let request = Request {
            secrets: secret(pod_volume, request.volume.expand_secret.as_ref()).await?,
            ..request.clone()
        };
        let _lock = self.lock_volume(request.volume.unique_name()).await?;
        let bytes = storage::capacity_bytes(volume);

        if reason == Expansion::Shared {
            return match with_timeout(driver.expand(&request, bytes)).await {
                // Drivers of shared file systems often have nothing to do on a node.
                Ok(()) | Err(DriverError::Infeasible(_)) => Ok(()),
                Err(error) => Err(error.into()),
            };
        }

        let claim = self.report_progress(claim, Progress::Started).await?;
        let outcome = with_timeout(driver.expand(&request, bytes)).await;
        let progress = match &outcome {
            Ok(()) => Progress::Finished(volume),
            Err(DriverError::Failed(message) | DriverError::Uncertain(message)) => {
                Progress::Failed(message)
            }
            Err(DriverError::Infeasible(message)) => Progress::Infeasible(message),
        };
        self.report_progress(&claim, progress).await?;
        Ok(outcome?)
    }

    async fn report_progress(
        &self,
        claim: &PersistentVolumeClaim,
        progress: Progress<'_>,
    ) -> Result<PersistentVolumeClaim, client::ClientError> {
        self.patch_status(
            claim,
            expansion::status_patch(claim, progress, Timestamp::now()),
        )
        .await
    }

    async fn patch_status(
        &self,
        claim: &PersistentVolumeClaim,
        body: serde_json::Value,
    ) -> Result<PersistentVolumeClaim, client::ClientError> {
        let patch = Patch::new(PatchType::Merge, body).with_subresource("status");
        self.client
            .patch(Some(claim.namespace()), claim.name(), &patch)
            .await
    }
}
