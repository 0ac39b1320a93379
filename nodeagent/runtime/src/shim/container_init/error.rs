//! Reasons why the program of a container cannot be executed.

use std::ffi::OsString;
use std::io;

use super::MAX_TABLE;

/// Error of the last steps before exec. It leaves the process as text, so each message includes its
/// cause. Messages that users search for use runc's wording.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A system call failed. `what` is the step, beginning with a verb.
    #[error("cannot {what}: {cause}")]
    Step {
        what: &'static str,
        cause: io::Error,
    },
    #[error("cannot read {path} of the container: {cause}")]
    ReadTable { path: String, cause: io::Error },
    #[error("{path} of the container is larger than {} MiB", MAX_TABLE >> 20)]
    TableTooLarge { path: String },
    #[error("unable to find user {0}: no matching entries in passwd file")]
    UnknownUser(String),
    #[error("unable to find group {0}: no matching entries in group file")]
    UnknownGroup(String),
    #[error("container has runAsNonRoot and its user ({0}) is root; choose another user")]
    Root(String),
    #[error("{} is not a valid id of a user or a group", u32::MAX)]
    InvalidId,
    #[error(
        "a build, or a pod with hostUsers: false, has only the users and groups 0 to {}, not {id}; use a smaller id",
        cri::IdMapping::LENGTH - 1
    )]
    UnmappedId { id: u32 },
    #[error("chdir to cwd ({cwd:?}) set in config.json failed: {cause}")]
    WorkingDirectory { cwd: String, cause: io::Error },
    #[error("no command specified")]
    NoCommand,
    #[error("arguments must not contain a zero byte")]
    ZeroByte,
    /// The program is given as a path, which does not exist.
    #[error("exec: {program:?}: stat {}: no such file or directory", .program.display())]
    NoSuchFile { program: OsString },
    #[error("exec: {program:?}: executable file not found in $PATH")]
    NotInPath { program: OsString },
    /// The program exists, but the kernel does not execute it.
    #[error("exec: {program:?}: {}", describe_exec_error(.cause))]
    Exec { program: OsString, cause: io::Error },
}

impl InitError {
    /// Returns a function that wraps the error of a system call. `what` is the step, beginning with
    /// a verb.
    pub fn step(what: &'static str) -> impl Fn(io::Error) -> InitError {
        move |cause| InitError::Step { what, cause }
    }

    /// Wraps the error of a change to these users and groups. Linux answers `EINVAL` for an id that
    /// the user namespace does not have.
    pub fn credentials(cause: io::Error, ids: impl IntoIterator<Item = u32>) -> InitError {
        match ids.into_iter().find(|id| *id >= cri::IdMapping::LENGTH) {
            Some(id) if cause.raw_os_error() == Some(libc::EINVAL) => InitError::UnmappedId { id },
            _ => InitError::Step {
                what: "set user, groups and capabilities",
                cause,
            },
        }
    }
}

fn describe_exec_error(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::EACCES) => "permission denied".to_owned(),
        Some(libc::ENOENT) => {
            "no such file or directory: the image lacks its interpreter (#!) or dynamic loader"
                .to_owned()
        }
        Some(libc::ENOEXEC) => "exec format error".to_owned(),
        _ => error.to_string(),
    }
}
