//! `orlop doctor`: checks whether this host can run a node, by using each feature that a node needs. Everything happens in
//! temporary namespaces, cgroups and directories, which are removed afterwards.

mod advice;
mod cgroups;
mod features;
mod network;
mod overlay;
pub mod probe_process;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use nix::sched::{CloneFlags, unshare};

use advice::HostKind;
use config::data_dir;

/// Arguments of `orlop doctor`.
#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Data directory of the node. Its file system must support containers
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    data_dir: PathBuf,
}

/// Result of checking one requirement of a node.
#[derive(Debug)]
pub struct HostCheck {
    /// Name of the requirement.
    name: &'static str,
    /// Whether a node cannot run without it.
    required: bool,
    /// What works, or the problem and its fix.
    result: Result<String, Problem>,
}

/// Requirement that this host does not meet.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{description}: {fix}")]
pub struct Problem {
    /// Description of the problem.
    description: String,
    /// How to fix it.
    fix: String,
    /// Whether the cause is a full disk. A node then starts all the same, to report `DiskPressure` and to free space.
    is_disk_full: bool,
}

impl Problem {
    fn new(description: impl fmt::Display, fix: impl fmt::Display) -> Problem {
        Problem {
            description: description.to_string(),
            fix: fix.to_string(),
            is_disk_full: false,
        }
    }
}

/// Linux capabilities that every node needs, with the kernel's numbers.
const CAPABILITIES: [(u32, &str); 9] = [
    (0, "CHOWN"),
    (1, "DAC_OVERRIDE"),
    (5, "KILL"),
    (6, "SETGID"),
    (7, "SETUID"),
    (12, "NET_ADMIN"),
    (18, "SYS_CHROOT"),
    (21, "SYS_ADMIN"),
    (27, "MKNOD"),
];

/// Runs `orlop doctor`.
pub fn run(arguments: &DoctorArgs) -> ExitCode {
    let host = HostKind::detect();
    let mut checks = check_host(&arguments.data_dir);
    if privileges(host).is_ok() {
        checks.extend(features::check(host));
    }

    let mut healthy = true;
    for HostCheck {
        name,
        required,
        result,
    } in checks
    {
        match result {
            Ok(found) => println!("ok    {name}: {found}"),
            Err(Problem {
                description,
                fix,
                is_disk_full,
            }) => {
                let required = required && !is_disk_full;
                healthy &= !required;
                let severity = if required { "FAIL" } else { "warn" };
                println!("{severity}  {name}: {description}\n      fix: {fix}");
            }
        }
    }
    if healthy {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs all checks for a node with this data directory, and fails with the first problem that prevents it from running.
/// Logs a warning if the disk is full.
pub fn first_problem(data_dir: &Path) -> Result<(), Problem> {
    for check in check_host(data_dir) {
        match check.result {
            Err(problem) if problem.is_disk_full => tracing::warn!("{problem}"),
            Err(problem) if check.required => return Err(problem),
            _ => {}
        }
    }
    Ok(())
}

/// Runs all checks at the same time. Without the necessary privileges, only those that need none.
fn check_host(data_dir: &Path) -> Vec<HostCheck> {
    let host = HostKind::detect();
    let check = |name, result| HostCheck {
        name,
        required: true,
        result,
    };
    let optional = |name, result| HostCheck {
        name,
        required: false,
        result,
    };
    let mut checks = vec![
        check("privileges", privileges(host)),
        check("kernel", kernel()),
    ];
    if checks.iter().any(|check| check.result.is_err()) {
        return checks;
    }
    std::thread::scope(|scope| {
        let overlay = scope.spawn(|| overlay::check(host, data_dir));
        let pods = scope.spawn(|| network::check_pod_network(host));
        let services = scope.spawn(|| network::check_service_rules(host));
        let tun = scope.spawn(|| network::check_tun_device(host));
        let (processes, users) = cgroups::check(host);
        let done = |thread: std::thread::ScopedJoinHandle<'_, Result<String, Problem>>| {
            thread.join().unwrap_or_else(|_| Err(panicked()))
        };
        checks.extend([
            check("cgroups, PID namespaces and seccomp", processes),
            check("overlayfs", done(overlay)),
            check("pod network", done(pods)),
            check("service rules (nf_tables)", done(services)),
            // A local cluster needs none, and the agent of any other node reports it when it starts.
            optional(
                "TUN device (for WireGuard, except in `orlop up`)",
                done(tun),
            ),
            optional("user namespaces (for hostUsers: false)", users),
        ]);
    });
    checks
}

fn panicked() -> Problem {
    Problem::new("the check panicked", "report this as a bug")
}

fn privileges(host: HostKind) -> Result<String, Problem> {
    if !nix::unistd::geteuid().is_root() {
        let description = "containers and networks need root privileges";
        return Err(Problem::new(description, host.fix_user()));
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let missing = missing_capabilities(&status);
    if !missing.is_empty() {
        let description = format!("this process lacks the capabilities {}", missing.join(", "));
        return Err(Problem::new(description, host.fix_privileges()));
    }
    let users = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    if users.split_whitespace().ne(["0", "0", "4294967295"]) {
        let description = "this root user is an ordinary user outside of its user namespace";
        return Err(Problem::new(description, host.fix_privileges()));
    }
    Ok("root, with the necessary capabilities".to_owned())
}

/// Returns the missing capabilities, from `/proc/PID/status`.
fn missing_capabilities(status: &str) -> Vec<&'static str> {
    let mask = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let mask = mask
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0);
    CAPABILITIES
        .iter()
        .filter(|(bit, _)| mask >> bit & 1 == 0)
        .map(|(_, name)| *name)
        .collect()
}

fn kernel() -> Result<String, Problem> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let release = release.trim();
    let mut numbers = release
        .split(['.', '-'])
        .map_while(|part| part.parse::<u32>().ok());
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if version >= (5, 12) {
        Ok(format!("Linux {release}"))
    } else {
        Err(Problem::new(
            format!("Linux {release} is too old"),
            "use Linux 5.12 or later (mount_setattr)",
        ))
    }
}

/// Runs a check on a new thread in new namespaces. They are gone when the check has returned.
fn in_new_namespaces<T: Send>(
    namespaces: CloneFlags,
    host: HostKind,
    check: impl FnOnce() -> Result<T, Problem> + Send,
) -> Result<T, Problem> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            unshare(namespaces).map_err(|error| {
                Problem::new(
                    format!("cannot create namespaces ({error})"),
                    host.fix_privileges(),
                )
            })?;
            check()
        });
        thread.join().unwrap_or_else(|_| Err(panicked()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_capabilities_are_named() {
        let check = |mask: &str, expected: &[&str]| {
            assert_eq!(
                missing_capabilities(&format!("Name:\tx\nCapEff:\t{mask}\n")),
                expected
            );
        };
        check("000001ffffffffff", &[]);
        // Default capabilities of Docker.
        check("00000000a80425fb", &["NET_ADMIN", "SYS_ADMIN"]);
    }
}
