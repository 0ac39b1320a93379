//! Errors with which the actions of the pod state machine fail.

use std::error::Error;
use std::sync::Arc;

use cri::RuntimeError;

use crate::network_files::HostnameTooLong;

/// Error of the disk, the network or a driver, whose type belongs to the crate that executes the
/// actions.
pub type Cause = Arc<dyn Error + Send + Sync>;

/// First volume of a pod that could not be set up.
#[derive(Clone, Debug, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume \"{volume}\" : {cause}")]
pub struct MountVolumesError {
    /// Name of the volume in the pod's spec. Empty if the error concerns all volumes.
    pub volume: String,
    /// Reason.
    pub cause: Cause,
}

/// Reason why the volumes or devices of a pod were not given back to their drivers.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReleaseVolumesError {
    /// The mount of a `subPath` still keeps a volume busy.
    #[error("cannot unmount the subPaths of the pod: {0}")]
    SubPaths(Cause),
    /// A ResourceClaim cannot be unprepared.
    #[error("Failed to unprepare dynamic resources: {0}")]
    ResourceClaims(Cause),
    /// A volume cannot be unpublished or unstaged.
    #[error("cannot unmount the volume {unique_name}: {cause}")]
    Volume {
        /// Name of the volume in the status of the Node.
        unique_name: String,
        /// Reason.
        cause: Cause,
    },
}

/// Reason why a pod has no sandbox.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RunSandboxError {
    /// The node does not implement a field of the pod that protects something. Contains the message
    /// for the user.
    #[error("{0}")]
    RefusedField(String),
    /// A ResourceClaim cannot be prepared.
    #[error("Failed to prepare dynamic resources: {0}")]
    ResourceClaims(Cause),
    /// The pod's RuntimeClass cannot be read.
    #[error(transparent)]
    ReadRuntimeClass(Cause),
    /// No RuntimeClass has this name.
    #[error("RuntimeClass {0:?} not found")]
    RuntimeClassNotFound(String),
    /// The pod's RuntimeClass names this handler, which the node does not support.
    #[error("no runtime for {0:?} is configured")]
    UnknownHandler(String),
    /// The pod was terminated while it waited for the pod network. Contains why the network was not
    /// ready.
    #[error("{0}")]
    NetworkNotReady(String),
    /// The pod's interfaces on the LAN are invalid, or their definitions cannot be read.
    #[error(transparent)]
    Attachments(Cause),
    /// The kernel would not accept the host name.
    #[error(transparent)]
    Hostname(#[from] HostnameTooLong),
    /// No range of host IDs can be assigned to the pod's user namespace.
    #[error("cannot assign user ids to the pod: {0}")]
    UserIds(Cause),
    /// The runtime failed.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

/// Reason why a lifecycle hook failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HookError {
    /// The command exited with a non-zero code.
    #[error("command exited with {code}: {stderr}")]
    Exited {
        /// Exit code.
        code: i32,
        /// What the command wrote to its standard error.
        stderr: String,
    },
    /// The runtime could not run the command to its end.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The request of `httpGet` is invalid, or got no response.
    #[error(transparent)]
    Http(Cause),
    /// The hook has neither `exec`, `sleep` nor `httpGet`.
    #[error("the lifecycle hook has no supported handler")]
    NoHandler,
    /// `sleep` or `httpGet` did not end in time.
    #[error("the lifecycle hook timed out")]
    Timeout,
}

/// Reason why an image is not available.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImagePullError {
    /// The image name is invalid.
    InvalidName(String),
    /// The image is not on the node, and `imagePullPolicy` is `Never`.
    NeverPull,
    /// The pull failed.
    Pull(String),
    /// The image of a volume that the container mounts is not available.
    Volume {
        /// Image name of the volume.
        image: String,
        /// Reason.
        cause: Box<ImagePullError>,
    },
}

impl ImagePullError {
    /// Returns the reason in the container's status, the reason of the event, and the message.
    pub fn describe(&self, name: &str) -> (&'static str, &'static str, String) {
        match self {
            Self::InvalidName(detail) => (
                "InvalidImageName",
                "InspectFailed",
                format!("Failed to apply default image tag \"{name}\": {detail}"),
            ),
            Self::NeverPull => (
                "ErrImageNeverPull",
                "ErrImageNeverPull",
                format!("Container image \"{name}\" is not present with pull policy of Never"),
            ),
            Self::Pull(detail) => ("ErrImagePull", "Failed", detail.clone()),
            Self::Volume { image, cause } => cause.describe(image),
        }
    }
}

/// Reason why a container was not created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CreateContainerError {
    /// The configuration is not available, for example because a ConfigMap is missing.
    Config(String),
    /// The runtime failed.
    Runtime(String),
}

/// Reason why a status patch failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusPatchError {
    /// The pod no longer exists.
    Gone,
    /// Temporary error; retry.
    Transient,
}
