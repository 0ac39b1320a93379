//! ImageLocality: prefers nodes that already have the images of a pod.

use super::{Candidate, Plugin, SchedulingCycle};

/// Images below this size do not count, in bytes.
const MIN_IMAGE_BYTES: i64 = 23 << 20;
/// Maximum size per container that counts, in bytes.
const MAX_IMAGE_BYTES: i64 = 1000 << 20;

/// The plugin.
pub(crate) struct ImageLocality;

impl Plugin for ImageLocality {
    type Cached = ();
    type State<'a> = ();

    fn add_scores((): &(), cycle: &SchedulingCycle<'_>, nodes: &[Candidate<'_>], totals: &mut [i64]) {
        let images = &cycle.pod.equivalence_class.images;
        let known = &cycle.cluster.images.sizes;
        let sizes = images.iter().filter_map(|image| {
            let is_tagged = image.rsplit('/').next().is_some_and(|last| last.contains([':', '@']));
            if is_tagged { known.get(image) } else { known.get(&format!("{image}:latest")) }
        });
        let sizes: Vec<_> = sizes.collect();
        if sizes.is_empty() {
            return;
        }
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX).max(1);
        let max = MAX_IMAGE_BYTES.saturating_mul(number(images.len()));
        for (total, node) in totals.iter_mut().zip(nodes) {
            // Scale the score by the share of nodes that have the image, to avoid packing all pods onto the first
            // node that pulled it.
            let scaled = sizes.iter().filter_map(|by_node| {
                let size = by_node.get(&node.index)?;
                Some(size.saturating_mul(number(by_node.len())) / number(cycle.cluster.names.len()))
            });
            let bytes = scaled.fold(0, i64::saturating_add).clamp(MIN_IMAGE_BYTES, max);
            *total += Self::WEIGHT * 100 * (bytes - MIN_IMAGE_BYTES) / (max - MIN_IMAGE_BYTES);
        }
    }
}
