//! Volumes of pods: set up before the first container starts, updated while the pod runs, and
//! removed with the pod.
//!
//! Each volume type has a file in this folder that implements [`VolumeSource`], and a line in
//! [`TYPES`].

mod atomic_writer;
mod claim;
mod config_map;
mod container_mounts;
mod csi;
mod disk_usage;
mod downward_api;
mod empty_dir;
mod env_files;
mod host_path;
mod image;
mod nfs;
pub(crate) mod project_files;
mod projected;
mod secret;
mod subpath;
mod tmpfs;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use api_typed::object::Object as _;
use atomic_file::{Access, Durability};
use cri::IdMapping;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Pod, Volume};
use nodeagent_core::lifecycle::{MountVolumesError, ReleaseVolumesError};
use nodeagent_core::pod;
use nodeagent_core::trust_bundle::TrustBundleError;
use nodeagent_core::volume::{has_driver, is_used};
use nodeagent_core::volume_payload::{self, VolumePayload, VolumePayloadError};

pub(crate) use self::container_mounts::{container_devices, container_mounts};
pub(crate) use self::disk_usage::{disk_usage, written_bytes};
pub(crate) use self::env_files::read_env_files;
use crate::certificate_manager::CertificateError;
use crate::context::KubeletContext;
use crate::lazy_informer::NotSynced;
use crate::userns_manager;
use crate::volume_manager::{MountError, PodVolume};

/// File in a pod's directory with the `volumes` of its spec, so that they can be torn down without
/// the pod.
const RECORD_FILE: &str = "volumes.json";

/// Directory in a pod's directory with the bind mounts of `subPath`s.
const SUBPATHS_DIR: &str = "subpaths";

/// Returns the source of a volume if it has a certain type.
type SourceOfType = fn(&Volume) -> Option<&dyn VolumeSource>;

/// All volume types that this node supports.
const TYPES: &[SourceOfType] = &[
    |volume| source_of(&volume.config_map),
    |volume| source_of(&volume.csi),
    |volume| source_of(&volume.downward_api),
    |volume| source_of(&volume.empty_dir),
    |volume| source_of(&volume.ephemeral),
    |volume| source_of(&volume.host_path),
    |volume| source_of(&volume.image),
    |volume| source_of(&volume.nfs),
    |volume| source_of(&volume.persistent_volume_claim),
    |volume| source_of(&volume.projected),
    |volume| source_of(&volume.secret),
];

/// Volume type. Implemented by the type of its settings in the pod's spec, such as
/// `EmptyDirVolumeSource`.
///
/// `dir` is the volume's own directory on the node.
pub(crate) trait VolumeSource: Sync {
    /// Creates the volume, or updates it if it exists.
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>>;

    /// Returns the path on the node that containers mount, unless a driver provides the volume.
    fn host_path(&self, dir: &Path) -> PathBuf {
        dir.to_owned()
    }

    /// Returns the name of the image that the container runtime mounts instead of a path of the
    /// node.
    fn image(&self) -> Option<&str> {
        None
    }

    /// Prepares the result of [`host_path`](Self::host_path), each time that a container is about
    /// to mount it.
    fn prepare_mount(&self, _path: &Path) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Whether containers can only read the volume.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Whether the volume is a tmpfs. Its files then need the ids of the pod's user namespace (see
    /// [`userns_manager::give_to_pod`]).
    fn is_in_memory(&self) -> bool {
        false
    }

    /// Whether the content of `dir` counts as ephemeral storage of the pod.
    fn is_ephemeral_storage(&self) -> bool {
        false
    }

    /// Detaches the volume after the last container has stopped. The agent then deletes `dir`.
    /// Blocks.
    ///
    /// Also called if the pod was deleted while the agent was not running, if `set_up` has failed
    /// or has never run, and again after an error.
    fn tear_down(&self, dir: &Path) -> io::Result<()> {
        hostfs::mounts::unmount(dir)
    }
}

fn source_of<T: VolumeSource>(settings: &Option<T>) -> Option<&dyn VolumeSource> {
    settings
        .as_ref()
        .map(|settings| settings as &dyn VolumeSource)
}

