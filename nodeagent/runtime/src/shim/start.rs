//! Creates and starts a container with libcontainer, in a short-lived child process of the shim.
//!
//! libcontainer changes the state of its process (working directory, dumpable flag, mount
//! namespace, heap); the child process protects the shim from that. When the child exits, the
//! container's init process becomes a child of the shim, because the shim is a subreaper.

mod error;

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use hostnet::descriptors;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::oci_spec::runtime::Spec;
use libcontainer::syscall::syscall::SyscallType;
use libcontainer::workload::{
    Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError,
};

use super::bundle::{self, PidNamespace, ProcessSpec, ShimConfig};
use super::container_init::{ContainerInit, RootSettings};
use super::error_log::ErrorLog;
use super::fork::{self, Fork};
use super::syscalls::{self, check};
use super::{mount_points, mounts, pid_namespace};
pub use error::StartError;

/// Shim's ends of a process's streams.
#[derive(Debug, Default)]
pub struct ContainerIo {
    /// Write end of stdin, or the PTY master.
    pub stdin: Option<OwnedFd>,
    /// Read end of stdout, or the PTY master.
    pub stdout: Option<OwnedFd>,
    /// Read end of stderr. `None` with a TTY.
    pub stderr: Option<OwnedFd>,
    /// Receives the PTY master.
    console_socket: Option<OwnedFd>,
}

/// Process's ends of its streams.
#[derive(Debug, Default)]
pub struct ProcessIo {
    stdin: Option<OwnedFd>,
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
    /// Sends the PTY master to the shim.
    pub console_socket: Option<OwnedFd>,
}

// === impl ContainerIo ===

impl ContainerIo {
    /// Creates both ends: pipes, or with a TTY a socket pair that transfers the PTY master.
    ///
    /// # Errors
    /// If a pipe or socket cannot be created.
    pub fn open(stdin: bool, tty: bool) -> io::Result<(ContainerIo, ProcessIo)> {
        let mut shim_io = ContainerIo::default();
        let mut process_io = ProcessIo::default();
        if tty {
            use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
            let (shim_end, process_end) = socketpair(
                AddressFamily::Unix,
                SockType::Stream,
                None,
                SockFlag::SOCK_CLOEXEC,
            )?;
            syscalls::set_nonblocking(&shim_end)?;
            shim_io.console_socket = Some(shim_end);
            process_io.console_socket = Some(process_end);
            return Ok((shim_io, process_io));
        }

        if stdin {
            let (read, write) = syscalls::pipe()?;
            process_io.stdin = Some(read);
            shim_io.stdin = Some(write);
        }
        let (read, write) = syscalls::pipe()?;
        shim_io.stdout = Some(read);
        process_io.stdout = Some(write);
        let (read, write) = syscalls::pipe()?;
        shim_io.stderr = Some(read);
        process_io.stderr = Some(write);

        for fd in [&shim_io.stdin, &shim_io.stdout, &shim_io.stderr]
            .into_iter()
            .flatten()
        {
            syscalls::set_nonblocking(fd)?;
        }
        Ok((shim_io, process_io))
    }

    /// With a TTY, receives the PTY master. A process sends it before its program runs.
    ///
    /// # Errors
    /// If the process sent no PTY master, or the descriptor cannot be duplicated.
    pub fn with_pty_master(mut self) -> Result<ContainerIo, StartError> {
        let Some(socket) = self.console_socket.take() else {
            return Ok(self);
        };
        let (_, mut received) =
            descriptors::receive(&socket, &mut [0]).map_err(StartError::Streams)?;
        let master = received.pop().ok_or(StartError::NoPtyMaster)?;

        let stdin = master.try_clone().map_err(StartError::Streams)?;
        syscalls::set_nonblocking(&stdin).map_err(StartError::Streams)?;
        self.stdin = Some(stdin);
        self.stdout = Some(master);
        Ok(self)
    }
}

impl ProcessIo {
    /// Makes these the standard streams of the calling process.
    ///
    /// # Errors
    /// If a descriptor cannot be created or duplicated.
    pub fn install(&self) -> io::Result<()> {
        let null = open_null()?;
        for (target, end) in [(0, &self.stdin), (1, &self.stdout), (2, &self.stderr)] {
            let source = end.as_ref().unwrap_or(&null).as_raw_fd();
            // SAFETY: dup2 onto a standard stream of a process that is about to exec.
            check(unsafe { libc::dup2(source, target) })?;
        }
        Ok(())
    }

    /// Gives the streams to a user, who can then open them again as `/dev/stdout`.
    ///
    /// # Errors
    /// If the owner of a pipe cannot be changed.
    pub fn chown(&self, uid: u32) -> io::Result<()> {
        let mut pipes = [&self.stdin, &self.stdout, &self.stderr]
            .into_iter()
            .flatten();
        pipes.try_for_each(|pipe| std::os::unix::fs::fchown(pipe, Some(uid), Some(uid)))
    }
}

