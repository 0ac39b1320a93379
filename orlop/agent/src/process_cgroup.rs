//! Cgroup of a process that outlives the agent that has started it.

use std::{fs, io};

use runtime::cgroup::CgroupManager;

/// Moves a process to a cgroup, which must exist.
pub(crate) fn enter(cgroups: &CgroupManager, cgroup: &str, pid: u32) -> io::Result<()> {
    for dir in cgroups.dirs(cgroup) {
        fs::write(dir.join("cgroup.procs"), pid.to_string())?;
    }
    Ok(())
}

/// Returns the processes in a cgroup.
pub(crate) fn members(cgroup: &str) -> io::Result<Vec<u32>> {
    let dirs = CgroupManager::detect()?.dirs(cgroup);
    let dir = dirs.first().ok_or(io::ErrorKind::NotFound)?;

    let mut members = Vec::new();
    for line in fs::read_to_string(dir.join("cgroup.procs"))?.lines() {
        let pid = line.parse().map_err(io::Error::other)?;
        // A process of another PID namespace is listed as 0.
        if pid != 0 {
            members.push(pid);
        }
    }
    Ok(members)
}
