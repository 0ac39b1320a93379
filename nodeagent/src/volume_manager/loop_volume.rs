//! Driver of the volumes that [`crate::local_provisioner`] creates: attaches their files to loop
//! devices.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_typed::local_volume::has_full_allocation;
use hostfs::mounts::is_mount_point;
use nodeagent_core::volume::usage::VolumeUsage;
use parking_lot::Mutex;
use volume_store::loop_volume::replication::Source;
use volume_store::loop_volume::{Content, LoopVolume};

use super::driver::{Capabilities, DriverFuture, NodeDriver, Request, blocking, file_system_usage};
use super::monitor::Monitor;
use super::mount;
use crate::local_disk::LocalDisk;

/// Sources of replicas, by the names of their volumes. Mounting and unmounting write to a volume,
/// so both run through its source, which records these writes.
pub(crate) type Sources = Arc<Mutex<BTreeMap<String, Arc<Source>>>>;

/// Driver `local.orlop.dev`.
pub(super) struct LoopVolumeDriver {
    /// State directory of the node.
    pub(super) node_dir: PathBuf,
    pub(super) disk: Arc<LocalDisk>,
    pub(super) sources: Sources,
    pub(super) monitor: Arc<Monitor>,
}

/// Extends a file that is smaller than the capacity of its volume, such as a replica from before an
/// expansion.
fn extend_to(
    volume: &LoopVolume,
    bytes: u64,
    require_space: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    if volume.size()?.is_none_or(|size| size >= bytes) {
        return Ok(());
    }

    // The size of a volume's file is always a whole number of MiB.
    let bytes = bytes.next_multiple_of(1 << 20);
    require_space(volume.bytes_to_extend(bytes)?)?;
    volume.extend(bytes)
}

/// Allocates a mounted thin volume as its class demands, and starts to manage its free space.
fn manage_space(disk: &LocalDisk, volume: &LoopVolume, request: &Request) -> io::Result<()> {
    let Some(balloon) = volume.balloon()? else {
        return Ok(());
    };

    // A restore or a copy can create a thin volume even if its class demands full allocation.
    let is_fully_allocated = has_full_allocation(Some(&request.volume.attributes));
    if is_fully_allocated && let Err(error) = disk.require_space(balloon.usage()?.unallocated) {
        return Err(io::Error::other(format!(
            "cannot allocate the whole volume, as its class demands: {error}"
        )));
    }
    balloon.set_full(is_fully_allocated)?;
    disk.manage(volume, balloon)
}

impl LoopVolumeDriver {
    /// Runs blocking work on the volume of a request. It also gets the request and its staging
    /// directory.
    fn with_volume(
        &self,
        request: &Request,
        work: impl FnOnce(&LoopVolume, &Request, &Path) -> io::Result<()> + Send + 'static,
    ) -> DriverFuture<'static, ()> {
        let content = if request.volume.is_block {
            Content::Block
        } else {
            Content::Ext4
        };
        let volume = LoopVolume::new(&self.node_dir, &request.volume.handle, content);
        let staging = request.staging.clone().unwrap_or_default();
        let request = request.clone();

        blocking(&staging.clone(), move || {
            let volume = volume?;
            if volume.size()?.is_none() {
                let message = format!(
                    "{} does not exist; wait for `orlop volume move`, \
                     or run `orlop backup restore-volumes`",
                    volume.path().display()
                );
                return Err(io::Error::other(message).into());
            }
            Ok(work(&volume, &request, &staging)?)
        })
    }
}

