//! Decides which images a container needs, and whether they are pulled.
//!
//! <https://kubernetes.io/docs/concepts/containers/images/#image-pull-policy>

use api_typed::container_options;
use api_typed::pod::container_statuses;
use cri::{Image, RuntimeError};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::lifecycle::ImagePullError;
use crate::pod;

/// Image that a container needs.
#[derive(Clone, Copy, Debug)]
pub struct ImageRequest<'a> {
    /// Image name from the pod spec.
    pub name: &'a str,
    policy: Option<&'a str>,
}

// === impl ImageRequest ===

impl<'a> ImageRequest<'a> {
    /// Returns an image that is pulled unless the node has it.
    pub fn if_not_present(name: &'a str) -> Self {
        Self { name, policy: None }
    }

    /// Returns the container's own image.
    pub fn of_container(container: &'a Container) -> Self {
        Self {
            name: container.image.as_deref().unwrap_or_default(),
            policy: container.image_pull_policy.as_deref(),
        }
    }

    /// Returns the images of the volumes that the container mounts, or with which its mounts are
    /// filled.
    pub fn of_volumes(pod: &'a Pod, container: &Container) -> Vec<Self> {
        // Invalid options are reported when the container is created.
        let seeds = container_options::of_container(pod, &container.name)
            .unwrap_or_default()
            .seed;
        let mounted = container
            .volume_mounts
            .iter()
            .flatten()
            .map(|mount| &mount.name);
        let names: Vec<&String> = mounted
            .chain(seeds.values().filter_map(|seed| seed.volume.as_ref()))
            .collect();

        let volumes = pod::spec(pod).volumes.iter().flatten();
        volumes
            .filter(|volume| names.contains(&&volume.name))
            .filter_map(|volume| volume.image.as_ref())
            .map(|source| Self {
                name: source.reference.as_deref().unwrap_or_default(),
                policy: source.pull_policy.as_deref(),
            })
            .collect()
    }

    /// Returns whether the image is pulled again if its tag has moved in the cluster's registry.
    /// That does not apply to a pod that has already run the image, because a crash must not start
    /// another release.
    pub fn follows_tag(&self, pod: &Pod) -> bool {
        if matches!(self.policy, Some("Always" | "Never")) {
            return false;
        }

        let has_run = pod::all_containers(pod)
            .filter(|container| container.image.as_deref() == Some(self.name))
            .any(|container| {
                container_statuses(pod)
                    .any(|status| status.name == container.name && !status.image_id.is_empty())
            });
        !has_run
    }

    /// Returns the result if the pull policy decides it without a pull, or `None` if the image must
    /// be pulled. `present` is the image that the node has.
    pub fn without_pull(&self, present: Option<&Image>) -> Option<Result<Image, ImagePullError>> {
        match self.policy {
            Some("Always") => None,
            Some("Never") => Some(present.cloned().ok_or(ImagePullError::NeverPull)),
            _ => present.cloned().map(Ok),
        }
    }
}

/// Returns the result after the pull has failed with all credentials.
///
/// Unlike the kubelet, the node uses an image that an administrator has imported if it cannot reach
/// the registry, so that manifests with `Always` work offline. Pulled images are never used in this
/// way: they may need credentials. The exception is a pod that `has_run` with the image, and starts
/// again while no API server is available.
///
/// # Errors
/// [`ImagePullError::Pull`] with the messages of all `errors`, if no stored image may be used.
pub fn after_failed_pull(
    errors: &[RuntimeError],
    present: Option<Image>,
    has_run: bool,
) -> Result<Image, ImagePullError> {
    let is_unreachable = errors
        .iter()
        .all(|error| matches!(error, RuntimeError::RegistryUnavailable { .. }));
    let is_imported = present.as_ref().is_some_and(|image| image.imported);
    if is_unreachable
        && (is_imported || has_run)
        && let Some(image) = present
    {
        return Ok(image);
    }

    let mut details: Vec<String> = errors.iter().map(detail).collect();
    details.dedup();
    if is_imported {
        details.push(
            "to use the image that was loaded into the node, set the pull policy to IfNotPresent"
                .to_owned(),
        );
    }
    Err(ImagePullError::Pull(details.join("; ")))
}

/// Describes an error without the image name.
fn detail(error: &RuntimeError) -> String {
    match error {
        RuntimeError::Pull { detail, .. } | RuntimeError::RegistryUnavailable { detail, .. } => {
            detail.clone()
        }
        error => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(imported: bool) -> Option<Image> {
        Some(Image {
            imported,
            pinned: imported,
            ..Image::default()
        })
    }

    #[test]
    fn pull_policy_decides() {
        for (policy, present, missing) in [
            ("Always", None, None),
            ("IfNotPresent", Some(true), None),
            ("Never", Some(true), Some(false)),
        ] {
            let request = ImageRequest {
                name: "a",
                policy: Some(policy),
            };
            let outcomes = [image(true), None].map(|present| {
                request
                    .without_pull(present.as_ref())
                    .map(|outcome| outcome.is_ok())
            });
            assert_eq!(outcomes, [present, missing], "{policy}");
        }
    }

    #[test]
    fn only_a_pod_that_has_not_run_the_image_follows_its_tag() {
        for (policy, id, expected) in [
            ("IfNotPresent", "", true),
            ("IfNotPresent", "1", false),
            ("Never", "", false),
        ] {
            let status = serde_json::json!({"name": "c", "image": "a", "imageID": id, "ready": false, "restartCount": 0});
            let spec = serde_json::json!({"containers": [{"name": "c", "image": "a"}]});
            let pod = serde_json::json!({"spec": spec, "status": {"containerStatuses": [status]}});
            let request = ImageRequest {
                name: "a",
                policy: Some(policy),
            };
            assert_eq!(
                request.follows_tag(&serde_json::from_value(pod).unwrap()),
                expected,
                "{policy} {id}"
            );
        }
    }

    #[test]
    fn only_imported_images_replace_an_unreachable_registry() {
        let unreachable = [RuntimeError::RegistryUnavailable {
            reference: "a".into(),
            detail: "no route".into(),
        }];
        assert!(after_failed_pull(&unreachable, image(true), false).is_ok());
        assert!(after_failed_pull(&unreachable, image(false), true).is_ok());
        assert_eq!(
            after_failed_pull(&unreachable, image(false), false),
            Err(ImagePullError::Pull("no route".into()))
        );
        let denied = [RuntimeError::Pull {
            reference: "a".into(),
            detail: "401".into(),
        }];
        assert!(
            matches!(after_failed_pull(&denied, image(true), true), Err(ImagePullError::Pull(text)) if text.contains("IfNotPresent"))
        );
    }
}
