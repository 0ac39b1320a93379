//! Configuration and history of an image, as the OCI image specification and Docker define them.

use std::collections::BTreeMap;

use jiff::Timestamp;
use registry_core::Digest;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::error::{PlanError, refuse};
use crate::options::Platform;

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
    /// Time at which the step ran, in seconds since 1970. For a cached step, that of the build that ran it.
    pub created: i64,
}

/// Configuration of an image that is being built.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ImageConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty", deserialize_with = "nullable")]
    pub author: String,
    #[serde(deserialize_with = "nullable")]
    pub architecture: String,
    #[serde(deserialize_with = "nullable")]
    pub os: String,
    #[serde(skip_serializing_if = "String::is_empty", deserialize_with = "nullable")]
    variant: String,
    #[serde(deserialize_with = "nullable")]
    pub config: ContainerConfig,
    #[serde(deserialize_with = "nullable")]
    rootfs: RootFs,
    #[serde(deserialize_with = "nullable")]
    history: Vec<HistoryEntry>,
    #[serde(flatten)]
    other: Map<String, Value>,
    /// History of the instructions of this build. Their times and layers are not known yet.
    #[serde(skip)]
    pub instructions: Vec<Executed>,
}

/// Instruction that gets an entry in the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Executed {
    pub created_by: String,
    pub is_step: bool,
}

/// Defaults for containers of an image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerConfig {
    #[serde(skip_serializing_if = "String::is_empty", deserialize_with = "nullable")]
    pub user: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "nullable")]
    pub exposed_ports: BTreeMap<String, Value>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub env: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub entrypoint: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub cmd: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "nullable")]
    pub volumes: BTreeMap<String, Value>,
    #[serde(skip_serializing_if = "String::is_empty", deserialize_with = "nullable")]
    pub working_dir: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "nullable")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty", deserialize_with = "nullable")]
    pub stop_signal: String,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "nullable")]
    pub args_escaped: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthConfig>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub on_build: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub shell: Vec<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

/// `HEALTHCHECK`. Durations are in nanoseconds. Zero means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HealthConfig {
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub test: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub interval: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub timeout: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub start_period: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub start_interval: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub retries: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct RootFs {
    #[serde(rename = "type")]
    kind: String,
    #[serde(deserialize_with = "nullable")]
    diff_ids: Vec<Digest>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct HistoryEntry {
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "nullable")]
    empty_layer: bool,
}

/// Returns the digests of the uncompressed layers in the configuration of an image, lowest first.
pub fn base_diff_ids(config: &[u8]) -> Result<Vec<Digest>, PlanError> {
    Ok(ImageConfig::parse(config)?.rootfs.diff_ids)
}

// === impl ImageConfig ===

impl ImageConfig {
    /// Parses the configuration of a base image.
    pub fn parse(json: &[u8]) -> Result<Self, PlanError> {
        if json.len() > MAX_SIZE {
            refuse!("the configuration of the image is larger than {} MiB", MAX_SIZE >> 20);
        }
        let mut image: Self = serde_json::from_slice(json)
            .map_err(|error| PlanError::new(format!("the configuration of the image is invalid: {error}")))?;
        image.other.retain(|field, _| !BUILD_FIELDS.contains(&field.as_str()));
        image.config.other.retain(|field, _| field != "Image" && field != "Hostname");
        image.match_history_to_layers();
        Ok(image)
    }

    /// Gives each layer exactly one entry in the history, so that later entries belong to the right layers.
    fn match_history_to_layers(&mut self) {
        let mut layers = self.rootfs.diff_ids.len();
        for entry in self.history.iter_mut().filter(|entry| !entry.empty_layer) {
            entry.empty_layer = layers == 0;
            layers = layers.saturating_sub(1);
        }
        let missing = HistoryEntry { created: self.created.clone(), ..HistoryEntry::default() };
        self.history.extend(std::iter::repeat_n(missing, layers));
    }

    /// Sets the platform, unless the base image has one: its programs are for that platform.
    pub fn default_platform(&mut self, platform: &Platform) {
        if self.os.is_empty() || self.architecture.is_empty() {
            self.os.clone_from(&platform.os);
            self.architecture.clone_from(&platform.architecture);
            self.variant.clone_from(&platform.variant);
        }
    }

    /// Returns the JSON, with the results of the steps. It depends on nothing but the arguments.
    pub fn finish(mut self, layers: &[StepLayer], epoch: Option<i64>) -> Result<Vec<u8>, PlanError> {
        let steps = self.instructions.iter().filter(|instruction| instruction.is_step).count();
        if steps != layers.len() {
            refuse!("the image has {steps} steps, but the results of {} were given", layers.len());
        }
        // An instruction that is not a step has the time of the previous step, or else of the first.
        let base_time =
            self.created.take().or_else(|| self.history.iter().rev().find_map(|entry| entry.created.clone()));
        let mut time = match epoch.or(layers.first().map(|layer| layer.created)) {
            Some(seconds) => Some(format_time(seconds)?),
            None => base_time,
        };
        let mut layers = layers.iter();
        for Executed { created_by, is_step } in std::mem::take(&mut self.instructions) {
            let layer = if is_step { layers.next() } else { None };
            if let Some(layer) = layer {
                time = Some(format_time(epoch.unwrap_or(layer.created))?);
            }
            let diff_id = layer.and_then(|layer| layer.diff_id.clone());
            let other = [("comment", HISTORY_COMMENT.to_owned()), ("created_by", created_by)];
            let other =
                other.into_iter().map(|(field, text)| (field.to_owned(), Value::String(text))).collect();
            self.history.push(HistoryEntry { created: time.clone(), other, empty_layer: diff_id.is_none() });
            self.rootfs.diff_ids.extend(diff_id);
        }
        self.created = time;
        self.rootfs.kind = "layers".to_owned();
        let json = serde_json::to_vec(&self).map_err(PlanError::new)?;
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

/// Reads `null` as the default: Go writes it for empty lists and maps.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
