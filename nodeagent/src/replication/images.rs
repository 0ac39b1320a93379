//! Pulls the images of the pods of replicas in advance, so that a failover needs no registry.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;

use crate::context::KubeletContext;

/// Interval at which missing images are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(3600);

/// Pulls the `images` that the node lacks, one at a time. An image that needs a pull secret is only
/// pulled when its pod starts.
pub(super) async fn run(node: &KubeletContext, mut images: watch::Receiver<BTreeSet<String>>) {
    loop {
        let wanted = images.borrow_and_update().clone();
        for image in &wanted {
            let is_missing = match node.runtime.image_status(image).await {
                Ok(status) => status.is_none(),
                Err(error) => {
                    tracing::debug!(image, %error, "cannot look up an image; not pulling it");
                    continue;
                }
            };
            let has_pressure = !node.pressure.borrow().is_empty();
            if is_missing
                && !has_pressure
                && let Err(error) = node.runtime.pull_image(image, None).await
            {
                tracing::debug!(image, %error, "cannot pull the image of a replica in advance");
            }
        }

        tokio::select! {
            Ok(()) = images.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !wanted.is_empty() => {}
            else => return,
        }
    }
}
