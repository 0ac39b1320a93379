//! Gives the cluster the images that the containers run.
//!
//! An image may exist only in Docker, or its tag may have moved since Docker pulled it. Another
//! image could convert the data, so a move never changes it. Services with `build` are built from
//! the project, as in every deployment.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use command_plan::{Action, Object, Step};
use compose_core::{Image, Requirements};
use compose_model::Project;
use image_commands::lookup;
use kubectl::report;
use oci::{ContainerConfig, ImageName};
use serde_json::{Value, json};

use super::engine::{self, Container, Engine};
use crate::draft::Deployment;
use crate::pins::{self, REGISTRY_TIMEOUT};

/// What a deployment takes from Docker's images.
#[derive(Default)]
pub struct DockerImages {
    /// IDs of the images to copy, by their references in the project.
    copied: BTreeMap<String, String>,
    /// Configurations that stand in until these images are copied or built.
    configs: BTreeMap<String, ContainerConfig>,
}

/// Returns whether a deployment would find the same files under a reference as Docker has.
async fn is_available(
    deployment: &Deployment<'_>,
    reference: &str,
    image: &engine::Image,
) -> Result<bool> {
    let is_same = |config: &Value| config["rootfs"]["diff_ids"] == json!(image.root.layers);
    let name = lookup::name_in_namespace(reference, &deployment.target.namespace)?;
    if lookup::find(&deployment.state.images, &name).is_some() {
        return Ok(is_same(
            &lookup::config_in_cluster(&deployment.target.client, &name).await?,
        ));
    }

    // Error ignored: an image that no registry offers is copied, which the plan shows.
    let found = tokio::time::timeout(REGISTRY_TIMEOUT, lookup::in_registry(reference)).await;
    Ok(matches!(found, Ok(Ok((_, config))) if is_same(&config)))
}

// === impl DockerImages ===

impl DockerImages {
    /// Finds the images to copy, and removes them from the requirements. Changes nothing else.
    pub async fn find(
        deployment: &Deployment<'_>,
        engine: &Engine,
        containers: &[Container],
        project: &Project,
        required: &mut Requirements,
    ) -> Result<Self> {
        let mut images = Self::default();
        let mut seen = BTreeMap::new();
        for container in containers {
            let service = container.service();
            let image = engine.image(&container.image).await?;
            let config = pins::parse_config(&json!({"config": image.config}))?;
            for build in &required.builds {
                if build.services.iter().any(|built| built == service) {
                    images
                        .configs
                        .extend(build.tags.iter().map(|tag| (tag.clone(), config.clone())));
                }
            }

            let declared = project
                .services
                .get(service)
                .and_then(|service| service.image.as_ref());
            let Some(reference) = declared else { continue };
            if !required.images.contains_key(reference) || reference.contains('@') {
                continue;
            }
            let created_from = &container.config.image;
            if *created_from != image.id && !lookup::is_same_name(reference, created_from) {
                report!(
                    "warning: {service} runs {created_from} under Docker, but gets {reference}"
                );
                continue;
            }

            if let Some(other) = seen.insert(reference, image.id.clone()) {
                ensure!(
                    other == image.id,
                    "the containers run different versions of {reference}; update them with `docker \
                     compose up --detach`, or give each version a tag"
                );
            } else if !is_available(deployment, reference, &image).await? {
                images.copied.insert(reference.clone(), image.id);
                images.configs.insert(reference.clone(), config);
            }
        }

        required
            .images
            .retain(|reference, _| !images.copied.contains_key(reference));
        Ok(images)
    }

    /// Completes the images that a translation expects, so that the plan knows their volumes.
    pub fn predict(&self, expected: &mut BTreeMap<String, Image>) {
        for (reference, config) in &self.configs {
            let image = expected.entry(reference.clone()).or_insert_with(|| Image {
                reference: reference.clone(),
                config: None,
            });
            let known = image.config.get_or_insert_with(|| config.clone());
            known.volumes.extend(config.volumes.clone());
        }
    }

    pub fn steps(&self, namespace: &str) -> Vec<Step> {
        let step = |reference: &String| {
            let message = format!(
                "copy the image {reference} from Docker, because no registry offers this version"
            );
            Step::new(
                Action::Copy,
                Object::new("Image", namespace, reference),
                message,
            )
        };
        self.copied.keys().map(step).collect()
    }

    /// Copies the images into the namespace, and returns them by their references.
    pub async fn store(
        &self,
        deployment: &Deployment<'_>,
        engine: &Engine,
    ) -> Result<BTreeMap<String, Image>> {
        let Deployment { target, record, .. } = deployment;
        let mut stored = BTreeMap::new();
        for (reference, id) in &self.copied {
            report!("Copying the image {reference} from Docker");
            let copy = async {
                let file = tempfile::NamedTempFile::new()?;
                engine.save(id, file.reopen()?).await?;
                let name = lookup::name_in_namespace(reference, &target.namespace)?;
                let digest = lookup::load_archive(&target.client, file.path(), &name).await?;
                let pinned = ImageName {
                    digest: Some(digest),
                    ..name
                };
                pins::in_cluster(target, record, &pinned).await
            };
            let image = copy
                .await
                .with_context(|| format!("cannot copy the image {reference}"))?;
            stored.insert(reference.clone(), image);
        }
        Ok(stored)
    }
}
