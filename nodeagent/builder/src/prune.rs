//! The node's part of `orlop image prune`: removes the build cache and the unused unpacked images
//! of a namespace.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use image_store::ImageRecord;
use jiff::Timestamp;
use layers::Budget;

use crate::eviction;
use crate::session::Builder;

/// A container that is being created has marked its image as used within this time.
const MIN_IMAGE_AGE: Duration = Duration::from_secs(120);

impl Builder {
    /// Removes what was not used for `min_age`, and returns the space that this frees. `is_used`
    /// gets image ids. Blocks.
    pub(crate) fn prune(
        &self,
        namespace: &str,
        min_age: Duration,
        is_dry_run: bool,
        is_used: &dyn Fn(&str) -> bool,
    ) -> io::Result<u64> {
        let mut freed = eviction::prune(&self.cache, namespace, min_age, is_dry_run)?;

        let is_unused = |image: &ImageRecord| {
            let age = Timestamp::now()
                .as_second()
                .abs_diff(image.last_used.unwrap_or(0));
            image
                .owner
                .as_ref()
                .is_some_and(|owner| owner.namespace == namespace)
                && age >= min_age.max(MIN_IMAGE_AGE).as_secs()
                && !is_used(&image.id)
        };
        let (unused, kept): (Vec<_>, Vec<_>) = self
            .images
            .list()
            .into_iter()
            .partition(|image| is_unused(image));

        // Images share layers. Each counts once, unless an image that stays has it.
        let mut seen: BTreeSet<&String> = kept.iter().flat_map(|image| &image.layers).collect();
        for image in &unused {
            for layer in image.layers.iter().filter(|layer| seen.insert(*layer)) {
                let bytes =
                    layers::disk_usage(&self.images.layers_dir().join(layer), &Budget::default());
                match bytes {
                    Ok(bytes) => freed = freed.saturating_add(bytes),
                    Err(error) => {
                        tracing::debug!(%layer, %error, "cannot measure a layer; not counting it");
                    }
                }
            }
            // A pod may have started while the layers were measured.
            if !is_dry_run
                && self
                    .images
                    .find(&image.id)
                    .is_ok_and(|record| record.is_some_and(|record| is_unused(&record)))
            {
                self.images.remove(&image.id).map_err(io::Error::other)?;
            }
        }
        Ok(freed)
    }
}
