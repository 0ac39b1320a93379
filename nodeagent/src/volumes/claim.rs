//! `persistentVolumeClaim` and `ephemeral` volumes: the PersistentVolume of a claim, provided by
//! its driver.

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use k8s_openapi::api::core::v1::{EphemeralVolumeSource, PersistentVolumeClaimVolumeSource};

use super::{VolumeContext, VolumeError, VolumeSource};

impl VolumeSource for PersistentVolumeClaimVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        let manager = &volume.node.volumes;
        manager.set_up_claim(volume.pod_volume()).err_into().boxed()
    }

    fn is_read_only(&self) -> bool {
        self.read_only.unwrap_or(false)
    }
}

impl VolumeSource for EphemeralVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        let manager = &volume.node.volumes;
        manager.set_up_claim(volume.pod_volume()).err_into().boxed()
    }
}
