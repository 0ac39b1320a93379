//! Requirements and results of the translation.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use api_typed::app::AppSpec;
use compose_model::Diagnostic;
use serde_json::Value;

use crate::secret::HashedSecret;

/// Name of the only entry in the image of a single mounted file.
pub const PACKED_FILE: &str = "file";

/// Images, files and paths that the client must supply as [`Inputs`](crate::Inputs).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requirements {
    /// Builds, each after those that it uses. Services with equal settings share one.
    pub builds: Vec<Build>,
    /// Images to pin to a digest, by their references as written.
    pub images: BTreeMap<String, PullPolicy>,
    /// Files of secrets and configs to read.
    pub files: BTreeSet<PathBuf>,
    /// Sources of relative mounts, to look at and pack.
    pub mounts: Vec<MountSource>,
    /// Names of the Secrets that must exist in the namespace.
    pub external_secrets: BTreeSet<String>,
    /// Names of the ConfigMaps that must exist in the namespace.
    pub external_config_maps: BTreeSet<String>,
    /// Whether the project publishes ports or has hosts.
    pub uses_node_ports: bool,
    /// Whether volumes, constraints or requests limit the nodes of a service.
    pub needs_nodes: bool,
}

/// An image to build.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Build {
    /// Services that use it.
    pub services: Vec<String>,
    /// Full names for the image. The result belongs into `Inputs::images` under each of them.
    pub tags: Vec<String>,
    /// Absolute path of the context, or the URL of a Git repository.
    pub context: PathBuf,
    /// Path of the Dockerfile, unless it is inline. It is absolute, or begins with that URL.
    pub dockerfile: PathBuf,
    /// Text of the Dockerfile.
    pub dockerfile_inline: Option<String>,
    /// Build arguments.
    pub args: BTreeMap<String, String>,
    /// Target stage.
    pub target: Option<String>,
    /// Whether commands run without a user namespace.
    pub host_users: bool,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// IDs of the secrets whose values the image may have.
    pub secrets_allowed_in_image: BTreeSet<String>,
    /// Secrets by ID.
    pub secrets: BTreeMap<String, BuildSecret>,
    /// By the name of an image or stage, the image that replaces it. That can be a tag of an
    /// earlier build.
    pub named_contexts: BTreeMap<String, String>,
    /// Additional contexts that are absolute paths or URLs of Git repositories, by their names.
    pub directories: BTreeMap<String, PathBuf>,
    /// Platform, such as `linux/arm64`.
    pub platform: Option<String>,
    /// Whether to run also the steps that are in the cache.
    pub no_cache: bool,
    /// Whether to resolve the tags of base images again.
    pub pull: bool,
}

/// Origin of a build secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BuildSecret {
    /// Absolute path of a file.
    File(PathBuf),
    /// Name of a variable in `Project::environment`.
    Variable(String),
}

/// When the tag of an image is resolved again. If services differ, the greatest policy counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PullPolicy {
    /// The image must be in the cluster's registry; no other registry is asked.
    Never,
    /// Only if `AppSpec::images` lacks the reference, or with `--pull`.
    Missing,
    /// Also if it was last resolved longer ago than this.
    After(Duration),
    /// On each deployment.
    Always,
}

/// File or directory on the client that services mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountSource {
    /// Absolute path on the client.
    pub path: PathBuf,
    /// Repository for its image, in the namespace of the App.
    pub repository: String,
    /// Path in the project, such as `./data`.
    pub name: String,
    /// Name of its claim, if it needs a claim.
    pub claim: String,
    /// Whether a service mounts it without `:ro`.
    pub is_written: bool,
    /// The nearest project path around it that a service writes to.
    pub written_outer: Option<PathBuf>,
    /// The project paths in it that services write to.
    pub written_inner: Vec<PathBuf>,
    /// Services that name it in `volumes`, or read a part of its claim.
    pub(crate) services: BTreeSet<String>,
    /// Whether the project writes it only as an absolute path.
    pub(crate) is_absolute: bool,
}

/// Objects of a project.
#[derive(Clone, Debug, Default)]
pub struct Translation {
    /// Specification of the App. Its objects have no namespace.
    pub spec: AppSpec,
    /// The Secrets that `spec.secrets` names.
    pub secrets: Vec<HashedSecret>,
    /// All warnings, ordered by file and line. The warnings of the loader are not included.
    pub warnings: Vec<Diagnostic>,
}

/// All reasons why a project cannot be deployed. Displays them one per line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", refusals.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct Refused {
    /// The reasons, ordered by file and line.
    pub refusals: Vec<Diagnostic>,
}

// === impl Translation ===

impl Translation {
    /// Returns the Secrets with their data, and then all other objects.
    pub fn manifests(&self) -> Vec<Value> {
        let secrets = self.secrets.iter().map(HashedSecret::to_object);
        secrets.chain(self.spec.objects.iter().cloned()).collect()
    }
}
