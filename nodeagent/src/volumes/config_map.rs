//! `configMap` volumes: one file per key of a ConfigMap.

use api_typed::object::Object as _;
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{ConfigMapVolumeSource, KeyToPath};
use nodeagent_core::volume_payload::{self, VolumePayload};

use super::{VolumeContext, VolumeError, VolumeSource, file_mode};

impl VolumeSource for ConfigMapVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        async {
            let mode = file_mode(self.default_mode);
            let items = self.items.as_deref();
            let files = files(volume, &self.name, items, self.optional, mode).await?;
            volume.write_files(self, files, self.default_user)
        }
        .boxed()
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Returns the files of a ConfigMap.
pub(super) async fn files(
    volume: &VolumeContext<'_>,
    name: &str,
    items: Option<&[KeyToPath]>,
    optional: Option<bool>,
    mode: u32,
) -> Result<VolumePayload, VolumeError> {
    let cache = &volume.node.objects.config_maps;
    let namespace = volume.pod.namespace();
    let config_map = cache.get(volume.pod, namespace, name, volume.since).await?;

    let optional = optional.unwrap_or(false);
    let files = volume_payload::config_map(name, config_map.as_deref(), items, optional, mode)?;
    Ok(files)
}
