//! `hostPath` volumes: a file or directory of the node.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::{VolumeContext, VolumeError, VolumeSource};
use crate::config::KUBELET_DIR;
use crate::host_path;

impl VolumeSource for HostPathVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        async {
            if Path::new(&self.path).starts_with(KUBELET_DIR) {
                volume.node.kubelet_dir.prepare()?;
            }

            // The volume's own directory records that it is set up. There is nothing to update
            // after that.
            if !volume.dir.exists() {
                let node = volume.node;
                node.volumes.check_stopping_host_writers(volume.pod)?;

                let path = node.config.host_path(Path::new(&self.path));
                let type_ = self.type_.as_deref().unwrap_or_default();
                host_path::check_type(&self.path, type_, &path)?;
                fs::create_dir(&volume.dir)?;
            }
            Ok(())
        }
        .boxed()
    }

    fn prepare_mount(&self, path: &Path) -> Result<(), VolumeError> {
        let type_ = self.type_.as_deref().unwrap_or_default();
        Ok(host_path::prepare(&self.path, type_, path)?)
    }

    fn host_path(&self, _: &Path) -> PathBuf {
        PathBuf::from(&self.path)
    }

    fn tear_down(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}
