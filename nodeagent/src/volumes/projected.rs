//! `projected` volumes: files of several ConfigMaps, Secrets, pod fields, service account tokens, ClusterTrustBundles
//! and pod certificates in one directory.

use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{ProjectedVolumeSource, VolumeProjection};
use nodeagent_core::pod_certificate::Credentials;
use nodeagent_core::trust_bundle::trust_anchors;
use nodeagent_core::volume_payload::{self, FileProjection, VolumePayload};

use super::{
    VolumeContext, VolumeError, VolumeSource, config_map, downward_api, file_mode, secret,
};

impl VolumeSource for ProjectedVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        async {
            let mut all = VolumePayload::new();
            // Continue after an error, so that all certificates are requested at once.
            let mut outcome = Ok(());
            for (index, part) in self.sources.iter().flatten().enumerate() {
                let part = async {
                    all.extend(files(volume, part, file_mode(self.default_mode)).await?);
                    all.extend(credential_files(volume, self, index, part).await?);
                    Ok::<_, VolumeError>(())
                };
                outcome = outcome.and(part.await);
            }
            outcome?;
            volume.write_files(self, all, self.default_user)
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

async fn files(
    volume: &VolumeContext<'_>,
    part: &VolumeProjection,
    mode: u32,
) -> Result<VolumePayload, VolumeError> {
    let mut all = VolumePayload::new();
    if let Some(it) = &part.config_map {
        all.extend(
            config_map::files(volume, &it.name, it.items.as_deref(), it.optional, mode).await?,
        );
    }
    if let Some(it) = &part.secret {
        all.extend(secret::files(volume, &it.name, it.items.as_deref(), it.optional, mode).await?);
    }
    if let Some(it) = &part.downward_api {
        all.extend(downward_api::files(volume, it.items.as_deref(), mode)?);
    }
    Ok(all)
}

/// Returns the files of the sources whose permissions depend on the pod's user.
async fn credential_files(
    volume: &VolumeContext<'_>,
    settings: &ProjectedVolumeSource,
    index: usize,
    part: &VolumeProjection,
) -> Result<VolumePayload, VolumeError> {
    let node = volume.node;
    let pod = volume.pod;
    let mut all = VolumePayload::new();
    let mut add = |path: &str, content: &str, user: Option<i64>| {
        let (mode, owner) = volume_payload::credential_permissions(
            pod,
            file_mode(settings.default_mode),
            user.or(settings.default_user),
        );
        all.insert(
            volume_payload::validate_path(path)?,
            FileProjection {
                content: content.into(),
                mode,
                owner,
            },
        );
        Ok::<_, VolumeError>(())
    };
    if let Some(it) = &part.service_account_token {
        let audience = it.audience.as_deref().unwrap_or_default();
        let token = node
            .tokens
            .get(pod, audience, it.expiration_seconds.unwrap_or(3600))
            .await?;
        add(&it.path, &token.value, it.user)?;
    }
    if let Some(it) = &part.cluster_trust_bundle {
        let bundles = node.trust_bundles.synced().await?.store();
        let anchors = trust_anchors(it, bundles.iter());
        add(&it.path, &anchors?, it.user)?;
    }
    if let Some(it) = &part.pod_certificate {
        let Credentials { key, chain } =
            node.certificates.get(pod, (volume.name, index), it).await?;
        let bundle = format!("{key}{chain}");
        for (path, content) in [
            (&it.credential_bundle_path, bundle),
            (&it.key_path, key),
            (&it.certificate_chain_path, chain),
        ] {
            if let Some(path) = path.as_deref().filter(|path| !path.is_empty()) {
                add(path, &content, it.user)?;
            }
        }
    }
    Ok(all)
}