/// Opens `/dev/null`, or a closed pipe if a container has something else there. The host's
/// `/dev/null` is not used, because a process could change its mode through the descriptor.
fn open_null() -> io::Result<OwnedFd> {
    // Opening a FIFO for reading and writing does not wait.
    let flags = libc::O_NOCTTY | libc::O_CLOEXEC;
    let null = File::options()
        .read(true)
        .write(true)
        .custom_flags(flags)
        .open("/dev/null");
    let is_null = |meta: std::fs::Metadata| {
        meta.file_type().is_char_device() && meta.rdev() == libc::makedev(1, 3)
    };
    match null {
        Ok(null) if null.metadata().is_ok_and(is_null) => Ok(null.into()),
        _ => Ok(syscalls::pipe()?.0),
    }
}

/// Reads the compiled seccomp filters of a process.
///
/// # Errors
/// If a filter file cannot be read.
pub fn load_filters(process: &ProcessSpec) -> Result<Vec<Vec<u8>>, StartError> {
    let load = |path: &std::path::PathBuf| {
        std::fs::read(path).map_err(|cause| StartError::SeccompFilter {
            path: path.clone(),
            cause,
        })
    };
    process.seccomp.iter().map(load).collect()
}

/// Maximum time until a container has started.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates and starts the container in `dir`. Returns the pid of its init process, its streams and
/// its user. After a failure, processes may be left in the container's cgroup.
///
/// # Errors
/// If the container cannot be prepared, or its program fails to start or does not start in time.
pub fn start(
    dir: &Path,
    config: &ShimConfig,
) -> Result<(i32, ContainerIo, Option<cri::ContainerUser>), StartError> {
    let io_error = StartError::step("prepare the container");
    let filters = load_filters(&config.process)?;
    let (streams, process_io) =
        ContainerIo::open(config.stdin, config.process.tty).map_err(io_error)?;
    let (pid_read, pid_write) = syscalls::pipe().map_err(io_error)?;
    let (error_read, error_write) = syscalls::pipe().map_err(io_error)?;
    let (user_read, user_write) = syscalls::pipe().map_err(io_error)?;
    let host_procfs = File::open("/proc").map_err(io_error)?;

    // SAFETY: a shim has one thread.
    let helper = match unsafe { fork::fork(false) }.map_err(io_error)? {
        Fork::Child => {
            let container_init = ContainerInit {
                process: config.process.clone(),
                filters,
                console_socket: process_io.console_socket.as_ref().map(AsRawFd::as_raw_fd),
                error_pipe: error_write.as_raw_fd(),
                host_procfs: host_procfs.as_raw_fd(),
                pid_pipe: None,
                user_pipe: Some(user_write.as_raw_fd()),
                terminal_size: None,
                workdir: None,
                root: Some(RootSettings {
                    read_only: config.read_only_root,
                    read_only_cgroups: config.read_only_cgroups,
                    host_dev: config.host_dev,
                    purpose: config.purpose,
                }),
            };
            match create(dir, config, container_init, &process_io, &pid_write) {
                // A process that joins a PID namespace reports its pid itself.
                Ok(None) => {}
                Ok(Some(pid)) => syscalls::report(pid_write.as_raw_fd(), &pid.to_string()),
                Err(error) => syscalls::report(error_write.as_raw_fd(), &error.to_string()),
            }
            fork::exit(0);
        }
        Fork::Parent(helper) => helper,
    };

    // Close the child's ends, or the pipes would never report their end.
    drop((process_io, pid_write, error_write, user_write));
    let deadline = Instant::now() + START_TIMEOUT;
    let pid = wait_for_program(helper, &pid_read, &error_read, deadline, None)?;

    // The report is incomplete if there are hundreds of groups. The status then has no user.
    let user = syscalls::read_report(&user_read, deadline, None).ok();
    // Error ignored: the user is then unknown.
    let user = user.and_then(|text| serde_json::from_str(&text).ok());
    Ok((pid, streams.with_pty_master()?, user))
}

