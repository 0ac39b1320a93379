//! The kind `Build`: the record of one build.

pub mod output;
pub mod placement;
pub mod pod;

use jiff::Timestamp;
use oci::Digest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::metadata::Metadata;

/// One build of a Dockerfile.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Build {
    /// [`API_VERSION`](crate::API_VERSION).
    pub api_version: String,
    /// `Build`.
    pub kind: String,
    /// Metadata of the object.
    pub metadata: Metadata,
    /// What the user asked for.
    pub spec: BuildSpec,
    /// Progress and result.
    pub status: BuildStatus,
}

/// What is built. Arguments and secrets are not recorded. Cannot be updated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("x-kubernetes-validations" = [{"rule": "self == oldSelf", "message": "field is immutable"}]))]
pub struct BuildSpec {
    /// Full names that the image gets, with their tags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 512)))]
    pub tags: Vec<String>,
    /// Stage of the Dockerfile. Defaults to the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    pub target: Option<String>,
    /// Platform of the image, such as linux/arm64. Defaults to that of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    pub platform: Option<String>,
}

/// Progress and result of a build.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BuildStatus {
    /// How far the build is.
    pub phase: Phase,
    /// The node that runs the build.
    pub node: Option<String>,
    /// The pod in which the steps run.
    pub pod_name: Option<String>,
    /// When the build started.
    pub start_time: Option<Timestamp>,
    /// When the build finished.
    pub completion_time: Option<Timestamp>,
    /// When the server that relays the build last showed that it is alive. A build fails if this stays the same for
    /// 60 seconds.
    pub renew_time: Option<Timestamp>,
    /// Digest of the manifest that was built.
    pub digest: Option<Digest>,
    /// Why the build failed.
    pub failure: Option<Failure>,
}

/// How far a build is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The pod does not run yet.
    #[default]
    Pending,
    /// A node runs the steps.
    Running,
    /// The image is stored and tagged.
    Succeeded,
    /// See [`BuildStatus::failure`].
    Failed,
    /// The client closed the connection.
    Cancelled,
}

/// Why a build failed.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// What failed.
    pub message: String,
    /// Line of the Dockerfile, starting at 1.
    pub line: Option<u32>,
    /// Text of the instruction.
    pub instruction: Option<String>,
    /// The last lines that the instruction printed. Empty if the build has secrets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub output: Vec<String>,
}

impl Build {
    /// Returns a pending build.
    pub fn new(metadata: Metadata, spec: BuildSpec) -> Self {
        let api_version = crate::API_VERSION.to_owned();
        let kind = "Build".to_owned();
        Self {
            api_version,
            kind,
            metadata,
            spec,
            status: BuildStatus::default(),
        }
    }
}

impl Phase {
    /// Returns whether the phase is final.
    pub fn is_finished(self) -> bool {
        !matches!(self, Self::Pending | Self::Running)
    }
}
