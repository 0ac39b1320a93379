//! `csi` volumes: a volume that a CSI driver creates for one pod, and deletes with it (KEP-596).

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use k8s_openapi::api::core::v1::CSIVolumeSource;
use nodeagent_core::volume::spec::VolumeSpec;

use super::{VolumeContext, VolumeError, VolumeSource};

impl VolumeSource for CSIVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        // Pod security allows `csi` volumes, so they must not reach the drivers of other volume
        // types, whose names contain a slash, such as `kubernetes.io/host-path`.
        if self.driver.contains('/') {
            let error = VolumeError::Unsupported(format!("the driver {}", self.driver));
            return async { Err(error) }.boxed();
        }

        let spec = VolumeSpec::of_inline_csi(volume.pod, volume.name, self);
        volume
            .node
            .volumes
            .set_up_inline(volume.pod_volume(), spec)
            .err_into()
            .boxed()
    }
}
