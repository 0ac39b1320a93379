//! Pulls the images for the successors of running pods. [`api_typed::next_images`] has the protocol.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::next_images::{NextImages, PullResult};
use api_typed::object::Object as _;
use api_typed::pod::is_active;
use client::Client;
use client::core::reflector::CacheChange;
use hostfs::blocking::may_block;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::image_pull::ImageRequest;
use nodeagent_core::lifecycle::StatusPatchError;
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;

use crate::context::KubeletContext;
use crate::executor::patch_status;
use crate::image_manager::ImageManager;
use crate::pod_manager::PodManager;

/// Maximum number of images that are pulled for one request. The successor pulls the rest.
const MAX_IMAGES: usize = 16;
/// Delay after the first failed pull. It doubles, as for the image of a container.
const FIRST_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// Delay before an answer is sent again.
const ANSWER_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Work on one request. Dropping it ends the retries, but not a download that has begun.
struct Pull {
    request: NextImages,
    _task: AbortOnDropHandle<()>,
}

/// Answers the requests at the pods of the node.
pub(crate) async fn run(manager: Arc<PodManager>) {
    let pods = manager.informer();
    let mut changes = pods.subscribe();
    let mut pulls: BTreeMap<String, Pull> = BTreeMap::new();

    while let Some(change) = changes.next().await {
        let pod = match change {
            CacheChange::Applied { new, .. } => new,
            CacheChange::Deleted { last } => {
                pulls.remove(last.uid());
                continue;
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => continue,
        };

        let Some(request) = open_request(&pod) else {
            pulls.remove(pod.uid());
            continue;
        };
        if pulls
            .get(pod.uid())
            .is_none_or(|pull| pull.request != request)
        {
            let work = pull_until_done(manager.node.clone(), pod.clone(), request.clone());
            let _task = AbortOnDropHandle::new(tokio::spawn(may_block(work)));
            pulls.insert(pod.uid().to_owned(), Pull { request, _task });
        }
    }
}

/// Returns the request at a pod, unless its images are pulled or no longer awaited.
pub(crate) fn open_request(pod: &Pod) -> Option<NextImages> {
    let mut request = NextImages::of(pod)?;
    if !is_active(pod) || request.result(pod) == Some(PullResult::Pulled) {
        return None;
    }
    request.images = request.images.into_iter().take(MAX_IMAGES).collect();
    Some(request)
}

/// Writes the answer to a request, and retries until the API has the answer.
pub(crate) async fn answer(client: &Client, pod: &Pod, request: &NextImages, result: &PullResult) {
    let patch = json!({
        "metadata": {"uid": pod.uid()},
        "status": {"conditions": [request.condition(result)]},
    });
    while patch_status(client, pod, patch.to_string()).await == Err(StatusPatchError::Transient) {
        tokio::time::sleep(ANSWER_RETRY_INTERVAL).await;
    }
}

async fn pull_until_done(node: Arc<KubeletContext>, pod: Arc<Pod>, request: NextImages) {
    let mut backoff = FIRST_BACKOFF;
    loop {
        let result = pull(&node, &pod, &request).await;
        answer(&node.client, &pod, &request, &result).await;
        if result == PullResult::Pulled {
            return;
        }

        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

async fn pull(node: &KubeletContext, pod: &Pod, request: &NextImages) -> PullResult {
    let images = ImageManager {
        node,
        pod,
        since: Instant::now(),
    };
    for name in &request.images {
        let image = ImageRequest::if_not_present(name);
        if let Err(error) = images.ensure_image(image, || {}).await {
            let (reason, _, message) = error.describe(name);
            return PullResult::Failed(format!("{reason}: {message}"));
        }
    }
    PullResult::Pulled
}

#[cfg(test)]
mod tests {
    use api_typed::next_images::NEXT_IMAGES;

    use super::*;

    #[test]
    fn request_is_cut_to_the_maximum_number_of_images() {
        let images: Vec<String> = (0..100).map(|index| format!("image{index}")).collect();
        let text = json!({"revision": 2, "images": images}).to_string();
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"annotations": {NEXT_IMAGES: text}}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        assert_eq!(open_request(&pod).unwrap().images.len(), MAX_IMAGES);
    }
}
