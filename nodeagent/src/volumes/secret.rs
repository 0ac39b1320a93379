//! `secret` volumes: one file per key of a Secret, in memory, so that they are never written to
//! disk.

use api_typed::object::Object as _;
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{KeyToPath, SecretVolumeSource};
use nodeagent_core::volume_payload::{self, VolumePayload};

use super::{VolumeContext, VolumeError, VolumeSource, file_mode};

impl VolumeSource for SecretVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        async {
            let name = self.secret_name.as_deref().unwrap_or_default();
            let mode = file_mode(self.default_mode);
            let files = files(volume, name, self.items.as_deref(), self.optional, mode).await?;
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

/// Returns the files of a Secret.
pub(super) async fn files(
    volume: &VolumeContext<'_>,
    name: &str,
    items: Option<&[KeyToPath]>,
    optional: Option<bool>,
    mode: u32,
) -> Result<VolumePayload, VolumeError> {
    let cache = &volume.node.objects.secrets;
    let namespace = volume.pod.namespace();
    let secret = cache.get(volume.pod, namespace, name, volume.since).await?;

    let optional = optional.unwrap_or(false);
    let files = volume_payload::secret(name, secret.as_deref(), items, optional, mode)?;
    Ok(files)
}
