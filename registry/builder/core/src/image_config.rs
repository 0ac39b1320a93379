//! Turns the configuration of a base image into the configuration of the built image, with its
//! history.

use jiff::Timestamp;
use oci::{ConfigFile, Digest, HistoryEntry, Platform};
use serde_json::Value;

use crate::error::{PlanError, refuse};
use crate::graph::{Executed, Plan};

/// Maximum size of a configuration in bytes, of a base image and of the result.
const MAX_SIZE: usize = 4 << 20;

/// Comment of history entries. Tools take it to mean that `created_by` has the format of BuildKit.
const HISTORY_COMMENT: &str = "buildkit.dockerfile.v0";

/// Fields that describe how the base image was built, and would be wrong for another image.
const BUILD_FIELDS: [&str; 7] = [
    "container",
    "container_config",
    "docker_version",
    "id",
    "parent",
    "moby.buildkit.cache.v0",
    "moby.buildkit.buildinfo.v1",
];

/// Result of a step, for [`crate::Plan::image_config`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepLayer {
    /// Digest of the uncompressed layer. `None` if the image has no layer for the step, because it changed nothing.
    pub diff_id: Option<Digest>,
    /// Time at which the step ran, in seconds since 1970. For a cached step, the time of the build
    /// that ran it.
    pub created: i64,
}

/// Returns the digests of the uncompressed layers in the configuration of an image, lowest first.
pub fn base_diff_ids(config: &[u8]) -> Result<Vec<Digest>, PlanError> {
    Ok(parse(config)?.rootfs.diff_ids)
}

/// Parses the configuration of a base image.
pub(crate) fn parse(json: &[u8]) -> Result<ConfigFile, PlanError> {
    if json.len() > MAX_SIZE {
        refuse!(
            "the configuration of the image is larger than {} MiB",
            MAX_SIZE >> 20
        );
    }

    let mut image: ConfigFile = serde_json::from_slice(json).map_err(|error| {
        PlanError::new(format!(
            "the configuration of the image is invalid: {error}"
        ))
    })?;
    image
        .other
        .retain(|field, _| !BUILD_FIELDS.contains(&field.as_str()));
    image
        .config
        .other
        .retain(|field, _| field != "Image" && field != "Hostname");
    match_history_to_layers(&mut image);
    Ok(image)
}

/// Gives each layer exactly one entry in the history, so that later entries belong to the right layers.
fn match_history_to_layers(image: &mut ConfigFile) {
    let history = image.history.get_or_insert_default();
    let mut layers = image.rootfs.diff_ids.len();
    for entry in history.iter_mut().filter(|entry| !entry.empty_layer) {
        entry.empty_layer = layers == 0;
        layers = layers.saturating_sub(1);
    }

    let missing = HistoryEntry {
        created: image.created.clone(),
        ..HistoryEntry::default()
    };
    history.extend(std::iter::repeat_n(missing, layers));
}

/// Sets the platform, unless the base image has one: its programs are for that platform.
pub(crate) fn default_platform(image: &mut ConfigFile, platform: &Platform) {
    if image.os.is_empty() || image.architecture.is_empty() {
        image.os.clone_from(&platform.os);
        image.architecture.clone_from(&platform.architecture);
        image.variant.clone_from(&platform.variant);
    }
}

impl Plan {
    /// Returns the configuration of the image as JSON, as if no step had changed a file.
    pub fn config_without_layers(&self) -> Result<Vec<u8>, PlanError> {
        let steps = self
            .instructions
            .iter()
            .filter(|instruction| instruction.is_step);
        self.image_config(&Vec::from_iter(steps.map(|_| StepLayer {
            diff_id: None,
            created: 0,
        })))
    }

    /// Returns the configuration of the image as JSON. `layers` has the result of each step of the target and of the
    /// stages that it is based on, in the order in which they ran. The same arguments give the same bytes.
    pub fn image_config(&self, layers: &[StepLayer]) -> Result<Vec<u8>, PlanError> {
        let mut image = self.image.clone();
        let epoch = self.source_date_epoch;
        let steps = self
            .instructions
            .iter()
            .filter(|instruction| instruction.is_step)
            .count();
        if steps != layers.len() {
            refuse!(
                "the image has {steps} steps, but the results of {} were given",
                layers.len()
            );
        }

        // An instruction that is not a step has the time of the previous step, or else of the first.
        let history = image.history.get_or_insert_default();
        let base_time = image
            .created
            .take()
            .or_else(|| history.iter().rev().find_map(|entry| entry.created.clone()));
        let mut time = match epoch.or(layers.first().map(|layer| layer.created)) {
            Some(seconds) => Some(format_time(seconds)?),
            None => base_time,
        };

        let mut layers = layers.iter();
        for Executed {
            created_by,
            is_step,
        } in self.instructions.iter().cloned()
        {
            let layer = if is_step { layers.next() } else { None };
            if let Some(layer) = layer {
                time = Some(format_time(epoch.unwrap_or(layer.created))?);
            }
            let diff_id = layer.and_then(|layer| layer.diff_id.clone());
            let other = [
                ("comment", HISTORY_COMMENT.to_owned()),
                ("created_by", created_by),
            ];
            let other = other
                .into_iter()
                .map(|(field, text)| (field.to_owned(), Value::String(text)))
                .collect();
            history.push(HistoryEntry {
                created: time.clone(),
                other,
                empty_layer: diff_id.is_none(),
            });
            image.rootfs.diff_ids.extend(diff_id);
        }

        image.created = time;
        image.rootfs.kind = "layers".to_owned();
        let json = serde_json::to_vec(&image).map_err(PlanError::new)?;
        if json.len() > MAX_SIZE {
            refuse!(
                "the configuration of the image would be larger than {} MiB; move long scripts into files",
                MAX_SIZE >> 20
            );
        }
        Ok(json)
    }
}

fn format_time(seconds: i64) -> Result<String, PlanError> {
    let time = Timestamp::from_second(seconds)
        .map_err(|error| PlanError::new(format!("invalid time of a layer: {error}")))?;
    Ok(time.to_string())
}
