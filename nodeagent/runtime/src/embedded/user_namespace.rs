//! User namespaces of pods with `hostUsers: false`.
//!
//! The pod's other namespaces are created inside its user namespace. So they belong to the pod's
//! root user, who can change the pod's network or host name, but nothing of the host.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use cri::{ContainerConfig, IdMapping, MountPropagation, RuntimeError};
use hostnet::netns;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use crate::shim::bundle::ProcessSpec;

/// Creates a user namespace and, inside it, the namespaces in `pins`. Pins each at its path with a
/// bind mount, and runs `work` in the namespaces in `pins`.
///
/// # Errors
/// If a namespace cannot be created, mapped or pinned, or `work` fails.
pub fn create<T: Send>(
    mapping: IdMapping,
    user_pin: &Path,
    pins: &[(CloneFlags, &Path)],
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let flags = pins
        .iter()
        .fold(CloneFlags::CLONE_NEWUSER, |flags, (flag, _)| flags | *flag);
    let process = NamespaceProcess::start(flags)?;

    let proc_dir = Path::new("/proc").join(process.0.to_string());
    let map = format!("0 {} {}", mapping.host_id, IdMapping::LENGTH);
    for file in ["uid_map", "gid_map"] {
        std::fs::write(proc_dir.join(file), &map).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot map ids to {} and above: {error}", mapping.host_id),
            )
        })?;
    }

    for (flag, path) in [(CloneFlags::CLONE_NEWUSER, user_pin)].iter().chain(pins) {
        File::create(path)?;
        hostfs::mounts::bind_mount(&proc_dir.join("ns").join(netns::proc_name(*flag)), path)?;
    }
    drop(process);

    netns::run_on_new_thread(|| {
        for (flag, path) in pins {
            setns(File::open(path)?.as_fd(), *flag)?;
        }
        work()
    })
}

/// Process that keeps new namespaces alive until they are pinned. A process with several threads
/// cannot create a user namespace for itself.
struct NamespaceProcess(Pid);

impl NamespaceProcess {
    fn start(namespaces: CloneFlags) -> io::Result<NamespaceProcess> {
        // The process must not run this process's signal handlers.
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        // Shares the file descriptors, so that it does not keep closed pipes and sockets open.
        let flags = namespaces.bits() | libc::CLONE_FILES | libc::SIGCHLD;
        // SAFETY: without a new stack and without shared memory, clone is fork. The child only
        // makes system calls, so it needs no locks that other threads may hold.
        let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
        if pid == 0 {
            // SAFETY: plain system calls. The process ends with the thread that has started it.
            unsafe {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                loop {
                    libc::pause();
                }
            }
        }

        let error = io::Error::last_os_error();
        mask.thread_set_mask()?;
        match pid {
            pid if pid > 0 => Ok(NamespaceProcess(Pid::from_raw(pid as i32))),
            _ if error.raw_os_error() == Some(libc::ENOSPC) => Err(io::Error::new(
                error.kind(),
                "the host allows no more namespaces; increase the settings in /proc/sys/user",
            )),
            _ => Err(error),
        }
    }
}

impl Drop for NamespaceProcess {
    fn drop(&mut self) {
        // Both calls fail only if the process is already gone.
        let _ = kill(self.0, Signal::SIGKILL);
        let _ = waitpid(self.0, None);
    }
}

/// Writes a kernel parameter of the current namespaces.
///
/// Since Linux 5.19, the parameters of an IPC namespace can only be changed by the root user of its
/// user namespace.
///
/// # Errors
/// If the parameter does not exist or the kernel rejects the write.
pub fn write_sysctl(path: &Path, value: &str, mapping: Option<IdMapping>) -> io::Result<()> {
    match (std::fs::write(path, value), mapping) {
        (Err(error), Some(mapping)) if error.kind() == io::ErrorKind::PermissionDenied => {
            with_euid(mapping.host_id, || std::fs::write(path, value))
        }
        (outcome, _) => outcome,
    }
}

/// Runs `work` with another effective user id of the calling thread.
fn with_euid(id: u32, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    // The system call concerns only the calling thread, but setresuid of the C library all threads.
    // SAFETY: integer arguments.
    let set = |id: u32| match unsafe { libc::syscall(libc::SYS_setresuid, u32::MAX, id, u32::MAX) }
    {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    };

    // SAFETY: integer arguments. Changing the user id resets this flag of the process.
    let dumpable = unsafe { libc::prctl(libc::PR_GET_DUMPABLE) };
    set(id)?;
    let outcome = work();
    set(0)?;
    // SAFETY: integer arguments.
    unsafe { libc::prctl(libc::PR_SET_DUMPABLE, dumpable) };
    outcome
}

/// Checks that a container can run in a user namespace.
///
/// # Errors
/// If a user or group id is outside the namespace, or a mount is `Bidirectional`.
pub fn check(config: &ContainerConfig, process: &ProcessSpec) -> Result<(), RuntimeError> {
    let ids = process
        .uid
        .iter()
        .chain(&process.gid)
        .chain(&process.groups);
    if let Some(id) = ids.into_iter().find(|id| **id >= IdMapping::LENGTH) {
        return Err(RuntimeError::InvalidConfig(format!(
            "a pod with hostUsers: false has only the users and groups 0 to {}, not {id}",
            IdMapping::LENGTH - 1
        )));
    }

    match config
        .mounts
        .iter()
        .find(|mount| mount.propagation == MountPropagation::Bidirectional)
    {
        None => Ok(()),
        Some(mount) => Err(RuntimeError::InvalidConfig(format!(
            "the mount at {} cannot have mountPropagation: Bidirectional \
             in a pod with hostUsers: false",
            mount.container_path.display()
        ))),
    }
}
