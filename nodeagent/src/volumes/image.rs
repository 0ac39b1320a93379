//! `image` volumes: the files of a container image, read-only (KEP-4639).
//!
//! As in the kubelet, the volume's image is pulled together with the container's image, and the
//! container runtime mounts it. So there is nothing to set up here.

use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ImageVolumeSource;

use super::{VolumeContext, VolumeError, VolumeSource};

impl VolumeSource for ImageVolumeSource {
    fn set_up<'a>(&'a self, _: &'a VolumeContext<'a>) -> BoxFuture<'a, Result<(), VolumeError>> {
        async { Ok(()) }.boxed()
    }

    fn image(&self) -> Option<&str> {
        self.reference.as_deref()
    }

    fn is_read_only(&self) -> bool {
        true
    }
}
