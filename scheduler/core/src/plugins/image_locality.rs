//! ImageLocality: prefers nodes that already have the images of a pod.

use super::{Candidate, Plugin};
use crate::cluster::ImageStates;
use crate::diagnosis::Reason;
use crate::node::NodeInfo;
use crate::pod::{EquivalenceClass, PodInfo};

/// Images below this size do not count, in bytes.
const MIN_IMAGE_BYTES: i64 = 23 << 20;
/// Maximum size per container that counts, in bytes.
const MAX_IMAGE_BYTES: i64 = 1000 << 20;

/// The plugin. It caches the score.
pub(crate) struct ImageLocality;

impl Plugin for ImageLocality {
    type Cached = i64;
    type State<'a> = ();

    fn evaluate(class: &EquivalenceClass, node: &NodeInfo, images: &ImageStates) -> (i64, Option<Reason>) {
        (score(class, node, images), None)
    }

    fn score(_: &PodInfo, candidate: &Candidate<'_>) -> i64 {
        candidate.cached.image_locality
    }
}

fn score(class: &EquivalenceClass, node: &NodeInfo, images: &ImageStates) -> i64 {
    if node.images.is_empty() || images.nodes == 0 {
        return 0;
    }
    let image_bytes: i64 = class
        .images
        .iter()
        .filter_map(|image| {
            let tagged = image.rsplit('/').next().is_some_and(|last| last.contains([':', '@']));
            let name = if tagged { image.clone() } else { format!("{image}:latest") };
            let size = node.images.get(&name)?;
            let node_count = images.known.get(&name).map_or(1, |(_, node_count)| *node_count);
            // Scale the score by the share of nodes that have the image, to avoid packing all pods onto the first
            // node that pulled it.
            Some(size.saturating_mul(node_count) / images.nodes)
        })
        .sum();
    let containers = i64::try_from(class.images.len()).unwrap_or(i64::MAX).max(1);
    let max = MAX_IMAGE_BYTES.saturating_mul(containers);
    100 * (image_bytes.clamp(MIN_IMAGE_BYTES, max) - MIN_IMAGE_BYTES) / (max - MIN_IMAGE_BYTES)
}
