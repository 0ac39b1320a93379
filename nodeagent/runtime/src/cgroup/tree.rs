//! Creates and removes directories in a cgroup hierarchy.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill as send_signal};
use nix::unistd::Pid;

use super::CgroupError;

/// Cgroup for the processes that were in the root of the visible tree. k3s and kind use the same name.
const LEAF: &str = "init";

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
        // A new cpuset is empty; processes cannot join it until both files are set. Another process may have created it,
        // and not set them yet.
        for file in ["cpuset.cpus", "cpuset.mems"]
            .into_iter()
            .filter(|_| cpuset)
        {
            if fs::read_to_string(dir.join(file)).is_ok_and(|value| value.trim().is_empty()) {
                let inherited = fs::read_to_string(parent.join(file)).unwrap_or_default();
                let _ = fs::write(dir.join(file), inherited.trim());
            }
        }
    }
    Ok(())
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

/// Enables all available controllers for the children of a cgroup. A limit that needs one that could not be enabled
/// fails when it is set.
fn enable_controllers(dir: &Path, is_root: bool) {
    let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap_or_default();
    let available = read("cgroup.controllers");
    let enabled = read("cgroup.subtree_control");
    let missing: Vec<String> = available
        .split_whitespace()
        .filter(|name| !enabled.split_whitespace().any(|it| it == *name))
        .map(|name| format!("+{name}"))
        .collect();
    if missing.is_empty() {
        return;
    }
    let control = dir.join("cgroup.subtree_control");
    // New processes may start in the root while others are being moved out of it.
    for _ in 0..20 {
        match write(&control, &missing.join(" ")) {
            Ok(()) => return,
            // Inside a container, the root of the visible tree is an ordinary cgroup, which cannot have processes as
            // well as children with controllers.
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
    let _ = fs::create_dir(&leaf);
    for pid in fs::read_to_string(dir.join("cgroup.procs"))
        .unwrap_or_default()
        .lines()
    {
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
    for pid in fs::read_to_string(dir.join("cgroup.procs"))
        .unwrap_or_default()
        .lines()
    {
        // 0 is a process outside of our PID namespace; as a target, it is our own process group.
        if let Ok(pid @ 1..) = pid.parse() {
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
    for _ in 0..200 {
        match atomic_file::ignore_not_found(fs::remove_dir(dir)) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {}
            outcome => return outcome,
        }
        kill(dir);
        std::thread::sleep(Duration::from_millis(5));
    }
    fs::remove_dir(dir)
}
