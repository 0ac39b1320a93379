//! Copies the content of images from the cluster's registry to a backup, and back.

mod create;
mod restore;
#[cfg(test)]
mod tests;

pub(crate) use create::back_up;
pub(crate) use restore::{add_linked_images, restore_image};
