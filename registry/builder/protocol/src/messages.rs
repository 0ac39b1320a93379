//! Requests of the client, and events of the build.

use std::collections::BTreeMap;
use std::fmt;

use builder_core::BuildOptions;
use bytes::Bytes;
use oci::{Descriptor, Digest};
use serde::{Deserialize, Serialize};

/// Frame from the client to the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// First frame.
    Start(Box<Start>),
    /// Part of a listing or file that an [`Event::Need`] has named. Each is sent completely before the next one begins.
    #[serde(skip)]
    Data(Chunk),
    /// [`Request::Data`] whose bytes are a Zstandard frame. See [`Request::data`] and [`Request::decompressed`].
    #[serde(skip)]
    Compressed(Chunk),
    /// Frame without an effect.
    KeepAlive,
}

/// Part of a listing or file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// Digest of the whole content, uncompressed.
    pub digest: Digest,
    /// At most [`MAX_CHUNK_BYTES`](crate::MAX_CHUNK_BYTES), also after decompression. Only the last part may be empty.
    pub bytes: Bytes,
    /// Whether the content ends here.
    pub last: bool,
}

/// What to build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Start {
    /// Text of the Dockerfile.
    pub dockerfile: String,
    /// Name of the Dockerfile, for messages.
    pub dockerfile_name: String,
    /// Names for the image: `cluster.local/NAMESPACE/REPOSITORY:TAG`.
    pub tags: Vec<String>,
    /// Target stage, arguments and the like.
    pub options: BuildOptions,
    /// Secrets by id.
    pub secrets: BTreeMap<String, Secret>,
    /// Run all steps, also those that are in the cache.
    pub no_cache: bool,
    /// Resolve the tags of base images again.
    pub pull: bool,
    /// Settings for the pod of the build.
    pub pod: PodOptions,
    /// Digest of the [`Listing`](crate::Listing) of the context's root directory.
    pub context: Digest,
    /// UID of the namespace, which selects the cache. The API server replaces what the client sends.
    pub namespace_uid: String,
}

/// Settings for the pod of a build.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PodOptions {
    /// CPU limit, as a Kubernetes quantity.
    pub cpu: Option<String>,
    /// Memory limit, as a Kubernetes quantity.
    pub memory: Option<String>,
    /// Name of the node.
    pub node: Option<String>,
    /// Platform that the user has asked for. The API server replaces the platform of the options
    /// with it, or with the platform of most nodes.
    pub platform: Option<oci::Platform>,
}

/// Value of a build secret, at most [`MAX_SECRET_BYTES`](crate::MAX_SECRET_BYTES). `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Secret(..)")
    }
}

/// Number of a step, unique in a build. Steps are numbered from 1, in the order in which they are announced.
pub type StepId = u32;

/// Frame to the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Event {
    /// Listings and files that the client must send. Several can be unanswered at once. If a file cannot be read any more,
    /// the client closes the connection.
    Need(Vec<Digest>),
    /// What the build is waiting for.
    Status(String),
    /// Problem that does not stop the build.
    Warning(String),
    /// A step has begun. `StepFinished` or `StepFailed` follows, unless another step fails first.
    StepStarted {
        /// Step.
        id: StepId,
        /// For example `[build 2/5] RUN make`.
        name: String,
    },
    /// The result of a step is in the cache. This is the only event of that step.
    StepCached {
        /// Step.
        id: StepId,
        /// For example `[build 2/5] RUN make`.
        name: String,
    },
    /// Standard output and error of a step, with secrets masked. It can end within a line, and have control characters.
    StepOutput {
        /// Step.
        id: StepId,
        /// Output.
        text: String,
    },
    /// Progress of a transfer.
    StepProgress {
        /// Step.
        id: StepId,
        /// Bytes so far.
        done: u64,
        /// All bytes, if known.
        total: Option<u64>,
    },
    /// A step has succeeded.
    StepFinished {
        /// Step.
        id: StepId,
    },
    /// A step has failed. `Failed` follows.
    StepFailed {
        /// Step.
        id: StepId,
        /// Cause.
        message: String,
    },
    /// Last event of the node: the manifest. It, the configuration and the layers are in the namespace's blob directory.
    Built(Descriptor),
    /// Last event of the API server: the image is stored and tagged.
    Done {
        /// Names of the image.
        names: Vec<String>,
        /// Digest of the manifest.
        digest: Digest,
    },
    /// Last event of a build that has failed.
    Failed(Failure),
    /// Frame without an effect.
    KeepAlive,
}

/// Why a build has failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    /// Error message: the failed operation and its cause.
    pub message: String,
    /// Line of the Dockerfile, from 1.
    pub line: Option<u32>,
    /// Text of the instruction.
    pub instruction: Option<String>,
    /// Step whose output explains the failure.
    pub step: Option<StepId>,
}

impl Failure {
    /// Returns a failure that belongs to no instruction.
    pub fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            ..Self::default()
        }
    }
}
