//! Pause process of a pod with `shareProcessNamespace`: keeps the pod's PID namespace alive and
//! reaps its orphans.
//!
//! It is process 1 of the pod's containers, and with CAP_SYS_PTRACE they control it. So it has
//! nothing that could be of use to them: an empty root directory, no capabilities, no descriptors,
//! and no namespaces or cgroup of the host.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::CloneFlags;

use super::fork::{self, Fork};
use super::pid_namespace::set_namespaces;
use super::{bundle, credentials, syscalls, user_namespace};

/// User and group of the pause process, as in the pause image of Kubernetes.
const USER: u32 = 65535;
/// `oom_score_adj` of the pause process, as in Kubernetes: the kernel kills it after containers,
/// but before Orlop.
const OOM_SCORE_ADJ: i32 = -998;

/// Creates a PID namespace with a pause process, in the given cgroup. Pins the namespace at `pin`,
/// and mounts its procfs next to it. Returns the pid of the pause process.
///
/// # Errors
/// If the process cannot be created or isolated, or a mount fails.
pub fn start(pin: &Path, cgroups: &[PathBuf]) -> io::Result<i32> {
    let pins = pin.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let namespaces = PodNamespaces::open(pins)?;
    let (pid_pipe, pid_write) = syscalls::pipe()?;
    let (ready, ready_write) = syscalls::pipe()?;

    // This process keeps the host's privileges for the mounts below, so another one enters the user
    // namespace.
    // SAFETY: this process has one thread.
    if let Fork::Child = unsafe { fork::fork(false) }? {
        syscalls::set_oom_score_adj(OOM_SCORE_ADJ);
        // Only this process joins the pod's cgroup: if the kernel kills it there for lack of
        // memory, the agent still gets an answer.
        let joined = cgroups
            .iter()
            .try_for_each(|dir| syscalls::join_cgroup(dir));
        match joined.and_then(|()| namespaces.create_process()) {
            Ok(Fork::Child) => {
                drop(pid_write);
                match isolate(namespaces) {
                    Ok(()) => pause(),
                    Err(error) => syscalls::report(ready_write.as_raw_fd(), &error.to_string()),
                }
            }
            Ok(Fork::Parent(pid)) => syscalls::report(pid_write.as_raw_fd(), &pid.to_string()),
            Err(error) => syscalls::report(ready_write.as_raw_fd(), &error.to_string()),
        }
        fork::exit(0);
    }

    drop((pid_write, ready_write));
    let pid = io::read_to_string(File::from(pid_pipe))?;
    wait_until_done(ready)?;
    let pid = pid.parse::<i32>().map_err(io::Error::other)?;

    let pinned = File::create(pin)
        .and_then(|_| hostfs::mounts::bind_mount(Path::new(&format!("/proc/{pid}/ns/pid")), pin))
        .and_then(|()| mount_procfs(pin, &pins.join(bundle::PROCFS_DIR)));
    if pinned.is_err() {
        // SAFETY: kill takes integers; the process is our child.
        unsafe { libc::kill(pid, libc::SIGKILL) };
    }
    pinned.map(|()| pid)
}

/// Mounts the procfs of a PID namespace. Containers cannot mount it themselves: it shows the PID
/// namespace of the process that mounts it.
fn mount_procfs(namespace: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    let namespace = File::open(namespace)?;
    let (done, done_write) = syscalls::pipe()?;
    set_namespaces(namespace.as_raw_fd(), libc::CLONE_NEWPID)?;

    // SAFETY: this process has one thread.
    if let Fork::Child = unsafe { fork::fork(false) }? {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        if let Err(error) = mount(Some("proc"), target, Some("proc"), flags, None::<&str>) {
            syscalls::report(
                done_write.as_raw_fd(),
                &format!("cannot mount procfs: {error}"),
            );
        }
        fork::exit(0);
    }

    drop(done_write);
    wait_until_done(done)
}

/// Waits until the process at the other end of the pipe has exited or closed all its descriptors.
/// The pod has no containers yet that could delay it.
fn wait_until_done(ready: OwnedFd) -> io::Result<()> {
    let error = io::read_to_string(File::from(ready))?;
    if error.is_empty() {
        Ok(())
    } else {
        Err(io::Error::other(error))
    }
}

/// Namespaces of a pod. Opened before the pause process enters the user namespace, whose users
/// cannot reach the paths.
struct PodNamespaces {
    /// `None` if the pod uses the host's user namespace.
    user: Option<File>,
    /// Network, IPC and UTS namespace. Each is `None` if the pod uses the host's namespace.
    others: [(CloneFlags, Option<File>); 3],
}

// === impl PodNamespaces ===

impl PodNamespaces {
    fn open(pins: &Path) -> io::Result<PodNamespaces> {
        let open = |name: &str| atomic_file::if_exists(File::open(pins.join(name)));
        let others = [
            (CloneFlags::CLONE_NEWNET, open("net")?),
            (CloneFlags::CLONE_NEWIPC, open("ipc")?),
            (CloneFlags::CLONE_NEWUTS, open("uts")?),
        ];
        Ok(PodNamespaces {
            user: open("user")?,
            others,
        })
    }

    /// Enters the user namespace, and forks the first process of a new PID namespace in it.
    fn create_process(&self) -> io::Result<Fork> {
        if let Some(user) = &self.user {
            set_namespaces(user.as_raw_fd(), libc::CLONE_NEWUSER)?;
            user_namespace::become_root()?;
        }
        nix::sched::unshare(CloneFlags::CLONE_NEWPID)?;
        // SAFETY: this process has one thread.
        unsafe { fork::fork(true) }
    }
}

/// Moves the calling process out of the host's namespaces, and drops all its privileges.
fn isolate(namespaces: PodNamespaces) -> io::Result<()> {
    let mut new_namespaces = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWCGROUP;
    for (flag, namespace) in namespaces.others {
        match namespace {
            Some(namespace) => nix::sched::setns(namespace, flag)?,
            // The pod uses the host's namespace, so this process needs a new one.
            None => new_namespaces |= flag,
        }
    }
    nix::sched::unshare(new_namespaces)?;

    enter_empty_root()?;
    nix::unistd::setsid()?;
    credentials::set(USER, USER, &[], 0)?;
    credentials::set_no_new_privileges()?;
    credentials::make_undumpable()
}

/// Replaces the root directory by an empty, read-only one.
fn enter_empty_root() -> io::Result<()> {
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_PRIVATE,
        None::<&str>,
    )?;
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    // Any directory that exists can be the mount point.
    mount(
        Some("tmpfs"),
        "/proc",
        Some("tmpfs"),
        flags,
        Some("size=4k,mode=555"),
    )?;

    std::env::set_current_dir("/proc")?;
    nix::unistd::pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    std::env::set_current_dir("/")
}

/// Waits for SIGTERM, as the only process of a container. Process 1 receives only the signals that
/// it handles.
pub fn until_terminated() -> ! {
    extern "C" fn exit(_: libc::c_int) {
        fork::exit(0)
    }
    // SAFETY: the handler only ends the process.
    unsafe { libc::signal(libc::SIGTERM, exit as *const () as libc::sighandler_t) };
    pause()
}

fn pause() -> ! {
    // SAFETY: plain system calls. This process never drops the owners of the closed descriptors.
    // SIGCHLD is ignored, so the kernel reaps the children.
    unsafe {
        libc::prctl(libc::PR_SET_NAME, c"orlop-pause".as_ptr());
        libc::syscall(libc::SYS_close_range, 0, u32::MAX, 0);
        loop {
            libc::pause();
        }
    }
}
