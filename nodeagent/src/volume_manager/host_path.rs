//! Driver of `hostPath` PersistentVolumes. It publishes a symlink, so nothing stays mounted.

use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use futures::FutureExt;
use nodeagent_core::volume::policy::{DriverPolicy, FsGroupPolicy};
use nodeagent_core::volume::usage::VolumeUsage;

use super::driver::{DriverError, DriverFuture, NodeDriver, Request, blocking};
use crate::config::KubeletConfig;
use crate::host_path;

pub(super) struct HostPathDriver(pub(super) KubeletConfig);

impl NodeDriver for HostPathDriver {
    fn policy(&self) -> Option<DriverPolicy> {
        Some(DriverPolicy {
            fs_group: FsGroupPolicy::None,
            ..DriverPolicy::BUILT_IN
        })
    }

    fn publish<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let Request { volume, target, .. } = request.clone();
        let path = self.0.host_path(Path::new(volume.attribute("path")));
        blocking(&request.target, move || {
            if volume.is_block {
                return Err(DriverError::Failed(
                    "hostPath does not support volumeMode Block; use local".to_owned(),
                ));
            }

            host_path::prepare(volume.attribute("path"), volume.attribute("type"), &path)?;
            match symlink(path, target) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error.into()),
                _ => Ok(()),
            }
        })
    }

    /// Reports no usage, because a measurement would describe the whole disk of the node.
    fn usage<'a>(&'a self, _: &'a Request) -> DriverFuture<'a, Option<VolumeUsage>> {
        async { Ok(None) }.boxed()
    }
}
