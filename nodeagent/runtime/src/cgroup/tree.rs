//! Creates and removes directories in a cgroup hierarchy.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill as send_signal};
use nix::unistd::Pid;

use super::CgroupError;

/// Cgroup for the processes that were in the root of the visible tree. k3s and kind use the same
/// name.
const LEAF: &str = "init";

/// Maximum number of attempts to enable the controllers of a cgroup in one write.
const ENABLE_ATTEMPTS: usize = 20;
/// Maximum number of times that the processes of a busy cgroup are killed before its removal fails.
const KILL_ROUNDS: usize = 200;
/// Time that killed processes are given to exit in each round.
const KILL_INTERVAL: Duration = Duration::from_millis(5);

/// Changes an existing file of a cgroup.
pub(super) fn write(file: &Path, value: &str) -> io::Result<()> {
    // Without O_CREAT, a missing file gives "not found" instead of "permission denied".
    fs::OpenOptions::new()
        .write(true)
        .open(file)?
        .write_all(value.as_bytes())
}

/// Creates a directory, unless it exists.
fn create_dir(dir: &Path) -> Result<(), CgroupError> {
    match fs::create_dir(dir) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        // A new cgroup takes a few pages of its parent's memory.
        Err(error) if error.raw_os_error() == Some(libc::ENOMEM) => {
            Err(CgroupError::MemoryLimitTooLow)
        }
        Err(source) => Err(CgroupError::Create {
            path: dir.to_owned(),
            source,
        }),
    }
}

/// Creates a cgroup and its parents in a hierarchy of cgroup v1.
pub(super) fn create_v1(mount_point: &Path, path: &str, cpuset: bool) -> Result<(), CgroupError> {
    let mut dir = mount_point.to_owned();
    for part in path.split('/').filter(|part| !part.is_empty()) {
        let parent = dir.clone();
        dir.push(part);
        create_dir(&dir)?;
        if cpuset {
            inherit_cpuset(&parent, &dir);
        }
    }
    Ok(())
}

/// Copies the parent's CPUs and memory nodes to an empty cpuset, which no process could join. An
/// existing cpuset can be empty too, if another process has just created it.
fn inherit_cpuset(parent: &Path, dir: &Path) {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if fs::read_to_string(dir.join(file)).is_ok_and(|value| value.trim().is_empty()) {
            let inherited = fs::read_to_string(parent.join(file)).unwrap_or_default();
            if let Err(error) = fs::write(dir.join(file), inherited.trim()) {
                tracing::debug!(?dir, file, %error, "cannot initialize a cpuset; leaving it empty");
            }
        }
    }
}

/// Creates a cgroup and its parents in cgroup v2, with all controllers that the host has.
pub(super) fn create_v2(mount_point: &Path, path: &str) -> Result<(), CgroupError> {
    let mut dir = mount_point.to_owned();
    for part in path.split('/').filter(|part| !part.is_empty()) {
        enable_controllers(&dir, dir == mount_point);
        dir.push(part);
        create_dir(&dir)?;
    }
    Ok(())
}

/// Enables all available controllers for the children of a cgroup. A limit whose controller could
/// not be enabled fails when it is set.
fn enable_controllers(dir: &Path, is_root: bool) {
    let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap_or_default();
    let available = read("cgroup.controllers");
    let enabled = read("cgroup.subtree_control");
    let missing: Vec<String> = available
        .split_whitespace()
        .filter(|name| {
            !enabled
                .split_whitespace()
                .any(|controller| controller == *name)
        })
        .map(|name| format!("+{name}"))
        .collect();
    if missing.is_empty() {
        return;
    }

    let control = dir.join("cgroup.subtree_control");
    // New processes may start in the root while others are being moved out of it.
    for _ in 0..ENABLE_ATTEMPTS {
        match write(&control, &missing.join(" ")) {
            Ok(()) => return,
            // Inside a container, the root of the visible tree is an ordinary cgroup, which cannot
            // have processes as well as children with controllers.
            Err(error)
                if is_root
                    && matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EOPNOTSUPP)) =>
            {
                move_processes_to_leaf(dir);
            }
            Err(_) => break,
        }
    }

    // The kernel rejects the whole write if it rejects one controller.
    for controller in &missing {
        if let Err(error) = write(&control, controller) {
            tracing::debug!(dir = %dir.display(), controller, %error, "cannot enable a cgroup controller");
        }
    }
}

fn move_processes_to_leaf(dir: &Path) {
    let leaf = dir.join(LEAF);
    if let Err(error) = create_dir(&leaf) {
        tracing::debug!(%error, "cannot create the leaf cgroup; processes stay in the root");
    }

    let pids = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    for pid in pids.lines() {
        // 0 is a process outside of our PID namespace; writing it would move this process.
        if pid != "0" {
            // Fails if the process has exited.
            let _ = write(&leaf.join("cgroup.procs"), pid);
        }
    }
}

/// Kills every process in a cgroup and, on cgroup v2, in its children.
pub(crate) fn kill(dir: &Path) {
    // Only cgroup v2 on Linux 5.14 or later has this file.
    if write(&dir.join("cgroup.kill"), "1").is_ok() {
        return;
    }

    let pids = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    for pid in pids.lines() {
        // 0 is a process outside of our PID namespace; as a target, it is our own process group.
        if let Ok(pid @ 1..) = pid.parse() {
            // Fails if the process has exited.
            let _ = send_signal(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// Kills all processes in a cgroup and its children, and removes the cgroups.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    let Some(entries) = atomic_file::if_exists(fs::read_dir(dir))? else {
        return Ok(());
    };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove(&entry.path())?;
        }
    }

    // The kernel answers EBUSY until the last process has exited.
    for _ in 0..KILL_ROUNDS {
        match atomic_file::ignore_not_found(fs::remove_dir(dir)) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {}
            outcome => return outcome,
        }
        kill(dir);
        std::thread::sleep(KILL_INTERVAL);
    }
    fs::remove_dir(dir)
}
