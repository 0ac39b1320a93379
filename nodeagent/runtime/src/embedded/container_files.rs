//! Finds the files of a container, for `orlop image commit` and `export`.

use std::path::PathBuf;

use cri::RuntimeError;
use cri::build::ContainerFiles;
use futures::future::BoxFuture;
use serde_json::Value;

use super::metadata::{self, ContainerRecord};
use super::{EmbeddedRuntime, blocking};

impl EmbeddedRuntime {
    /// Returns the files of the latest container of this name in a pod, whether it runs or has
    /// exited.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`] if there is none, also from the moment at which its removal
    /// begins.
    pub fn container_files<'a>(
        &'a self,
        namespace: &'a str,
        pod: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<ContainerFiles, RuntimeError>> {
        Box::pin(self.find_container_files(namespace, pod, name))
    }

    /// Returns the id of a container that uses the image `id` as its root file system or as a
    /// volume.
    pub fn container_with_image(&self, id: &str) -> Option<String> {
        let has_image = |record: &ContainerRecord| {
            record.image_id == id || record.volume_images.iter().any(|image| image == id)
        };
        self.container_ids(has_image).into_iter().next()
    }

    async fn find_container_files(
        &self,
        namespace: &str,
        pod: &str,
        name: &str,
    ) -> Result<ContainerFiles, RuntimeError> {
        let not_found = RuntimeError::NotFound {
            what: format!("container {name} of pod {pod}"),
        };
        let Some(record) = self.latest_container(namespace, pod, name) else {
            return Err(not_found);
        };
        let id_mapping = self
            .lock()
            .sandboxes
            .get(&record.sandbox)
            .and_then(|sandbox| sandbox.user_namespace);

        let this = self.shared()?;
        blocking(move || {
            let dir = this.paths.container(&record.id);
            let images = &this.config.images;
            let spec: Value = metadata::read(&dir.join("config.json")).ok_or(not_found)?;
            let mounts = spec["mounts"].as_array().into_iter().flatten();
            let image = this.find_image(&record.image_id)?;

            Ok(ContainerFiles {
                layers: image
                    .layers
                    .iter()
                    .map(|layer| images.layers_dir().join(layer))
                    .collect(),
                upper: dir.join("upper"),
                id_mapping,
                mount_targets: mounts
                    .filter_map(|mount| mount["destination"].as_str())
                    .map(PathBuf::from)
                    .collect(),
                config: images
                    .configuration(&image)
                    .map_err(|error| error.into_runtime(&record.image))?,
                reference: record.image_digest,
            })
        })
        .await
    }

    fn latest_container(&self, namespace: &str, pod: &str, name: &str) -> Option<ContainerRecord> {
        let state = self.lock();
        let belongs_to_pod = |record: &ContainerRecord| {
            let sandbox = state.sandboxes.get(&record.sandbox);
            sandbox.is_some_and(|sandbox| {
                sandbox.pod_namespace == namespace && sandbox.pod_name == pod
            })
        };

        let records = state.containers.values().map(|container| &container.record);
        let attempts = records.filter(|record| {
            record.name == name && !record.is_build_step && belongs_to_pod(record)
        });
        attempts.max_by_key(|record| record.created_at).cloned()
    }
}