/// Returns the source of a volume. `None` if this node does not support its type.
pub(crate) fn source(volume: &Volume) -> Option<&dyn VolumeSource> {
    TYPES.iter().find_map(|source| source(volume))
}

/// Volume to set up.
pub(crate) struct VolumeContext<'a> {
    node: &'a KubeletContext,
    pod: &'a Pod,
    /// Name of the volume in the pod's spec.
    name: &'a str,
    /// The volume's own directory.
    dir: PathBuf,
    /// User namespace of the pod.
    ids: Option<IdMapping>,
    /// ConfigMaps and Secrets that were cached before this time are fetched again.
    since: Option<Instant>,
}

/// Cause why a volume cannot be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error(transparent)]
    Files(#[from] VolumePayloadError),
    #[error(transparent)]
    Api(#[from] client::ClientError),
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    NotSynced(#[from] NotSynced),
    #[error(transparent)]
    TrustBundle(#[from] TrustBundleError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error("{0} is not supported by this node")]
    Unsupported(String),
}

// === impl VolumeContext ===

impl VolumeContext<'_> {
    /// Returns the group that owns the files of the pod's volumes.
    fn fs_group(&self) -> Option<u32> {
        pod::fs_group(self.pod)
    }

    /// Returns the volume for the volume manager.
    fn pod_volume(&self) -> PodVolume<'_> {
        PodVolume {
            pod: self.pod,
            name: self.name,
            objects: &self.node.objects,
            tokens: &self.node.tokens,
        }
    }

    /// Replaces the files of a volume whose content comes from the API.
    fn write_files(
        &self,
        source: &dyn VolumeSource,
        mut files: VolumePayload,
        default_user: Option<i64>,
    ) -> Result<(), VolumeError> {
        volume_payload::set_default_owner(&mut files, default_user);
        let in_memory = source.is_in_memory();
        if in_memory {
            tmpfs::mount_for_files(&self.dir)?;
        }

        // Only the files in a tmpfs need the ids of the pod's user namespace.
        let ids = if in_memory { self.ids } else { None };
        atomic_writer::write(&self.dir, &files, self.fs_group(), ids)?;
        Ok(())
    }
}

/// Returns the permissions of a volume's files.
fn file_mode(default_mode: Option<i32>) -> u32 {
    default_mode
        .and_then(|mode| u32::try_from(mode).ok())
        .unwrap_or(0o644)
}

/// Returns the directory of a volume.
pub(crate) fn volume_dir(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join("volumes").join(volume)
}

/// Sets up all volumes of a pod, or updates them if they exist. ConfigMaps and Secrets are
/// refetched if they were cached before `since`.
pub(crate) async fn set_up(
    node: &KubeletContext,
    pod: &Pod,
    since: Option<Instant>,
) -> Result<(), MountVolumesError> {
    let dir = node.pod_dir(pod.uid());
    let volumes = pod::spec(pod).volumes.as_deref().unwrap_or_default();
    record_volumes(&dir, volumes).map_err(|error| MountVolumesError {
        // The error concerns no particular volume.
        volume: String::new(),
        cause: Arc::new(error),
    })?;

    // Continue after an error: a deleted ConfigMap must not prevent the renewal of a token.
    let mut outcome = Ok(());
    for volume in volumes {
        if is_used(pod, &volume.name) {
            let set_up = set_up_volume(node, pod, volume, &dir, since).await;
            let with_name = |error| MountVolumesError {
                volume: volume.name.clone(),
                cause: Arc::new(error),
            };
            outcome = outcome.and(set_up.map_err(with_name));
        } else if !has_driver(volume) {
            // No container needs it, so an error must not delay the pod. An ephemeral container may
            // mount it later, and waits only for the volumes of drivers.
            if let Err(error) = set_up_volume(node, pod, volume, &dir, since).await {
                let volume = &volume.name;
                tracing::debug!(%error, volume, "cannot set up an unused volume; skipping it");
            }
        }
    }
    outcome
}

async fn set_up_volume(
    node: &KubeletContext,
    pod: &Pod,
    volume: &Volume,
    pod_dir: &Path,
    since: Option<Instant>,
) -> Result<(), VolumeError> {
    let source =
        source(volume).ok_or_else(|| VolumeError::Unsupported("the volume type".to_owned()))?;
    let dir = volume_dir(pod_dir, &volume.name);
    let ids = userns_manager::id_mapping(pod_dir, pod)?;

    let context = VolumeContext {
        node,
        pod,
        name: &volume.name,
        dir,
        ids,
        since,
    };
    source.set_up(&context).await
}

/// Creates the directory of a pod and records its volumes, unless that was done before: they never
/// change.
fn record_volumes(pod_dir: &Path, volumes: &[Volume]) -> io::Result<()> {
    let path = pod_dir.join(RECORD_FILE);
    // A power failure can leave an empty file.
    if fs::metadata(&path).is_ok_and(|file| file.len() > 0) {
        return Ok(());
    }

    fs::create_dir_all(pod_dir.join("volumes"))?;
    atomic_file::write(
        &path,
        &serde_json::to_vec(volumes)?,
        Access::Umask,
        Durability::Unsynced,
    )
}

/// Returns the volumes that may have been set up for a pod.
fn recorded_volumes(pod_dir: &Path) -> io::Result<Vec<Volume>> {
    let Some(content) = atomic_file::if_exists(fs::read(pod_dir.join(RECORD_FILE)))? else {
        return Ok(Vec::new());
    };

    match serde_json::from_slice(&content) {
        Ok(volumes) => Ok(volumes),
        // Only a power failure damages the file, and no mount outlasts that. The error is not
        // logged, because it could quote the attributes of a volume.
        Err(_) => {
            tracing::debug!(?pod_dir, "cannot decode the list of volumes; assuming none");
            Ok(Vec::new())
        }
    }
}

/// Gives the volumes that drivers provide back to them, after the containers of their pod have
/// stopped.
pub(crate) async fn release(
    node: &KubeletContext,
    pod_uid: &str,
) -> Result<(), ReleaseVolumesError> {
    // The mount of a `subPath` keeps its volume busy.
    let dir = node.pod_dir(pod_uid).join(SUBPATHS_DIR);
    let unmounted = tokio::task::spawn_blocking(move || match dir.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        dir => hostfs::mounts::unmount_below(&dir?),
    });
    let unmounted = unmounted.await.unwrap_or_else(|error| Err(error.into()));
    unmounted.map_err(|error| ReleaseVolumesError::SubPaths(Arc::new(error)))?;

    node.volumes.release(pod_uid).await
}