/// Waits until a program runs, and returns its pid. `helper` is the process that starts it. Does
/// not wait longer than the deadline or than `client` is connected, because the container can delay
/// each step. Processes are reaped later.
///
/// # Errors
/// If the wait is given up, or the helper reports an error or is killed.
pub fn wait_for_program(
    helper: i32,
    pid_pipe: &OwnedFd,
    error_pipe: &OwnedFd,
    deadline: Instant,
    client: Option<RawFd>,
) -> Result<i32, StartError> {
    let kill = |pid: i32| {
        // SAFETY: kill takes integers; our children are not reaped before this function returns.
        unsafe { libc::kill(pid, libc::SIGKILL) };
    };

    let pid = syscalls::read_report(pid_pipe, deadline, client).map_err(|error| {
        kill(helper);
        StartError::Delayed(error)
    })?;
    let pid = pid.parse::<i32>().ok();

    let error = syscalls::read_report(error_pipe, deadline, client).map_err(|error| {
        if let Some(pid) = pid {
            kill(pid);
        }
        kill(helper);
        StartError::Delayed(error)
    })?;

    if !error.is_empty() {
        return Err(StartError::Reported(error));
    }
    pid.ok_or(StartError::HelperKilled)
}

/// Sets `oom_score_adj` of the calling process, which its child processes inherit.
pub fn set_oom_score_adj(config: &ShimConfig) {
    // A container must not inherit the value of its shim, which the kernel is to kill last.
    syscalls::set_oom_score_adj(config.oom_score_adj.unwrap_or(0));
}

/// Creates the container in the helper process: root file system, namespaces, init process. Returns
/// the pid, unless the init process reports it.
fn create(
    dir: &Path,
    config: &ShimConfig,
    container_init: ContainerInit,
    process_io: &ProcessIo,
    pid_pipe: &OwnedFd,
) -> Result<Option<i32>, StartError> {
    set_oom_score_adj(config);
    mounts::mount_root(dir, config).map_err(StartError::step("mount the root file system"))?;

    let open_failed = StartError::step("open the PID namespace");
    let joined_namespace = pid_namespace::open(&config.pid_namespace).map_err(open_failed)?;
    if let (PidNamespace::Container(_), Some(init)) = (&config.pid_namespace, &joined_namespace) {
        pid_namespace::attach_procfs(init, &dir.join(bundle::PROCFS_DIR)).map_err(open_failed)?;
    }

    for volume in &config.image_volumes {
        mounts::mount_image_volume(volume, &config.layers_dir).map_err(|cause| {
            StartError::ImageVolume {
                reference: volume.reference.clone(),
                cause,
            }
        })?;
    }
    mount_points::prepare(dir, config)?;

    let mut bundle = dir.to_owned();
    if let Some(namespace) = &config.user_namespace {
        bundle = namespace
            .prepare_bundle(dir)
            .and_then(|bundle| process_io.chown(namespace.ids.host_id).map(|()| bundle))
            .map_err(StartError::step("prepare the user namespace"))?;
    }
    process_io.install().map_err(StartError::Streams)?;

    let executor = InitExecutor {
        container_init: ContainerInit {
            pid_pipe: joined_namespace.as_ref().map(|_| pid_pipe.as_raw_fd()),
            ..container_init
        },
        pid_namespace: joined_namespace.as_ref().map(AsRawFd::as_raw_fd),
    };
    let id = dir
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or("container")
        .to_owned();
    let builder = ContainerBuilder::new(id, SyscallType::Linux)
        .with_executor(executor)
        .with_root_path(dir.join("libcontainer"))?
        .as_init(&bundle)
        .with_systemd(false)
        .with_detach(true);

    // Prefer the cause in libcontainer's log, which is more precise than the error it returns.
    let log = ErrorLog::new().map_err(StartError::step("prepare the container"))?;
    let mut container = log
        .collect(|| builder.build().map_err(StartError::from))
        .map_err(|error| log.cause().map_or(error, StartError::Reported))?;
    container.start()?;

    if joined_namespace.is_some() {
        return Ok(None);
    }
    match container.pid() {
        Some(pid) => Ok(Some(pid.as_raw())),
        None => Err(StartError::NoProcess),
    }
}

/// Starts the container's program instead of libcontainer's default executor, which supports
/// neither our compiled seccomp filters nor the error pipe.
#[derive(Clone)]
struct InitExecutor {
    container_init: ContainerInit,
    /// PID namespace that the program joins. libcontainer would join it before the process has the
    /// container's root directory.
    pid_namespace: Option<RawFd>,
}

impl Executor for InitExecutor {
    fn exec(&self, _: &Spec) -> Result<(), ExecutorError> {
        if let Some(namespace) = self.pid_namespace
            && let Err(error) = pid_namespace::set_namespaces(namespace, libc::CLONE_NEWPID)
        {
            let text = format!("cannot join the PID namespace: {error}");
            syscalls::report(self.container_init.error_pipe, &text);
            fork::exit(fork::START_FAILED);
        }
        self.container_init.run()
    }

    fn validate(&self, _: &Spec) -> Result<(), ExecutorValidationError> {
        Ok(())
    }

    fn setup_envs(
        &self,
        _: std::collections::HashMap<String, String>,
    ) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }
}
