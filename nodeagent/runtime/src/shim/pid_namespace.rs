//! PID namespaces that containers join: the namespace of the pod or of another container.
//!
//! The other containers see every process in the namespace, and with CAP_SYS_PTRACE they control
//! it. So the shim enters it only in its last step before exec, see [`super::container_init`].

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use super::bundle::{self, PidNamespace, StartRecord};
use super::mounts;
use super::syscalls::{self, check};

/// Opens the namespace that a container joins. `None` if it joins none.
///
/// # Errors
/// If the namespace is no longer pinned, or the target container is not running.
pub fn open(namespace: &PidNamespace) -> io::Result<Option<OwnedFd>> {
    match namespace {
        PidNamespace::New | PidNamespace::Host => Ok(None),
        PidNamespace::Pod(path) => Ok(Some(File::open(path)?.into())),
        PidNamespace::Container(dir) => {
            let started: StartRecord =
                serde_json::from_slice(&std::fs::read(dir.join(bundle::STARTED_FILE))?)?;
            let init = syscalls::open_pidfd(started.pid)?;
            if syscalls::start_time(started.pid) != Some(started.pid_start) {
                return Err(io::Error::other("the target container has exited"));
            }
            Ok(Some(init))
        }
    }
}

/// Attaches the procfs of another container to the directory `target`. Only a process in the PID
/// namespace could mount a new one.
///
/// # Errors
/// If the other container cannot be entered or has no procfs at `/proc`, or the mount fails.
pub fn attach_procfs(init: &OwnedFd, target: &Path) -> io::Result<()> {
    std::fs::create_dir_all(target)?;

    // A mount can be cloned only from within its namespace. Switch back even if that fails.
    let original_namespace = File::open("/proc/self/ns/mnt")?;
    set_namespaces(init.as_raw_fd(), libc::CLONE_NEWNS)?;
    let procfs = clone_procfs();
    set_namespaces(original_namespace.as_raw_fd(), libc::CLONE_NEWNS)?;

    let target = openat2(
        CWD,
        target,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        ResolveFlags::empty(),
    )?;
    mounts::attach_mount(&procfs?, &target)
}

fn clone_procfs() -> io::Result<OwnedFd> {
    /// Inode number of the root directory of procfs.
    const ROOT_INODE: u64 = 1;

    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = File::from(openat2(
        CWD,
        "/proc",
        flags,
        Mode::empty(),
        ResolveFlags::NO_MAGICLINKS,
    )?);

    let kind = rustix::fs::fstatfs(&dir)?.f_type as libc::c_long;
    if kind != libc::PROC_SUPER_MAGIC || dir.metadata()?.ino() != ROOT_INODE {
        return Err(io::Error::other(
            "the target container has no procfs at /proc",
        ));
    }
    mounts::clone_mount(dir.as_raw_fd(), c"")
}

/// Joins namespaces of the given types: a pinned namespace, or the namespaces of the process with
/// this pidfd. A PID namespace applies only to child processes.
///
/// # Errors
/// If setns(2) fails, for example because the process has exited.
pub fn set_namespaces(fd: i32, types: libc::c_int) -> io::Result<()> {
    // SAFETY: setns takes integers; this process has one thread.
    check(unsafe { libc::setns(fd, types) }).map(drop)
}
