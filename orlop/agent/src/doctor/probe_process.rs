//! Process that `orlop doctor` starts in a new PID namespace and in a cgroup. It tries what only a separate process with a
//! single thread can do, and prints the results.

use std::process::ExitCode;

use nix::sched::{CloneFlags, unshare};
use seccompiler::{SeccompAction, SeccompFilter};

/// Command line arguments of the process.
pub const ARGV: [&str; 2] = ["internal", "probe-host"];

/// What the process has found. Errors say what failed.
#[derive(Debug, PartialEq, Eq)]
pub struct ProbeReport {
    /// Whether it is the first process of a PID namespace.
    pub pid_namespace: Result<(), String>,
    /// Whether it could create a user namespace.
    pub user_namespace: Result<(), String>,
    /// Whether a seccomp filter blocks a system call.
    pub seccomp: Result<(), String>,
}

/// Runs the process.
pub fn run() -> ExitCode {
    // `orlop doctor` first moves this process to its cgroup.
    if std::io::stdin().lines().next().is_none_or(|line| line.is_err()) {
        return ExitCode::FAILURE;
    }
    let pid_namespace = match std::process::id() {
        1 => Ok(()),
        _ => Err("PID namespaces have no effect".to_owned()),
    };
    let user_namespace = unshare(CloneFlags::CLONE_NEWUSER)
        .map_err(|error| format!("cannot create a user namespace ({error})"));
    let report = ProbeReport { pid_namespace, user_namespace, seccomp: block_system_call() };
    print!("{}", report.to_text());
    ExitCode::SUCCESS
}

/// Blocks `getcwd` with a seccomp filter, and checks that it fails.
fn block_system_call() -> Result<(), String> {
    let failed = |error: &dyn std::fmt::Display| format!("cannot use seccomp ({error})");
    let arch = std::env::consts::ARCH.try_into().map_err(|error| failed(&error))?;
    let rules = [(nix::libc::SYS_getcwd, Vec::new())].into();
    let deny = SeccompAction::Errno(nix::libc::EPERM as u32);
    let filter =
        SeccompFilter::new(rules, SeccompAction::Allow, deny, arch).map_err(|error| failed(&error))?;
    let program: seccompiler::BpfProgram = filter.try_into().map_err(|error| failed(&error))?;
    seccompiler::apply_filter(&program).map_err(|error| failed(&error))?;
    match std::env::current_dir() {
        Ok(_) => Err("seccomp filters have no effect".to_owned()),
        Err(_) => Ok(()),
    }
}

// === impl ProbeReport ===

impl ProbeReport {
    /// One line for each result: empty, or the error.
    fn to_text(&self) -> String {
        let results = [&self.pid_namespace, &self.user_namespace, &self.seccomp];
        results.map(|result| format!("{}\n", result.as_ref().err().map_or("", String::as_str))).concat()
    }

    /// Parses the output of the process. `None` if it is incomplete.
    pub fn parse(text: &str) -> Option<ProbeReport> {
        let mut lines = text.lines().map(|line| if line.is_empty() { Ok(()) } else { Err(line.to_owned()) });
        let pid_namespace = lines.next()?;
        let user_namespace = lines.next()?;
        let seccomp = lines.next()?;
        Some(ProbeReport { pid_namespace, user_namespace, seccomp })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_parsed() {
        let error = "cannot create a user namespace (EPERM)";
        let report =
            ProbeReport { pid_namespace: Ok(()), user_namespace: Err(error.to_owned()), seccomp: Ok(()) };
        assert_eq!(ProbeReport::parse(&report.to_text()), Some(report));
        assert_eq!(ProbeReport::parse(""), None);
    }
}
