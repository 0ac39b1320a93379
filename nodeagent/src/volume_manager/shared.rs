//! Client side of shared local volumes: `docs/adr/077-shared-volumes.md`.
//!
//! Each pod has a mount of its own. Nothing but mounting and unmounting touches it, because its
//! server may be away. The mounts of one export on a node share a *superblock*: their cache, and
//! their operations in flight.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_typed::local_volume::{self, node_of};
use api_typed::object::Object as _;
use api_typed::shared_volume::{Export, is_local_client, is_shared};
use futures::FutureExt as _;
use hostfs::mounts::is_mount_point;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use nix::mount::MsFlags;
use nodeagent_core::volume::mount_table::{Phase, Record};
use nodeagent_core::volume::spec::VolumeSpec;
use nodeagent_core::volume::usage::VolumeUsage;
use serde_json::json;
use volume_store::nfs::{self, Host};

use super::driver::{DriverError, DriverFuture, NodeDriver, Request, blocking, file_system_usage};
use super::{VolumeManager, mount};
use crate::config::KubeletConfig;

/// Name of the driver.
pub(super) const DRIVER: &str = "nfs.local.orlop.dev";
/// Volume attribute with the [`Export`] as JSON. It is only set once the export admits the pod.
const EXPORT_ATTRIBUTE: &str = "export";
/// Time for which a pod that is stopping waits for an answer of a server.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Replaces [`STOP_TIMEOUT`] while the node stops. It is shorter than the grace period of a
/// shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const ABORT_INTERVAL: Duration = Duration::from_millis(200);

/// Driver of the local volumes that pods mount through NFS.
pub(super) struct SharedVolumeDriver(pub(super) KubeletConfig);

/// Returns the directory of the server that exports the volume at `target`.
pub(crate) fn server_dir(target: &Path) -> PathBuf {
    target.with_extension("nfs-server")
}

/// Mounts the export unless it is mounted, and makes the mount read-only if the request says so.
fn publish_export(config: &KubeletConfig, request: &Request) -> Result<(), DriverError> {
    // Use only the generic flags. The other options are meant for ext4 on the volume's own node.
    let (flags, _) = mount::parse_options(&request.volume.mount_options);
    if !is_mount_point(&request.target)? {
        mount_export(config, request, flags)?;
    }

    if request.volume.read_only {
        nfs::make_read_only(&request.target, flags)?;
    }
    Ok(())
}

fn mount_export(
    config: &KubeletConfig,
    request: &Request,
    flags: MsFlags,
) -> Result<(), DriverError> {
    let Request { volume, target, .. } = request;
    let node = volume.attribute("node");
    let Some(export) = volume.attributes.get(EXPORT_ATTRIBUTE) else {
        return Err(DriverError::Failed(format!(
            "waiting until node {node} exports the volume"
        )));
    };
    let export: Export = serde_json::from_str(export).map_err(io::Error::from)?;

    fs::create_dir_all(target)?;
    let host = Host {
        netns: config.netns.as_deref(),
        name: &config.node_name,
    };
    nfs::mount(
        host,
        export.address,
        u128::from_be_bytes(export.key),
        target,
        flags,
    )
    .map_err(|error| {
        let pod = &export.server_pod;
        DriverError::Failed(format!(
            "cannot mount the volume of node {node} with NFS: {error}; check its pod {pod}"
        ))
    })
}

/// Returns whether the mount at `target` has the same superblock as any of the `others`.
async fn shares_superblock(target: &Path, others: Vec<PathBuf>) -> io::Result<bool> {
    let target = target.to_owned();
    let compare = move || -> io::Result<bool> {
        let Some(superblock) = nfs::superblock(&target)? else {
            return Ok(false);
        };
        for other in &others {
            if nfs::superblock(other)? == Some(superblock) {
                return Ok(true);
            }
        }
        Ok(false)
    };
    tokio::task::spawn_blocking(compare).await?
}

impl NodeDriver for SharedVolumeDriver {
    fn publish<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let config = self.0.clone();
        let owned = request.clone();
        blocking(&request.target, move || publish_export(&config, &owned))
    }

    fn unpublish<'a>(&'a self, _handle: &'a str, target: &'a Path) -> DriverFuture<'a, ()> {
        let path = target.to_owned();
        blocking(target, move || Ok(nfs::unmount(&path)?))
    }

    /// Reports no usage, because the volume is measured for its server pod.
    fn usage<'a>(&'a self, _request: &'a Request) -> DriverFuture<'a, Option<VolumeUsage>> {
        async { Ok(None) }.boxed()
    }
}

