//! Takes the snapshot of a volume before a new image mounts it, and returns the volume to that
//! snapshot (docs/adr/090-the-way-back.md).
//!
//! The claim records the attempt before the new image gets the volume. So no node takes a later
//! snapshot for the same request, also not after a crash or a failover.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::component::storage::unique_volume_name;
use api_typed::app::snapshots::{SnapshotRequest, SnapshotState};
use api_typed::local_volume::{DRIVER, NODE_ATTRIBUTE};
use api_typed::object::Object as _;
use client::core::writes::PatchType;
use client::params::Patch;
use client::{Client, ClientError};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use nodeagent_core::volume::mount_table::Record;
use nodeagent_core::volume::release_snapshot::{Step, next_step};
use nodeagent_core::volume::spec::VolumeSpec;
use serde_json::json;
use tokio::sync::Notify;
use tracing::{info, warn};
use volume_store::loop_volume::Content;
use volume_store::loop_volume::release_snapshot::ReleaseSnapshot;

use super::driver::blocking;
use super::{MountError, PodVolume, VolumeManager};

/// Maximum time by which the snapshots of all its volumes delay a pod.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// Size above which a copy is not attempted, because no disk would complete it in time.
const MAX_BYTES: u64 = 4 << 30;
const TOO_SLOW: &str = "the copy would have prolonged the stop by more than 2 seconds";
const UNFINISHED: &str = "the node has not completed the copy";

/// Writes the answer to a request. The patch leaves the other conditions of the claim alone.
async fn report(
    client: &Client,
    claim: &PersistentVolumeClaim,
    request: &SnapshotRequest,
    state: &SnapshotState,
) -> Result<(), ClientError> {
    info!(target: "orlop::volumes", claim = %claim.key(), ?state, "snapshot for a release");
    let body = json!({
        "metadata": {"resourceVersion": claim.metadata.resource_version},
        "status": {"conditions": [request.condition(state, Timestamp::now())]},
    });
    let patch = Patch::new(PatchType::Strategic, body).with_subresource("status");
    client
        .patch::<PersistentVolumeClaim>(Some(claim.namespace()), claim.name(), &patch)
        .await?;
    Ok(())
}

/// Like [`report`], also if the claim has changed, as long as it asks for the same snapshot.
async fn report_latest(
    client: &Client,
    claim: &PersistentVolumeClaim,
    request: &SnapshotRequest,
    state: &SnapshotState,
) -> Result<(), ClientError> {
    const MAX_CONFLICTS: usize = 5;

    let mut claim = claim.clone();
    for _ in 0..MAX_CONFLICTS {
        let conflict = match report(client, &claim, request, state).await {
            Err(error) if error.is_conflict() => error,
            result => return result,
        };
        claim = client.get(Some(claim.namespace()), claim.name()).await?;
        if SnapshotRequest::from_claim(&claim).is_none_or(|latest| latest.number != request.number)
        {
            return Err(conflict);
        }
    }
    report(client, &claim, request, state).await
}

/// Reads a claim of a pod, and saves it for a start without servers.
async fn read_claim(
    pod_volume: PodVolume<'_>,
    name: &str,
) -> Result<PersistentVolumeClaim, ClientError> {
    let PodVolume { pod, objects, .. } = pod_volume;
    objects.saved.get(pod, Some(pod.namespace()), name).await
}

impl VolumeManager {
    /// Does what the snapshot request of a claim demands before a pod mounts the claim. The caller
    /// has the lock of the volume.
    ///
    /// # Errors
    /// If the API fails, or the volume must return to its snapshot and cannot. A snapshot that
    /// cannot be taken is no error.
    pub(super) async fn prepare_for_release(
        &self,
        pod_volume: PodVolume<'_>,
        claim_name: &str,
        volume: &VolumeSpec,
        record: &Record,
    ) -> Result<(), MountError> {
        // Another pod may have answered the request while this pod waited for the lock.
        let claim = read_claim(pod_volume, claim_name).await?;
        let Some(request) = SnapshotRequest::from_claim(&claim) else {
            return Ok(());
        };

        let is_local_client = volume.driver == super::shared::DRIVER
            && volume.attribute(NODE_ATTRIBUTE) == self.config.node_name;
        match next_step(&request, &claim, pod_volume.pod) {
            Step::Mount => return Ok(()),
            Step::Refuse => {
                return Err(MountError::Refused(
                    "`orlop rollout undo --with-data` has given up the image of this pod".into(),
                ));
            }
            Step::Take if volume.driver == DRIVER => {
                self.take_snapshot(claim, request, volume, record).await?;
            }
            Step::Take if is_local_client => {
                // The server pod must not mount or unmount the volume during the copy.
                let _lock = self
                    .lock_volume(unique_volume_name(DRIVER, &volume.handle))
                    .await?;
                self.take_snapshot(claim, request, volume, record).await?;
            }
            Step::Take => {
                let state = SnapshotState::Missing("the volume is not on the pod's node".into());
                report_latest(&self.client, &claim, &request, &state).await?;
            }
            Step::GiveUp => {
                let state = SnapshotState::Missing("the new image had started already".into());
                report_latest(&self.client, &claim, &request, &state).await?;
            }
            Step::Return(kept_number) => {
                let is_used = self.state().table.is_published_for_another_pod(record);
                if is_used || volume.driver != DRIVER {
                    return Err(MountError::Refused(
                        "the volume returns to its snapshot when its other pods have stopped"
                            .into(),
                    ));
                }
                self.return_to_snapshot(&claim, &request, volume, kept_number)
                    .await?;
            }
        }

        read_claim(pod_volume, claim_name).await?;
        Ok(())
    }

