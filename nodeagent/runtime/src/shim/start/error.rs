//! Reasons why the shim cannot start a process.

use std::io;
use std::path::PathBuf;

use hostnet::error_chain;
use libcontainer::error::LibcontainerError;

use crate::shim::mount_points::MountPointError;

/// Error of starting a container, or a further process in it. It reaches the agent as text, so each
/// message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A system call failed. `what` is the step, beginning with a verb.
    #[error("cannot {what}: {cause}")]
    Step {
        what: &'static str,
        cause: io::Error,
    },
    /// The pipes or the helper process of an exec cannot be created.
    #[error("exec: {0}")]
    Exec(io::Error),
    /// The standard streams cannot be passed on.
    #[error(transparent)]
    Streams(io::Error),
    #[error("the process has not sent its PTY master")]
    NoPtyMaster,
    #[error("cannot read the seccomp filter {path}: {cause}")]
    SeccompFilter { path: PathBuf, cause: io::Error },
    #[error("cannot mount the image {reference:?} as a volume: {cause}")]
    ImageVolume { reference: String, cause: io::Error },
    #[error(transparent)]
    MountPoint(#[from] MountPointError),
    #[error("{}", error_chain(.0.as_ref()))]
    Libcontainer(Box<LibcontainerError>),
    /// A child process failed, and has written this message to its error pipe or to libcontainer's
    /// log.
    #[error("{0}")]
    Reported(String),
    #[error("the container has delayed the start of the process: {0}")]
    Delayed(io::Error),
    #[error("the process that prepares the container was killed")]
    HelperKilled,
    #[error("the container has no process")]
    NoProcess,
    #[error("container init was OOM-killed; increase the memory limit: {0}")]
    OomKilled(Box<StartError>),
    /// The container was started before.
    #[error("container has exited")]
    Exited,
}

impl StartError {
    /// Returns a function that wraps the error of a system call. `what` is the step, beginning with
    /// a verb.
    pub fn step(what: &'static str) -> impl Fn(io::Error) -> StartError + Copy {
        move |cause| StartError::Step { what, cause }
    }
}

impl From<LibcontainerError> for StartError {
    fn from(error: LibcontainerError) -> StartError {
        StartError::Libcontainer(Box::new(error))
    }
}
