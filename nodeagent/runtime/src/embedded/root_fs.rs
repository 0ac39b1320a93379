//! Files and defaults of a new container. They come from an image, the built-in pause image, or a
//! build step.

use cri::build::PAUSE_IMAGE;
use image_store::{EMPTY_LAYER, ImageConfig, ImageRecord};

use super::metadata::new_id;
use crate::shim::bundle::{ImageVolume, Purpose};

/// Root file system of a container that is being created.
#[derive(Default)]
pub(super) struct RootFs {
    /// Id that the container gets.
    pub(super) container_id: String,
    /// Image id.
    pub(super) id: String,
    /// Image name for the container's status.
    pub(super) name: String,
    /// The image as `name@digest`, if it has a name.
    pub(super) digest: Option<String>,
    /// Layers, topmost first: names in the image store, or absolute paths.
    pub(super) layers: Vec<String>,
    /// User, environment and command.
    pub(super) run: ImageConfig,
    /// Layers that a step of a build mounts.
    pub(super) volumes: Vec<ImageVolume>,
    pub(super) purpose: Purpose,
}

impl RootFs {
    /// Returns the files of an image that a pod names `reference`.
    pub(super) fn of_image(image: &ImageRecord, reference: &str) -> RootFs {
        let names = image.status(reference);
        RootFs {
            container_id: new_id(),
            id: image.id.clone(),
            name: names
                .tags
                .first()
                .or(names.digests.first())
                .unwrap_or(&image.id)
                .clone(),
            digest: names.digests.first().cloned(),
            layers: image.layers.iter().rev().cloned().collect(),
            run: image.run.clone(),
            ..RootFs::default()
        }
    }

    /// Returns the empty files of [`PAUSE_IMAGE`]. Its command is never executed.
    pub(super) fn of_pause() -> RootFs {
        RootFs {
            container_id: new_id(),
            id: PAUSE_IMAGE.to_owned(),
            name: PAUSE_IMAGE.to_owned(),
            layers: vec![EMPTY_LAYER.to_owned()],
            run: ImageConfig {
                cmd: vec!["pause".to_owned()],
                ..ImageConfig::default()
            },
            purpose: Purpose::Pause,
            ..RootFs::default()
        }
    }
}

/// Returns the status of [`PAUSE_IMAGE`], which is not in the image store.
pub(super) fn pause_image() -> cri::Image {
    cri::Image {
        id: PAUSE_IMAGE.to_owned(),
        tags: vec![PAUSE_IMAGE.to_owned()],
        imported: true,
        pinned: true,
        ..cri::Image::default()
    }
}
