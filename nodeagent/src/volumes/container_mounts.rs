//! Mounts and devices of a container, from the `volumeMounts` and `volumeDevices` in its spec.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_typed::object::Object as _;
use cri::{Device, ImageMount, Mount, MountPropagation};
use k8s_openapi::api::core::v1::{Container, Pod, Volume, VolumeMount};
use nodeagent_core::env::MissingVariables;
use nodeagent_core::volume::has_driver;
use nodeagent_core::{env, pod};

use super::{SUBPATHS_DIR, VolumeError, VolumeSource, source, subpath, volume_dir};
use crate::context::KubeletContext;
use crate::userns_manager;
use crate::volume_manager::driver::{self, DriverError};

const SUB_PATH_TIMEOUT: Duration = Duration::from_secs(30);

/// Reason why a container does not get a mount or a device. Each case names the volume or the
/// variables.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContainerMountError {
    #[error("volume \"{0}\" not found")]
    NotFound(String),
    #[error("volume {0:?} is not mounted")]
    NotMounted(String),
    #[error("volume {0} has volumeMode Block, but is specified in volumeMounts")]
    BlockAsMount(String),
    #[error("volume {0} has volumeMode Filesystem, but is specified in volumeDevices")]
    FilesystemAsDevice(String),
    #[error("volume \"{volume}\": {cause}")]
    Prepare { volume: String, cause: VolumeError },
    #[error(transparent)]
    SubPathExpr(#[from] MissingVariables),
    #[error("failed to prepare subPath for volumeMount \"{volume}\": {cause}")]
    SubPath { volume: String, cause: DriverError },
}

/// The way in which a container uses a volume.
#[derive(Clone, Copy)]
enum UsedAs {
    Mount,
    Device,
}

/// Returns the mounts for a container's `volumeMounts`. `environment` has the variables for
/// `subPathExpr`.
pub(crate) async fn container_mounts(
    node: &KubeletContext,
    pod: &Pod,
    container: &Container,
    environment: &[(String, OsString)],
) -> Result<Vec<Mount>, ContainerMountError> {
    let pod_dir = &node.pod_dir(pod.uid());
    let mut mounts = Vec::new();
    let volume_mounts = container.volume_mounts.as_deref().unwrap_or_default();
    for (index, volume_mount) in volume_mounts.iter().enumerate() {
        let not_found = || ContainerMountError::NotFound(volume_mount.name.clone());
        let volume = find_volume(pod, &volume_mount.name).ok_or_else(not_found)?;
        let source = source(volume).ok_or_else(not_found)?;

        let (mut host_path, read_only) = if has_driver(volume) {
            published_path(node, pod, &volume.name, UsedAs::Mount)?
        } else {
            let path = source.host_path(&volume_dir(pod_dir, &volume.name));
            (node.config.host_path(&path), false)
        };
        source
            .prepare_mount(&host_path)
            .map_err(|cause| ContainerMountError::Prepare {
                volume: volume.name.clone(),
                cause,
            })?;

        // The runtime resolves the subPath of an image. Any other subPath gets a bind mount.
        let mut path = sub_path(volume_mount, environment)?;
        let image = source.image().map(|name| ImageMount {
            reference: name.to_owned(),
            sub_path: path.take().unwrap_or_default().into(),
        });
        if let Some(path) = path {
            let target = pod_dir
                .join(SUBPATHS_DIR)
                .join(&container.name)
                .join(index.to_string());
            bind_sub_path(pod_dir, pod, source, host_path, path, target.clone())
                .await
                .map_err(|error| ContainerMountError::SubPath {
                    volume: volume_mount.name.clone(),
                    cause: error,
                })?;
            host_path = target;
        }

        mounts.push(Mount {
            host_path,
            image,
            container_path: PathBuf::from(&volume_mount.mount_path),
            read_only: read_only
                || volume_mount.read_only.unwrap_or(false)
                || source.is_read_only(),
            options: mount_options(volume_mount),
            propagation: match volume_mount.mount_propagation.as_deref() {
                Some("HostToContainer") => MountPropagation::HostToContainer,
                Some("Bidirectional") => MountPropagation::Bidirectional,
                _ => MountPropagation::None,
            },
        });
    }
    Ok(mounts)
}