impl VolumeManager {
    /// Gives a local volume to this driver if the pod is a client of its export. A pod keeps the
    /// driver that has mounted it, also after a move.
    pub(super) fn select_driver(
        &self,
        pod: &Pod,
        volume: &PersistentVolume,
        spec: &mut VolumeSpec,
    ) {
        let Some(node) = node_of(volume) else {
            return;
        };
        if !is_shared(volume) {
            return;
        }

        let state = self.state();
        let mounted = state.table.records().find(|record| {
            record.pod_uid == pod.uid()
                && record.handle == spec.handle
                && record.phase >= Phase::Staged
        });
        let is_direct = match mounted {
            Some(record) => record.driver == local_volume::DRIVER,
            None => node == self.config.node_name && !is_local_client(pod, volume),
        };
        if is_direct {
            return;
        }

        spec.driver = DRIVER.to_owned();
        if let Some(export) = Export::of(volume)
            && export.node == node
            && export.pods.contains(pod.uid())
        {
            spec.attributes
                .insert(EXPORT_ATTRIBUTE.to_owned(), json!(export).to_string());
        }
    }

    /// Returns whether a pod has asked for an export, and is not mounting it now.
    pub(crate) fn awaits_export(&self, pod_uid: &str) -> bool {
        self.state().table.records().any(|record| {
            record.driver == DRIVER && record.pod_uid == pod_uid && record.phase == Phase::InUse
        })
    }

    /// Returns whether a record is for an export that stays mounted for another pod.
    pub(super) async fn export_stays_mounted(&self, record: &Record) -> io::Result<bool> {
        if record.driver != DRIVER {
            return Ok(false);
        }

        let mut others = Vec::new();
        for (pod_uid, target) in self.shared_mounts() {
            if pod_uid != record.pod_uid {
                others.push(target);
            }
        }
        shares_superblock(&self.dir.path().join(&record.paths.target), others).await
    }

    /// Returns the uids of the pods that may have mounted an export, each with the path.
    pub(crate) fn shared_mounts(&self) -> Vec<(String, PathBuf)> {
        let state = self.state();
        let records = state
            .table
            .records()
            .filter(|record| record.driver == DRIVER);
        records
            .map(|record| {
                (
                    record.pod_uid.clone(),
                    self.dir.path().join(&record.paths.target),
                )
            })
            .collect()
    }

    /// Fails all operations on the mount of a stopping pod if its server does not answer, until it
    /// is unmounted. Its processes could otherwise not even be killed.
    ///
    /// Does nothing if that would also fail the operations on any of the `wanted` mounts.
    pub(crate) async fn abort_if_unanswered(&self, target: PathBuf, wanted: Vec<PathBuf>) {
        match shares_superblock(&target, wanted).await {
            Ok(false) => {}
            Ok(true) => return,
            Err(error) => {
                tracing::warn!(?target, %error, "cannot inspect an NFS mount, will retry");
                return;
            }
        }

        // The probe ends when the server answers, even with an error. `blocking` itself fails
        // while an earlier probe still waits, which is not an answer.
        let probe = async {
            loop {
                let path = target.clone();
                let answer = blocking(&target.join("probe"), move || Ok(file_system_usage(&path)));
                if answer.await.is_ok() {
                    break;
                }
                tokio::time::sleep(ABORT_INTERVAL).await;
            }
        };

        let limit = if self.config.stop.borrow().is_some() {
            SHUTDOWN_TIMEOUT
        } else {
            STOP_TIMEOUT
        };
        if tokio::time::timeout(limit, probe).await.is_ok() {
            return;
        }

        tracing::warn!(
            ?target,
            "the NFS server of a volume does not answer; discarding the writes of a stopping pod"
        );
        while self.shared_mounts().iter().any(|(_, path)| *path == target) {
            let path = target.clone();
            let aborted = blocking(&target.join("abort"), move || Ok(nfs::abort(&path)?));
            if let Ok(Err(error)) = tokio::time::timeout(STOP_TIMEOUT, aborted).await {
                tracing::debug!(?target, %error, "cannot abort the operations on a volume");
            }
            tokio::time::sleep(ABORT_INTERVAL).await;
        }
    }
}
