//! `projected` volumes: files of several ConfigMaps, Secrets, pod fields, service account tokens,
//! ClusterTrustBundles and pod certificates in one directory.

use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{ProjectedVolumeSource, VolumeProjection};
use nodeagent_core::pod_certificate::Credentials;
use nodeagent_core::trust_bundle::trust_anchors;
use nodeagent_core::volume_payload::{self, FileProjection, VolumePayload};

use super::{
    VolumeContext, VolumeError, VolumeSource, config_map, downward_api, file_mode, secret,
};

/// Lifetime of a service account token without `expirationSeconds`.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

impl VolumeSource for ProjectedVolumeSource {
    fn set_up<'a>(
        &'a self,
        volume: &'a VolumeContext<'a>,
    ) -> BoxFuture<'a, Result<(), VolumeError>> {
        async {
            let mut payload = VolumePayload::new();
            // Continue after an error, so that all certificates are requested at once.
            let mut outcome = Ok(());
            for (index, projection) in self.sources.iter().flatten().enumerate() {
                let add_files = async {
                    payload.extend(files(volume, projection, file_mode(self.default_mode)).await?);
                    payload.extend(credential_files(volume, self, index, projection).await?);
                    Ok::<_, VolumeError>(())
                };
                outcome = outcome.and(add_files.await);
            }
            outcome?;

            volume.write_files(self, payload, self.default_user)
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

/// Returns the files of a ConfigMap, Secret or downward API source.
async fn files(
    volume: &VolumeContext<'_>,
    projection: &VolumeProjection,
    mode: u32,
) -> Result<VolumePayload, VolumeError> {
    let mut payload = VolumePayload::new();
    if let Some(source) = &projection.config_map {
        let items = source.items.as_deref();
        let files = config_map::files(volume, &source.name, items, source.optional, mode).await?;
        payload.extend(files);
    }
    if let Some(source) = &projection.secret {
        let items = source.items.as_deref();
        let files = secret::files(volume, &source.name, items, source.optional, mode).await?;
        payload.extend(files);
    }
    if let Some(source) = &projection.downward_api {
        payload.extend(downward_api::files(volume, source.items.as_deref(), mode)?);
    }
    Ok(payload)
}

/// Returns the files of the sources whose permissions depend on the pod's user.
async fn credential_files(
    volume: &VolumeContext<'_>,
    settings: &ProjectedVolumeSource,
    index: usize,
    projection: &VolumeProjection,
) -> Result<VolumePayload, VolumeError> {
    let node = volume.node;
    let pod = volume.pod;
    let mut payload = VolumePayload::new();
    let mut add = |path: &str, content: &str, user: Option<i64>| {
        let (mode, owner) = volume_payload::credential_permissions(
            pod,
            file_mode(settings.default_mode),
            user.or(settings.default_user),
        );
        payload.insert(
            volume_payload::validate_path(path)?,
            FileProjection {
                content: content.into(),
                mode,
                owner,
            },
        );
        Ok::<_, VolumeError>(())
    };

    if let Some(source) = &projection.service_account_token {
        let audience = source.audience.as_deref().unwrap_or_default();
        let seconds = source.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
        let token = node.tokens.get(pod, audience, seconds).await?;
        add(&source.path, &token.value, source.user)?;
    }

    if let Some(source) = &projection.cluster_trust_bundle {
        let bundles = node.trust_bundles.synced().await?.store();
        let anchors = trust_anchors(source, bundles.iter());
        add(&source.path, &anchors?, source.user)?;
    }

    if let Some(source) = &projection.pod_certificate {
        let Credentials { key, chain } = node
            .certificates
            .get(pod, (volume.name, index), source)
            .await?;
        let bundle = format!("{key}{chain}");
        for (path, content) in [
            (&source.credential_bundle_path, bundle),
            (&source.key_path, key),
            (&source.certificate_chain_path, chain),
        ] {
            if let Some(path) = path.as_deref().filter(|path| !path.is_empty()) {
                add(path, &content, source.user)?;
            }
        }
    }

    Ok(payload)
}
