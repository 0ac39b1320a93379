//! `nfs` volumes: a directory that a file server exports.

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use k8s_openapi::api::core::v1::NFSVolumeSource;
use nodeagent_core::volume::spec::VolumeSpec;

use super::{VolumeContext, VolumeError, VolumeSource};

impl VolumeSource for NFSVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        let spec = VolumeSpec::of_inline_nfs(volume.pod, volume.name, self);
        volume
            .node
            .volumes
            .set_up_inline(volume.pod_volume(), spec)
            .err_into()
            .boxed()
    }
}