/// Tears down the volumes of a pod and deletes its directory. Blocks.
pub(crate) fn tear_down(pod_dir: &Path) -> io::Result<()> {
    for volume in &recorded_volumes(pod_dir)? {
        if let Some(source) = source(volume) {
            source.tear_down(&volume_dir(pod_dir, &volume.name))?;
        }
    }
    delete_pod_dir(pod_dir)
}

/// Unmounts and deletes the directory of a pod. Blocks.
///
/// If unmounting fails, deletes nothing: files in a bind mount do not belong to the pod.
fn delete_pod_dir(dir: &Path) -> io::Result<()> {
    let Some(real_dir) = atomic_file::if_exists(dir.canonicalize())? else {
        return Ok(());
    };

    hostfs::mounts::unmount_below(&real_dir)?;
    userns_manager::release(dir)?;
    hostfs::remove_tree(&real_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_known_without_their_pod() {
        let folder = tempfile::tempdir().unwrap();
        let pod_dir = folder.path().join("uid");
        let volumes: Vec<Volume> =
            serde_json::from_str(r#"[{"name":"a","hostPath":{"path":"/a"}}]"#).unwrap();
        assert_eq!(recorded_volumes(&pod_dir).unwrap(), []);
        record_volumes(&pod_dir, &volumes).unwrap();
        assert_eq!(recorded_volumes(&pod_dir).unwrap(), volumes);
        tear_down(&pod_dir).unwrap();
        assert!(!pod_dir.exists());
    }
}