    /// Returns when the volume is copied or the pod's time is used up. The snapshot reaches the
    /// disk while the pod starts.
    async fn take_snapshot(
        &self,
        claim: PersistentVolumeClaim,
        request: SnapshotRequest,
        volume: &VolumeSpec,
        record: &Record,
    ) -> Result<(), MountError> {
        let snapshot = self.release_snapshot(volume, &request)?;
        let unfinished = SnapshotState::Missing(UNFINISHED.into());
        report_latest(&self.client, &claim, &request, &unfinished).await?;

        let began = Instant::now();
        let time = Timestamp::now();
        let delay = self.state().snapshot_delays.get(&record.pod_uid).copied();
        let delay = delay.unwrap_or(Duration::ZERO);
        let deadline = began + MAX_DELAY.saturating_sub(delay);

        let may_mount = Arc::new(Notify::new());
        let notifier = may_mount.clone();
        let disk = self.local_disk.clone();
        let freezer = self.freezer.clone();
        let taking = tokio::task::spawn_blocking(move || {
            let check_space = |bytes: u64| {
                if bytes > MAX_BYTES {
                    return Err(io::Error::from(ErrorKind::TimedOut));
                }
                disk.check_unused_space(bytes)
            };
            let taken = snapshot.take(&freezer, deadline, &check_space, &|| notifier.notify_one());
            notifier.notify_one();
            taken
        });

        let client = self.client.clone();
        tokio::spawn(async move {
            let state = match taking.await.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => SnapshotState::Taken(time),
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    SnapshotState::Missing(TOO_SLOW.into())
                }
                Err(error) => SnapshotState::Missing(error.to_string()),
            };
            if let Err(error) = report_latest(&client, &claim, &request, &state).await {
                warn!(%error, claim = %claim.key(), "cannot report a snapshot, will retry");
            }
        });

        // After the deadline, the copy fails by itself.
        let _ = tokio::time::timeout_at(deadline.into(), may_mount.notified()).await;
        self.state()
            .snapshot_delays
            .insert(record.pod_uid.clone(), delay + began.elapsed());
        Ok(())
    }

    async fn return_to_snapshot(
        &self,
        claim: &PersistentVolumeClaim,
        request: &SnapshotRequest,
        volume: &VolumeSpec,
        kept_number: u64,
    ) -> Result<(), MountError> {
        let snapshot = self.release_snapshot(volume, request)?;
        let file = snapshot.file().clone();
        let path = file.path().to_owned();
        let disk = self.local_disk.clone();
        let restored = blocking(&path, move || {
            Ok(snapshot.restore(kept_number, &|bytes| disk.wait_for_copy_space(bytes))?)
        });
        if let Err(error) = restored.await {
            self.refresh_snapshot_state(claim, volume).await;
            return Err(MountError::Refused(format!(
                "cannot return the volume to its snapshot: {error}"
            )));
        }

        report_latest(&self.client, claim, request, &SnapshotState::Returned).await?;
        self.became_available.notify_one();
        if let Err(error) = blocking(&path, move || Ok(file.delete()?)).await {
            warn!(%error, ?path, "cannot delete a snapshot; it expires later");
        }
        Ok(())
    }

    /// Corrects the state of a claim whose snapshot has expired, has stayed on another node, or
    /// could not be reported.
    pub(super) async fn refresh_snapshot_state(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &VolumeSpec,
    ) {
        if volume.driver == DRIVER
            && let Some(request) = SnapshotRequest::from_claim(claim)
            && let Err(error) = self.correct_state(claim, &request, volume).await
        {
            tracing::debug!(%error, claim = %claim.key(), "cannot check a snapshot, will retry");
        }
    }

    async fn correct_state(
        &self,
        claim: &PersistentVolumeClaim,
        request: &SnapshotRequest,
        volume: &VolumeSpec,
    ) -> Result<(), MountError> {
        let snapshot = self.release_snapshot(volume, request)?;
        let file = atomic_file::if_exists(std::fs::metadata(snapshot.file().path()))?;
        let state = match (request.state(claim), file) {
            (SnapshotState::Taken(_), None) => SnapshotState::Missing(
                "it expired, its space was needed, or the volume has moved to another node".into(),
            ),
            (SnapshotState::Missing(_), Some(file)) => {
                let time = Timestamp::try_from(file.modified()?).map_err(io::Error::other)?;
                SnapshotState::Taken(time)
            }
            _ => return Ok(()),
        };
        Ok(report(&self.client, claim, request, &state).await?)
    }

    fn release_snapshot(
        &self,
        volume: &VolumeSpec,
        request: &SnapshotRequest,
    ) -> io::Result<ReleaseSnapshot> {
        let content = if volume.is_block {
            Content::Block
        } else {
            Content::Ext4
        };
        ReleaseSnapshot::new(
            &self.config.data_dir,
            &volume.handle,
            content,
            request.number,
        )
    }
}
