//! Process that `orlop doctor` starts in a new PID namespace and in a cgroup. It tries what only a separate process with a
//! single thread can do, and prints the results.

use std::process::ExitCode;

use nix::sched::{CloneFlags, unshare};
use seccompiler::{SeccompAction, SeccompFilter};
use serde::{Deserialize, Serialize};

/// Command line arguments of the process.
pub const ARGV: [&str; 2] = ["internal", "probe-host"];

/// What the process has found. Errors say what failed.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProbeReport {
    /// Whether it is the first process of a PID namespace.
    pub pid_namespace: Result<(), ProbeError>,
    /// Whether it could create a user namespace.
    pub user_namespace: Result<(), ProbeError>,
    /// Whether a seccomp filter blocks a system call.
    pub seccomp: Result<(), ProbeError>,
}

/// Why a probe failed. The error crosses a process boundary, so it consists only of its message.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct ProbeError(String);

/// Runs the process.
pub fn run() -> ExitCode {
    // `orlop doctor` first moves this process to its cgroup.
    if std::io::stdin()
        .lines()
        .next()
        .is_none_or(|line| line.is_err())
    {
        return ExitCode::FAILURE;
    }
    let pid_namespace = match std::process::id() {
        1 => Ok(()),
        _ => Err(ProbeError("PID namespaces have no effect".to_owned())),
    };
    let user_namespace = unshare(CloneFlags::CLONE_NEWUSER)
        .map_err(|error| ProbeError(format!("cannot create a user namespace ({error})")));
    let report = ProbeReport {
        pid_namespace,
        user_namespace,
        seccomp: block_system_call(),
    };
    print!("{}", serde_json::json!(report));
    ExitCode::SUCCESS
}

/// Blocks `getcwd` with a seccomp filter, and checks that it fails.
fn block_system_call() -> Result<(), ProbeError> {
    let failed =
        |error: &dyn std::fmt::Display| ProbeError(format!("cannot use seccomp ({error})"));
    let arch = std::env::consts::ARCH
        .try_into()
        .map_err(|error| failed(&error))?;
    let rules = [(nix::libc::SYS_getcwd, Vec::new())].into();
    let deny = SeccompAction::Errno(nix::libc::EPERM as u32);
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, deny, arch)
        .map_err(|error| failed(&error))?;
    let program: seccompiler::BpfProgram = filter.try_into().map_err(|error| failed(&error))?;
    seccompiler::apply_filter(&program).map_err(|error| failed(&error))?;

    match std::env::current_dir() {
        Ok(_) => Err(ProbeError("seccomp filters have no effect".to_owned())),
        Err(_) => Ok(()),
    }
}
