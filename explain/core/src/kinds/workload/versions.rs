//! Pods of one workload that run different images under the same tag.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_active};
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::Pod;

use crate::kinds::scheduling::enumerate;

/// Returns the finding about the first tag that has several digests. A node reports the digest of the index, so an image
/// for several platforms has only one.
pub fn explain(id: &ObjectId, pods: &[Arc<Pod>]) -> Option<Finding> {
    // The names of the pods, by image, pull policy and digest.
    let mut images: BTreeMap<_, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for pod in pods.iter().filter(|pod| is_active(pod)) {
        for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
            let status = container_statuses(pod).find(|status| status.name == container.name);
            if let Some(image) = container
                .image
                .as_deref()
                .filter(|image| !image.contains('@'))
                && let Some((_, digest)) = status.and_then(|status| status.image_id.split_once('@'))
            {
                let digests = images
                    .entry((image, container.image_pull_policy.as_deref()))
                    .or_default();
                digests.entry(digest).or_default().push(pod.name());
            }
        }
    }
    let ((image, policy), digests) = images.into_iter().find(|(_, digests)| digests.len() > 1)?;

    let follows_tag = policy == Some("Always") || oci::name::is_in_cluster(image);
    let fix = if follows_tag && !id.kind.starts_with("Replica") {
        Fix::guess("replace the pods, so that all run the current image of the tag")
            .command(format!("orlop rollout restart {}", id.arguments()))
    } else {
        Fix::guess(
            "give each release its own tag, or set imagePullPolicy: Always, and replace the pods",
        )
    };
    let message = format!(
        "runs {} different images with the name {image}: the tag has moved",
        digests.len()
    );
    let finding = Finding::notice("SeveralDigests", id.clone(), message).fix(fix);
    let lines = digests
        .into_iter()
        .take(4)
        .map(|(digest, pods)| format!("{digest:.19} runs in {}", enumerate(pods)));
    Some(finding.with_evidence(lines))
}
