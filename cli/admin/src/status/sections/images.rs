//! Section about the copies of the images in the cluster's registry.

use registry_core::health::Health as Copies;
use registry_core::image::ImageStatus;
use serde::Deserialize as _;
use serde_json::Value;

use crate::status::observation::{IMAGES, Observation, Reading};
use crate::status::report::{Finding, Health, Section};

/// Key of the section.
pub const KEY: &str = "images";

/// Checks that each image is available, and has a second copy if the cluster has a second node.
pub fn check(observation: &Observation) -> Reading<Section> {
    let result = |image: &Value| check_image(image).map(|it| it.about("Image", image));
    Ok(Section::counting(observation.objects(IMAGES)?.values().map(result).collect(), "available"))
}

fn check_image(image: &Value) -> Option<Finding> {
    let status = match Option::<ImageStatus>::deserialize(&image["status"]) {
        Ok(status) => status.unwrap_or_default(),
        Err(error) => {
            return Some(Health::Unknown.finding("Invalid", format!("its status is invalid: {error}")));
        }
    };
    match Copies::of(&status) {
        Copies::Empty | Copies::Replicated(_) => None,
        Copies::SingleCopy(message) => Some(Health::Warning.finding("SingleCopy", message)),
        Copies::Unavailable(message) => Some(Health::Problem.finding("Unavailable", message)),
        Copies::Unknown => Some(Health::Unknown.finding("NoConditions", "its copies were not checked")),
    }
}
