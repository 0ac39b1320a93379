//! Checks cgroups and process isolation: runs a process in a cgroup with limits and in a new PID namespace, which tries
//! seccomp and user namespaces.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use cri::CgroupResources;
use nix::sched::CloneFlags;
use runtime::cgroup::CgroupManager;

use super::advice::HostKind;
use super::probe_process::{self, ProbeReport};
use super::{Problem, in_new_namespaces};

/// Returns the result for cgroups, PID namespaces and seccomp, and that for user namespaces.
pub fn check(host: HostKind) -> (Result<String, Problem>, Result<String, Problem>) {
    match run_limited_process(host) {
        Ok((found, report)) => {
            let processes = report.seccomp.and(report.pid_namespace).map(|()| found);
            let processes = processes.map_err(|error| Problem::new(error, host.fix_privileges()));
            let users = report.user_namespace.map(|()| "available".to_owned());
            (
                processes,
                users.map_err(|error| Problem::new(error, host.fix_user_namespaces())),
            )
        }
        Err(problem) => (Err(problem), Ok("not checked".to_owned())),
    }
}

fn run_limited_process(host: HostKind) -> Result<(String, ProbeReport), Problem> {
    let cgroups = CgroupManager::detect()
        .map_err(|error| failed(host, "detect the cgroup version", &error))?;
    let limits = cgroups
        .probe()
        .map_err(|error| failed(host, "create a container's cgroup", &error))?;
    let path = CgroupManager::temporary_path("/orlop/doctor");
    let created = cgroups.create(&path, &CgroupResources::default());
    let result = created
        .map_err(|error| failed(host, "create a cgroup", &error))
        .and_then(|()| {
            in_new_namespaces(CloneFlags::CLONE_NEWPID, host, || {
                run_probe_process(&cgroups.dirs(&path))
                    .map_err(|error| failed(host, "run a process in a cgroup", &error))
            })
        });
    let removed = cgroups
        .remove(&path)
        .map_err(|error| failed(host, "remove a cgroup", &error));
    for parent in cgroups.dirs("/orlop") {
        // Fails if there are nodes on this host.
        let _ = fs::remove_dir(parent);
    }
    let report = result?;
    removed?;
    Ok((format!("{} with a device filter", limits.version), report))
}

fn failed(host: HostKind, action: &str, error: &dyn std::fmt::Display) -> Problem {
    Problem::new(format!("cannot {action} ({error})"), host.fix_cgroups())
}

/// Starts the probe process, moves it to a cgroup, and lets it run.
fn run_probe_process(cgroup: &[impl AsRef<Path>]) -> io::Result<ProbeReport> {
    let mut process = Command::new("/proc/self/exe")
        .args(probe_process::ARGV)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let moved = cgroup
        .iter()
        .try_for_each(|dir| fs::write(dir.as_ref().join("cgroup.procs"), process.id().to_string()));
    let mut output = String::new();
    let finished = moved.and_then(|()| {
        // The process waits for this line.
        process
            .stdin
            .take()
            .map_or(Ok(()), |mut input| input.write_all(b"start\n"))?;
        process
            .stdout
            .take()
            .map_or(Ok(0), |mut stdout| stdout.read_to_string(&mut output))
    });
    if finished.is_err() {
        process.kill()?;
    }
    process.wait()?;
    finished?;
    serde_json::from_str(&output).map_err(|_| io::Error::other("the process was killed"))
}