impl NodeDriver for LoopVolumeDriver {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            stage: true,
            ..Capabilities::default()
        }
    }

    fn stage<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let disk = self.disk.clone();
        let source = self.sources.lock().get(&request.volume.handle).cloned();
        let monitor = self.monitor.clone();
        self.with_volume(request, move |volume, request, staging| {
            // If this fails, the pod can still use the smaller file, and the next mount retries.
            let require_space = |bytes| disk.require_space(bytes);
            if let Err(error) = extend_to(volume, request.volume.capacity_bytes, &require_space) {
                tracing::warn!(
                    path = ?volume.path(),
                    %error,
                    "cannot extend a local volume to its capacity"
                );
            }

            let (flags, options) = mount::parse_options(&request.volume.mount_options);
            let is_block = request.volume.is_block;
            let mut attach = || {
                if is_block {
                    volume.attach_block().map(drop)
                } else {
                    volume.mount(staging, flags, &options)
                }
            };
            let attached = match source {
                Some(source) => source.around_mount(&mut attach),
                None => attach(),
            };
            monitor.record_mount(volume, request, attached.as_ref().err());
            attached?;
            if is_block {
                return Ok(());
            }

            manage_space(&disk, volume, request)
        })
    }

    fn unstage<'a>(&'a self, handle: &'a str, staging: &'a Path) -> DriverFuture<'a, ()> {
        // A volume with an invalid handle was never staged.
        let volumes =
            Content::ALL.map(|content| LoopVolume::new(&self.node_dir, handle, content).ok());
        let path = staging.to_owned();
        let disk = self.disk.clone();
        let source = self.sources.lock().get(handle).cloned();
        self.monitor.forget(handle);

        blocking(staging, move || {
            for volume in volumes.iter().flatten() {
                disk.release(volume);
            }

            let mut release = || {
                volumes
                    .iter()
                    .flatten()
                    .try_for_each(|volume| volume.release(Some(&path)))
            };
            match source {
                Some(source) => source.around_release(&mut release)?,
                None => release()?,
            }
            Ok(())
        })
    }

    fn publish<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        self.with_volume(request, |volume, request, staging| {
            let source = if request.volume.is_block {
                volume.attach_block()?
            } else if is_mount_point(staging)? {
                staging.to_owned()
            } else {
                // The pod would write to the disk of the host.
                return Err(io::Error::other(
                    "the volume is not mounted any more; recreate its pods",
                ));
            };
            mount::bind(&source, &request.target, &[], request.volume.read_only)
        })
    }

    fn usage<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, Option<VolumeUsage>> {
        let volume = LoopVolume::new(&self.node_dir, &request.volume.handle, Content::Ext4);
        let target = request.target.clone();
        let is_block = request.volume.is_block;
        let disk = self.disk.clone();

        blocking(&request.target.join("usage"), move || {
            if is_block {
                return Ok(None);
            }

            let mut usage = file_system_usage(&target)?;
            // The balloon does not count as used. Its space is available if the disk has it.
            if let Some(balloon) = volume?.balloon()?
                && let Some(bytes) = &mut usage.bytes
            {
                let balloon_usage = balloon.usage()?;
                let obtainable = balloon_usage.free.max(disk.space()?.available_bytes);
                bytes.used = balloon_usage.used;
                bytes.available = obtainable.min(balloon_usage.free + balloon_usage.unallocated);
            }
            Ok(Some(usage))
        })
    }

    fn expand<'a>(&'a self, request: &'a Request, _bytes: i64) -> DriverFuture<'a, ()> {
        self.with_volume(request, |volume, _, staging| {
            volume.expand(staging).map_err(|error| match error.kind() {
                io::ErrorKind::PermissionDenied => io::Error::other(
                    "the kernel does not let this agent grow a mounted file system, \
                     which needs CAP_SYS_RESOURCE; recreate the pod to grow it",
                ),
                _ => error,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_extended_to_the_capacity_if_the_disk_has_room() {
        let dir = tempfile::tempdir().unwrap();
        let volume = LoopVolume::new(dir.path(), "pvc-1", Content::Block).unwrap();
        volume
            .create(1 << 20, &crate::local_provisioner::new_identity())
            .unwrap();
        let full = |_: u64| -> io::Result<()> { Err(io::ErrorKind::StorageFull.into()) };
        assert!(
            extend_to(&volume, 1 << 20, &full).is_ok()
                && extend_to(&volume, 2 << 20, &full).is_err()
        );

        extend_to(&volume, 2 << 20, &|_| Ok(())).unwrap();
        assert_eq!(volume.size().unwrap(), Some(2 << 20));
    }
}
