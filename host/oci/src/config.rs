//! The configuration of an image: <https://github.com/opencontainers/image-spec/blob/v1.1.1/config.md>, with Docker's
//! extensions. The order of the fields determines the digests of built images.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::digest::Digest;
use crate::json::{is_default, nullable};

/// The configuration of an image. A reader that must tolerate errors in defaults that it ignores has its own `C`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, bound(deserialize = "C: Default + Deserialize<'de>"))]
pub struct ConfigFile<C = ContainerConfig> {
    /// Time of the last step, in the format of RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// Name or address of the maintainer.
    #[serde(
        skip_serializing_if = "String::is_empty",
        deserialize_with = "nullable"
    )]
    pub author: String,
    /// Architecture of the programs, such as `amd64`.
    #[serde(deserialize_with = "nullable")]
    pub architecture: String,
    /// Operating system of the programs.
    #[serde(deserialize_with = "nullable")]
    pub os: String,
    /// Version of the architecture. Empty for its baseline.
    #[serde(
        skip_serializing_if = "String::is_empty",
        deserialize_with = "nullable"
    )]
    pub variant: String,
    /// Defaults for containers.
    #[serde(deserialize_with = "nullable")]
    pub config: C,
    /// The layers.
    #[serde(deserialize_with = "nullable")]
    pub rootfs: RootFs,
    /// The steps that have made the image, the first one first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Vec<HistoryEntry>>,
    /// All other fields, so that a build passes them on.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// Defaults for containers of an image.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default", deserialize_with = "nullable")])]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ContainerConfig {
    /// User and group, as names or ids.
    pub user: String,
    /// Ports as `NUMBER/PROTOCOL`. The values have no meaning.
    pub exposed_ports: BTreeMap<String, Value>,
    /// Environment as `NAME=value`.
    pub env: Vec<String>,
    /// The program and its first arguments.
    pub entrypoint: Vec<String>,
    /// Arguments of the entrypoint, or the command if there is no entrypoint.
    pub cmd: Vec<String>,
    /// Directories declared with `VOLUME`. The values have no meaning.
    pub volumes: BTreeMap<String, Value>,
    /// Working directory.
    pub working_dir: String,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Signal that requests a graceful stop.
    pub stop_signal: String,
    /// Whether the command is a single, escaped command line. Only Windows uses it.
    pub args_escaped: bool,
    /// How to check that a container is healthy.
    pub healthcheck: Option<HealthConfig>,
    /// Instructions that run when the image is the base of a build.
    pub on_build: Vec<String>,
    /// Shell for commands in shell form.
    pub shell: Vec<String>,
    /// All other fields, so that a build passes them on.
    #[serde(flatten)]
    #[serde_with(skip_apply)]
    pub other: Map<String, Value>,
}

/// `HEALTHCHECK`. Durations are in nanoseconds. Zero means the default.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HealthConfig {
    /// `NONE`, or `CMD` or `CMD-SHELL` followed by the command.
    #[serde(deserialize_with = "nullable")]
    pub test: Vec<String>,
    /// Time between checks.
    pub interval: i64,
    /// Time after which a check has failed.
    pub timeout: i64,
    /// Time after the start in which failures do not count.
    pub start_period: i64,
    /// Time between checks during `start_period`.
    pub start_interval: i64,
    /// Number of consecutive failures after which a container is unhealthy.
    pub retries: i64,
}

/// The layers of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootFs {
    /// Always `layers`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Digests of the uncompressed layers, lowest first.
    #[serde(deserialize_with = "nullable")]
    pub diff_ids: Vec<Digest>,
}

/// A step that has made an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryEntry {
    /// Time of the step, in the format of RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// All other fields, so that a build passes them on.
    #[serde(flatten)]
    pub other: Map<String, Value>,
    /// Whether the step has no layer.
    #[serde(skip_serializing_if = "is_default", deserialize_with = "nullable")]
    pub empty_layer: bool,
}
