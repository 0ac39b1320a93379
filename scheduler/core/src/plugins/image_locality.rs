//! ImageLocality: prefers nodes that already have the images of a pod.

use std::collections::BTreeMap;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cluster::ImageStates;

/// Images below this size do not count, in bytes.
const MIN_IMAGE_BYTES: i64 = 23 << 20;
/// Maximum size per container that counts, in bytes.
const MAX_IMAGE_BYTES: i64 = 1000 << 20;

/// Plugin that scores a node by the bytes that it would not have to pull.
pub(crate) struct ImageLocality;

impl Plugin for ImageLocality {
    type Cached = ();
    type State<'a> = ();

    fn add_scores(
        (): &(),
        cycle: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        let images = &cycle.pod.equivalence_class.images;
        let sizes: Vec<_> = images
            .iter()
            .filter_map(|image| sizes_by_node(&cycle.cluster.images, image))
            .collect();
        if sizes.is_empty() {
            return;
        }

        let node_count = at_least_one(cycle.cluster.names.len());
        let max_bytes = MAX_IMAGE_BYTES.saturating_mul(at_least_one(images.len()));
        for (total, node) in totals.iter_mut().zip(nodes) {
            // Scale the score by the share of nodes that have the image, to avoid packing all pods
            // onto the first node that pulled it.
            let mut bytes: i64 = 0;
            for by_node in &sizes {
                if let Some(size) = by_node.get(&node.index) {
                    let scaled_size = size.saturating_mul(at_least_one(by_node.len())) / node_count;
                    bytes = bytes.saturating_add(scaled_size);
                }
            }

            let bytes = bytes.clamp(MIN_IMAGE_BYTES, max_bytes);
            *total +=
                Self::WEIGHT * 100 * (bytes - MIN_IMAGE_BYTES) / (max_bytes - MIN_IMAGE_BYTES);
        }
    }
}

/// Returns the size of an image on each node that has it. A name without tag or digest means
/// `:latest`.
fn sizes_by_node<'a>(images: &'a ImageStates, name: &str) -> Option<&'a BTreeMap<usize, i64>> {
    // A colon before the last slash belongs to the port of the registry.
    let last_segment = name.rsplit('/').next().unwrap_or(name);
    if last_segment.contains([':', '@']) {
        images.sizes.get(name)
    } else {
        images.sizes.get(&format!("{name}:latest"))
    }
}

fn at_least_one(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX).max(1)
}