/// Returns the devices for a container's `volumeDevices`.
pub(crate) fn container_devices(
    node: &KubeletContext,
    pod: &Pod,
    container: &Container,
) -> Result<Vec<Device>, ContainerMountError> {
    let mut devices = Vec::new();
    for device in container.volume_devices.iter().flatten() {
        let (host_path, is_published_read_only) =
            published_path(node, pod, &device.name, UsedAs::Device)?;
        let source = find_volume(pod, &device.name).and_then(source);
        let read_only = is_published_read_only || source.is_some_and(VolumeSource::is_read_only);

        // The permissions of the device cgroup: mknod, read and write.
        let permissions = if read_only { "r" } else { "mrw" };
        devices.push(Device {
            host_path,
            container_path: PathBuf::from(&device.device_path),
            permissions: permissions.to_owned(),
        });
    }
    Ok(devices)
}

fn find_volume<'a>(pod: &'a Pod, name: &str) -> Option<&'a Volume> {
    let mut volumes = pod::spec(pod).volumes.iter().flatten();
    volumes.find(|volume| volume.name == name)
}

/// Returns where a driver has published a volume, and whether it is read-only.
fn published_path(
    node: &KubeletContext,
    pod: &Pod,
    name: &str,
    used_as: UsedAs,
) -> Result<(PathBuf, bool), ContainerMountError> {
    let Some(published) = node.volumes.published(pod.uid(), name) else {
        return Err(ContainerMountError::NotMounted(name.to_owned()));
    };

    let request = &published.request;
    let is_block = request.volume.is_block;
    match used_as {
        UsedAs::Mount if is_block => Err(ContainerMountError::BlockAsMount(name.to_owned())),
        UsedAs::Device if !is_block => {
            Err(ContainerMountError::FilesystemAsDevice(name.to_owned()))
        }
        _ => Ok((request.target.clone(), request.volume.read_only)),
    }
}

/// Returns the `subPath` of a mount, or its `subPathExpr` with the values of the variables.
///
/// A missing or empty variable is an error: otherwise pods would share a directory that is meant
/// for one of them.
fn sub_path(
    volume_mount: &VolumeMount,
    environment: &[(String, OsString)],
) -> Result<Option<String>, MissingVariables> {
    // The last definition of a variable wins.
    let value = |name: &str| {
        environment
            .iter()
            .rev()
            .find(|(variable, _)| variable == name)
            .map(|(_, value)| value.clone())
    };

    let path = match volume_mount.sub_path_expr.as_deref() {
        None | Some("") => volume_mount.sub_path.clone(),
        Some(expression) => {
            let path = env::expand_required(expression, value)?;
            Some(path.to_string_lossy().into_owned())
        }
    };
    Ok(path.filter(|path| !path.is_empty()))
}

/// Bind-mounts `path` within `volume` at `target`. It works on another thread and with a timeout,
/// because the volume may be on a server that does not respond.
async fn bind_sub_path(
    pod_dir: &Path,
    pod: &Pod,
    source: &dyn VolumeSource,
    volume: PathBuf,
    path: String,
    target: PathBuf,
) -> Result<(), DriverError> {
    // The files of read-only volumes have their owners already.
    let needs_owner = source.is_in_memory() && !source.is_read_only();
    let ids = if needs_owner {
        userns_manager::id_mapping(pod_dir, pod)?
    } else {
        None
    };

    let bound = driver::blocking(&target.clone(), move || {
        hostfs::mounts::unmount(&target)?;
        let file = subpath::open(&volume, &path)?;
        if let Some(ids) = ids {
            subpath::give_to_pod(&volume, &path, ids)?;
        }
        Ok(subpath::bind(&file, &target)?)
    });

    let timed_out = |_| {
        DriverError::Uncertain(format!(
            "the volume did not respond within {SUB_PATH_TIMEOUT:?}"
        ))
    };
    tokio::time::timeout(SUB_PATH_TIMEOUT, bound)
        .await
        .map_err(timed_out)?
}

/// Returns the further options of a bind mount. `rro` also makes the mounts below it read-only.
fn mount_options(volume_mount: &VolumeMount) -> Vec<String> {
    let mut options = volume_mount.bind_mount_options.clone().unwrap_or_default();
    if matches!(
        volume_mount.recursive_read_only.as_deref(),
        Some("Enabled" | "IfPossible")
    ) {
        options.push("rro".to_owned());
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_path_expression_needs_all_its_variables() {
        let expand = |expression: &str| {
            let mount = VolumeMount {
                sub_path_expr: Some(expression.into()),
                ..VolumeMount::default()
            };
            sub_path(
                &mount,
                &[("POD".into(), "web".into()), ("EMPTY".into(), "".into())],
            )
            .map_err(|error| error.to_string())
        };
        assert_eq!(expand("logs/$(POD)"), Ok(Some("logs/web".into())));
        assert_eq!(
            expand("$(UNSET)/$(EMPTY)"),
            Err("missing value for EMPTY, UNSET".into())
        );
    }
}
