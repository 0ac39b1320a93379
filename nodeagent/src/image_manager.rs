//! Provides the images of a container and of its `image` volumes, with the pod's pull secrets.

use std::time::{Duration, Instant};

use api_typed::object::Object as _;
use api_typed::pull_secrets::Keyring;
use client::core::event_correlator::{EventInfo, EventType};
use cri::{Image, RuntimeError};
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::image_pull::{self, ImageRequest};
use nodeagent_core::lifecycle::ImagePullError;
use nodeagent_core::pod;
use registry_core::isolation;

use crate::context::KubeletContext;

/// The image, and the duration of its pull if there was one.
pub(crate) type Outcome = Result<(Image, Option<Duration>), ImagePullError>;

/// Pulls images for one pod.
pub(crate) struct ImageManager<'a> {
    pub(crate) node: &'a KubeletContext,
    pub(crate) pod: &'a Pod,
    /// Secrets that were cached earlier are fetched again.
    pub(crate) since: Instant,
}

// === impl ImageManager ===

impl ImageManager<'_> {
    /// Provides the images of a container and of its volumes. Returns the container's own image,
    /// and calls `on_pull` if that image is pulled.
    pub(crate) async fn ensure_images(&self, container: &str, on_pull: impl FnOnce()) -> Outcome {
        let spec = pod::find_container(self.pod, container);
        let spec = spec.ok_or_else(|| ImagePullError::Pull("no such container".to_owned()))?;

        for request in ImageRequest::of_volumes(self.pod, &spec) {
            let on_pull = || {
                self.record_event(
                    EventType::Normal,
                    "Pulling",
                    format!("Pulling image {:?}", request.name),
                )
            };
            let outcome = self.ensure_image(request, on_pull).await;
            outcome.map_err(|cause| ImagePullError::Volume {
                image: request.name.to_owned(),
                cause: Box::new(cause),
            })?;
        }

        self.ensure_image(ImageRequest::of_container(&spec), on_pull)
            .await
    }

    /// Provides one image, and calls `on_pull` if the image is pulled.
    pub(crate) async fn ensure_image(
        &self,
        request: ImageRequest<'_>,
        on_pull: impl FnOnce(),
    ) -> Outcome {
        let name = request.name;
        self.check_namespace([name])?;
        let mut present =
            self.node
                .runtime
                .image_status(name)
                .await
                .map_err(|error| match error {
                    RuntimeError::InvalidImageName { detail, .. } => {
                        ImagePullError::InvalidName(detail)
                    }
                    error => ImagePullError::Pull(error.to_string()),
                })?;

        if let Some(image) = &present {
            // The pod may have named the image by its ID, so its other names must be checked too.
            self.check_namespace(image.tags.iter().chain(&image.digests).map(String::as_str))?;
            if self.is_outdated(request, image).await {
                present = None;
            }
        }
        if let Some(outcome) = request.without_pull(present.as_ref()) {
            return Ok((outcome?, None));
        }

        // Try each matching pull secret, or pull anonymously if none matches.
        on_pull();
        let started_at = Instant::now();
        let mut credentials: Vec<_> = self
            .keyring()
            .await
            .lookup(name)
            .into_iter()
            .map(Some)
            .collect();
        if credentials.is_empty() {
            credentials.push(None);
        }
        let mut errors = Vec::new();
        for auth in credentials {
            match self.node.runtime.pull_image(name, auth).await {
                Ok(image) => return Ok((image, Some(started_at.elapsed()))),
                Err(error) => errors.push(error),
            }
        }

        // Only a pod from the disk cache has no resource version.
        let is_from_disk_cache = self.pod.resource_version().is_empty();
        let image = image_pull::after_failed_pull(&errors, present, is_from_disk_cache)?;
        let message = format!(
            "The registry of {name:?} is unreachable; using the image that was loaded into the node"
        );
        self.record_event(EventType::Warning, "RegistryUnavailable", message);
        Ok((image, None))
    }

    /// Returns whether a stored image must be treated as missing, because its namespace was deleted
    /// or its tag has moved.
    async fn is_outdated(&self, request: ImageRequest<'_>, image: &Image) -> bool {
        let Some(services) = &self.node.config.image_services else {
            return false;
        };
        if !services.is_image_usable(&image.id).await {
            return true;
        }
        request.follows_tag(self.pod) && services.has_tag_moved(request.name).await
    }

    /// Refuses images of the cluster that belong to another namespace, whatever the pull policy is.
    fn check_namespace<'n>(
        &self,
        names: impl IntoIterator<Item = &'n str>,
    ) -> Result<(), ImagePullError> {
        isolation::check(self.pod.namespace(), names)
            .map_err(|error| ImagePullError::Pull(error.to_string()))
    }

    /// Reads the pod's pull secrets. Reports those that are missing or invalid as events.
    pub(crate) async fn keyring(&self) -> Keyring {
        let mut keyring = Keyring::default();
        let mut missing = Vec::new();
        for reference in pod::spec(self.pod)
            .image_pull_secrets
            .as_deref()
            .unwrap_or_default()
        {
            let name = reference.name.as_str();
            if name.is_empty() {
                continue;
            }
            let secret = self
                .node
                .objects
                .secrets
                .get(self.pod, self.pod.namespace(), name, Some(self.since))
                .await;
            // The error is not logged, because it can quote the Secret. The event below names the
            // Secret.
            let Ok(Some(secret)) = secret else {
                missing.push(name);
                continue;
            };
            if let Err(error) = keyring.add(&secret) {
                let message = format!("The image pull secret {name:?} is ignored: {error}");
                self.record_event(EventType::Warning, "InvalidImagePullSecret", message);
            }
        }

        if !missing.is_empty() {
            let message = format!(
                "Unable to retrieve some image pull secrets ({}); attempting to pull the image may \
                 not succeed.",
                missing.join(", ")
            );
            self.record_event(
                EventType::Warning,
                "FailedToRetrieveImagePullSecret",
                message,
            );
        }
        keyring
    }

    fn record_event(&self, kind: EventType, reason: &str, message: String) {
        self.node.recorder.record(EventInfo::new_for(
            self.pod,
            kind,
            reason.to_owned(),
            message,
        ));
    }
}
