//! `emptyDir` volumes: a directory on the node's disk or in memory that exists as long as its pod.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;

use api::quantity::Quantity;
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::EmptyDirVolumeSource;

use super::{VolumeContext, VolumeError, VolumeSource, tmpfs};
use crate::userns_manager::give_to_pod;

/// Mode bits that give the `fsGroup` full access, and make new files inherit the group (setgid).
const FS_GROUP_BITS: u32 = 0o2070;

impl VolumeSource for EmptyDirVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        async {
            create(self, volume)?;
            if self.is_in_memory()
                && let Some(ids) = volume.ids
            {
                give_to_pod(&volume.dir, ids)?;
            }
            Ok(())
        }
        .boxed()
    }

    fn is_in_memory(&self) -> bool {
        self.medium.as_deref() == Some("Memory")
    }

    fn is_ephemeral_storage(&self) -> bool {
        !self.is_in_memory()
    }
}

/// Creates the directory, unless it exists.
fn create(source: &EmptyDirVolumeSource, volume: &VolumeContext<'_>) -> io::Result<()> {
    let dir = &volume.dir;
    let is_new = !dir.exists();
    fs::create_dir_all(dir)?;

    if source.is_in_memory() && !tmpfs::is_mount(dir)? {
        let size = source
            .size_limit
            .as_ref()
            .and_then(|limit| limit.0.parse::<Quantity>().ok());
        tmpfs::mount_with_size(dir, size.map(|size| size.value()))?;
    } else if !is_new {
        // Containers may have changed the owner or the mode since, so leave both as they are.
        return Ok(());
    }

    let fs_group = volume.fs_group();
    if let Some(fs_group) = fs_group {
        std::os::unix::fs::chown(dir, None, Some(fs_group))?;
    }

    // The kubelet leaves the sticky bit that a new tmpfs has.
    let default_mode = if source.is_in_memory() { 0o1777 } else { 0o777 };
    let mut mode = source
        .mode
        .and_then(|mode| u32::try_from(mode).ok())
        .unwrap_or(default_mode);
    if fs_group.is_some() {
        mode |= FS_GROUP_BITS;
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(mode))
}
