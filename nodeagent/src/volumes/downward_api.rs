//! `downwardAPI` volumes: files with fields of the pod, in memory, because annotations may be
//! secret.

use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, DownwardAPIVolumeSource};
use nodeagent_core::volume_payload::{self, VolumePayload};

use super::{VolumeContext, VolumeError, VolumeSource, file_mode};

impl VolumeSource for DownwardAPIVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        async {
            let files = files(volume, self.items.as_deref(), file_mode(self.default_mode))?;
            volume.write_files(self, files, self.default_user)
        }
        .boxed()
    }

    fn is_read_only(&self) -> bool {
        true
    }

    fn is_in_memory(&self) -> bool {
        true
    }
}

/// Returns the files with fields of the pod.
pub(super) fn files(
    volume: &VolumeContext<'_>,
    items: Option<&[DownwardAPIVolumeFile]>,
    mode: u32,
) -> Result<VolumePayload, VolumeError> {
    let ips = volume.node.pod_ips(volume.pod);
    let fields = volume.node.fields(volume.pod, &ips);
    let items = items.unwrap_or_default();
    Ok(volume_payload::downward_api(&fields, items, mode)?)
}
