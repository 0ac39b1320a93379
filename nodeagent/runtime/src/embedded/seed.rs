//! Fills volumes from the images of the node.

use cri::build::PAUSE_IMAGE;
use cri::{RuntimeError, VolumeSeed};
use jiff::Timestamp;

use super::{EmbeddedRuntime, blocking, internal};
use crate::shim::seed::{self, SeedImage};

impl EmbeddedRuntime {
    /// See [`cri::ContainerRuntime::seed_volume`].
    pub(super) async fn seed_volume_inner(&self, seed: VolumeSeed) -> Result<bool, RuntimeError> {
        if seed.image == PAUSE_IMAGE {
            return Ok(false);
        }

        let this = self.shared()?;
        // Without the lock, `mark_used` could write the record of a removed image again.
        let image_use = self.image_use.clone().read_owned().await;
        let record = self.find_image(&seed.image)?;
        blocking(move || {
            let images = &this.config.images;
            images.mark_used(&record.id, Timestamp::now());
            drop(image_use);

            let mount_point = this.config.state_dir.join("seed");
            std::fs::create_dir_all(&mount_point)
                .map_err(internal("cannot create a mount point"))?;

            let image = SeedImage {
                layers: record
                    .layers
                    .iter()
                    .rev()
                    .map(|layer| images.layers_dir().join(layer))
                    .collect(),
                exists: &|| this.find_image(&record.id).is_ok(),
                mount_point: &mount_point,
            };
            seed::fill(&seed, &image).map_err(|error| RuntimeError::Internal(error.to_string()))
        })
        .await
    }
}
