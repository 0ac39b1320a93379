//! Last steps before a process in a container runs, like `runc init`: TTY, user, groups,
//! capabilities, seccomp and exec.
//!
//! The container's init process and exec'd processes share this code, so that they get the same
//! privileges. Their order protects the host from processes that run in the container already:
//!
//! 1. Close all descriptors of the host, before any path of the container is used: `/proc/self/fd`
//!    leads to them.
//! 2. Read and create files, open the TTY, change the directory.
//! 3. Set AppArmor profile, user, groups, capabilities and seccomp filters.
//! 4. Only then fork into a PID namespace that other containers see, and exec at once.

mod error;
mod user;

use std::convert::Infallible;
use std::ffi::{CString, OsStr, OsString, c_char};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use super::app_armor::ProfileChange;
use super::bundle::{HostDev, ProcessSpec, Purpose};
use super::fork::{self, Fork};
use super::seccomp::{self, Call};
use super::syscalls::{self, check};
use super::{console, credentials, mounts, pause, reaper, rlimits};
use error::InitError;
use user::ExecUser;

/// Everything needed to exec a process in a container.
#[derive(Clone, Debug, Default)]
pub struct ContainerInit {
    /// Command, user and privileges.
    pub process: ProcessSpec,
    /// Compiled seccomp filters.
    pub filters: Vec<Vec<u8>>,
    /// Socket through which the PTY master is sent to the shim.
    pub console_socket: Option<RawFd>,
    /// Initial columns and rows of the TTY.
    pub terminal_size: Option<(u16, u16)>,
    /// Directory to change to from the container's working directory, with only the privileges of
    /// the process.
    pub workdir: Option<String>,
    /// Pipe for the error message if the program cannot be started. Closed by exec.
    pub error_pipe: RawFd,
    /// The host's `/proc`, through which the process enters its AppArmor profile.
    pub host_procfs: RawFd,
    /// If set, the program runs in a new child of this process's parent, and this pipe gets its
    /// pid. Needed to enter a PID namespace.
    pub pid_pipe: Option<RawFd>,
    /// Pipe for the resolved user, as JSON of a [`cri::ContainerUser`].
    pub user_pipe: Option<RawFd>,
    /// Remaining changes to the container's file systems, for its init process.
    pub root: Option<RootSettings>,
}

/// Changes to file systems after libcontainer has mounted them.
#[derive(Clone, Copy, Debug)]
pub struct RootSettings {
    /// Whether the root file system becomes read-only.
    pub read_only: bool,
    /// Whether the cgroup file systems become read-only.
    pub read_only_cgroups: bool,
    /// Volume that replaces `/dev`.
    pub host_dev: Option<HostDev>,
    /// What the container is for.
    pub purpose: Purpose,
}

/// Maximum size of a container's passwd and group files, in bytes.
const MAX_TABLE: u64 = 4 << 20;

impl ContainerInit {
    /// Replaces this process, or a child process, with the program.
    pub fn run(&self) -> ! {
        let filters_after_fork = self.filters_after_fork();
        let Err(error) = self
            .prepare(filters_after_fork)
            .and_then(|env| self.start_program(&env, filters_after_fork));
        syscalls::report(self.error_pipe, &error.to_string());
        fork::exit(fork::START_FAILED)
    }

    /// Runs steps 1 to 3 of the module's description. Returns the environment of the program.
    fn prepare(&self, filters_after_fork: bool) -> Result<Vec<OsString>, InitError> {
        let profile_change = self.open_profile_change()?;
        let needed_fds = [
            profile_change.as_ref().map(AsRawFd::as_raw_fd),
            Some(self.error_pipe),
            self.pid_pipe,
            self.user_pipe,
            self.console_socket,
        ];
        let needed_fds: Vec<RawFd> = needed_fds.into_iter().flatten().collect();
        syscalls::close_all_except(&needed_fds)
            .map_err(InitError::step("close inherited files"))?;
        // SAFETY: umask cannot fail and touches no memory.
        unsafe { libc::umask(0o022) };

        let passwd = read_table("/etc/passwd")?;
        let group = read_table("/etc/group")?;
        let user = user::resolve(&self.process, &passwd, &group)?;
        if let Some(pipe) = self.user_pipe {
            let resolved = cri::ContainerUser {
                uid: user.uid,
                gid: user.gid,
                groups: user.groups.clone(),
            };
            syscalls::report(pipe, &serde_json::to_string(&resolved).unwrap_or_default());
            // SAFETY: nothing uses the descriptor after this.
            unsafe { libc::close(pipe) };
        }

        if let Some(socket) = self.console_socket {
            console::open(socket, self.root.is_some(), self.terminal_size)
                .map_err(InitError::step("open a TTY"))?;
            // SAFETY: nothing uses the descriptor after this.
            unsafe { libc::close(socket) };
        }
        chown_stdio(user.uid);

        let cwd = if self.process.cwd.is_empty() {
            "/"
        } else {
            &self.process.cwd
        };
        if let Some(root) = &self.root {
            // Create a missing working directory, as runc does. If this fails, chdir reports the
            // error.
            let _ = create_directory(cwd);
            root.apply()?;
            if root.purpose
                == (Purpose::BuildStep {
                    without_network: true,
                })
            {
                syscalls::enable_loopback()
                    .map_err(InitError::step("enable the loopback interface"))?;
            }
        }

        // If root cannot enter the directory, chdir is tried again below as the container's user.
        let chdir_failed = |cause| InitError::WorkingDirectory {
            cwd: cwd.to_owned(),
            cause,
        };
        let is_entered = match enter_directory(cwd) {
            Ok(()) => true,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => false,
            Err(error) => return Err(chdir_failed(error)),
        };

        reset_signals();
        if self.pid_pipe.is_none() {
            self.start_session()?;
        }
        rlimits::lower(&self.process.rlimits).map_err(InitError::step("set the ulimits"))?;
        if let Some(change) = profile_change {
            change
                .apply()
                .map_err(InitError::step("enter the AppArmor profile"))?;
        }
        self.restrict(&user, filters_after_fork)?;

        if !is_entered {
            enter_directory(cwd).map_err(chdir_failed)?;
        }
        if let Some(cwd) = &self.workdir {
            enter_directory(cwd).map_err(|cause| InitError::WorkingDirectory {
                cwd: cwd.clone(),
                cause,
            })?;
        }

        let mut env = self.process.env.clone();
        if !env.iter().any(|pair| pair.as_bytes().starts_with(b"HOME=")) {
            env.push(format!("HOME={}", user.home).into());
        }
        Ok(env)
    }

    fn open_profile_change(&self) -> Result<Option<ProfileChange>, InitError> {
        let Some(profile) = &self.process.app_armor_profile else {
            return Ok(None);
        };
        // SAFETY: the descriptor is open until `prepare` closes the inherited files.
        let host_procfs = unsafe { BorrowedFd::borrow_raw(self.host_procfs) };
        let change = ProfileChange::open(host_procfs, profile)
            .map_err(InitError::step("prepare the AppArmor profile"))?;
        Ok(Some(change))
    }

    /// Sets user, groups, capabilities and seccomp filters.
    fn restrict(&self, user: &ExecUser, filters_after_fork: bool) -> Result<(), InitError> {
        // Without no_new_privs, only CAP_SYS_ADMIN may install a filter. No process gets into the
        // PID namespace with it: so if the filter forbids the fork, the program gets no_new_privs.
        let no_new_privileges = self.process.no_new_privileges || filters_after_fork;
        if !no_new_privileges {
            self.install_filters()?;
        }

        let ids = [user.uid, user.gid]
            .into_iter()
            .chain(user.groups.iter().copied());
        credentials::set(user.uid, user.gid, &user.groups, self.process.capabilities)
            .and_then(|()| credentials::make_undumpable())
            .map_err(|cause| InitError::credentials(cause, ids))?;

        if no_new_privileges {
            credentials::set_no_new_privileges().map_err(InitError::step("set no_new_privs"))?;
            if !filters_after_fork {
                self.install_filters()?;
            }
        }
        Ok(())
    }

    fn install_filters(&self) -> Result<(), InitError> {
        for filter in &self.filters {
            seccomp::install(filter).map_err(InitError::step("install the seccomp filter"))?;
        }
        Ok(())
    }

    /// Whether the seccomp filters forbid what this process still has to do before exec.
    fn filters_after_fork(&self) -> bool {
        let calls = [
            (libc::SYS_clone, fork::SIBLING_FLAGS as u64),
            (libc::SYS_write, 0),
            (libc::SYS_exit_group, 0),
            (libc::SYS_setsid, 0),
            (libc::SYS_ioctl, 0),
        ];
        self.pid_pipe.is_some()
            && !calls.iter().all(|(call, argument)| {
                seccomp::allow(&self.filters, &Call::native(*call, *argument))
            })
    }

    fn start_program(
        &self,
        env: &[OsString],
        filters_after_fork: bool,
    ) -> Result<Infallible, InitError> {
        if let Some(pid_pipe) = self.pid_pipe {
            // SAFETY: this process has one thread.
            match unsafe { fork::fork(true) } {
                Ok(Fork::Child) => {
                    // SAFETY: the child does not use this pipe.
                    unsafe { libc::close(pid_pipe) };
                }
                Ok(Fork::Parent(pid)) => {
                    syscalls::report(pid_pipe, &pid.to_string());
                    fork::exit(0);
                }
                Err(error) => {
                    return Err(InitError::step("enter the container's PID namespace")(
                        error,
                    ));
                }
            }
            self.start_session()?;
            if filters_after_fork {
                self.install_filters()?;
            }
        }

        if self.root.is_some_and(|root| root.purpose == Purpose::Pause) {
            pause::until_terminated();
        }
        if self.process.init {
            reaper::fork_program(self.console_socket.is_some()).map_err(InitError::step(
                "start the program as a child of the init process",
            ))?;
        }
        Err(self.exec(env))
    }

    /// Makes this process a session leader, and the TTY its controlling terminal.
    fn start_session(&self) -> Result<(), InitError> {
        // Fails for the init process, which is a session leader already.
        let _ = nix::unistd::setsid();
        if self.console_socket.is_some() {
            // SAFETY: ioctl on a standard stream with an integer argument.
            check(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })
                .map_err(InitError::step("set the controlling terminal"))?;
        }
        Ok(())
    }

    /// Executes the program. Returns only if that fails.
    fn exec(&self, env: &[OsString]) -> InitError {
        let Some(program) = self.process.args.first() else {
            return InitError::NoCommand;
        };
        let (args, env_c) = match (to_c_strings(&self.process.args), to_c_strings(env)) {
            (Ok(args), Ok(env)) => (args, env),
            (Err(error), _) | (_, Err(error)) => return error,
        };
        let argv = to_pointers(&args);
        let envp = to_pointers(&env_c);

        let failed = |cause| InitError::Exec {
            program: program.clone(),
            cause,
        };
        if program.as_bytes().contains(&b'/') {
            let error = execve(program, &argv, &envp);
            return match error.kind() {
                io::ErrorKind::NotFound if !Path::new(program).exists() => InitError::NoSuchFile {
                    program: program.clone(),
                },
                _ => failed(error),
            };
        }

        // Search `PATH`. A file that cannot be executed is reported only if no later directory has
        // a usable one.
        let path = env
            .iter()
            .rev()
            .find_map(|pair| pair.as_bytes().strip_prefix(b"PATH="))
            .unwrap_or(DEFAULT_PATH.as_bytes());
        let mut last_error = None;
        for dir in path.split(|byte| *byte == b':') {
            let file = Path::new(OsStr::from_bytes(dir)).join(program);
            let error = execve(file.as_os_str(), &argv, &envp);
            match error.raw_os_error() {
                Some(libc::ENOENT) if file.exists() => last_error = Some(error),
                Some(libc::ENOENT | libc::ENOTDIR) => {}
                Some(libc::EACCES) => last_error = Some(error),
                _ => return failed(error),
            }
        }
        match last_error {
            Some(error) => failed(error),
            None => InitError::NotInPath {
                program: program.clone(),
            },
        }
    }
}

/// Default `PATH`, for images that set none.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

fn to_c_strings(values: &[OsString]) -> Result<Vec<CString>, InitError> {
    values
        .iter()
        .map(|value| CString::new(value.as_bytes()).map_err(|_| InitError::ZeroByte))
        .collect()
}

fn to_pointers(values: &[CString]) -> Vec<*const c_char> {
    values
        .iter()
        .map(|value| value.as_ptr())
        .chain([std::ptr::null()])
        .collect()
}

fn execve(path: &OsStr, argv: &[*const c_char], envp: &[*const c_char]) -> io::Error {
    let Ok(path) = CString::new(path.as_bytes()) else {
        return io::ErrorKind::InvalidInput.into();
    };
    // SAFETY: all three are valid, the arrays end with a null pointer, and their strings outlive
    // the call.
    unsafe { libc::execve(path.as_ptr(), argv.as_ptr(), envp.as_ptr()) };
    io::Error::last_os_error()
}

/// Reads a file of the container. Returns an empty text if it does not exist or is not a regular
/// file.
fn read_table(path: &str) -> Result<String, InitError> {
    // The container may have replaced it, for example by a FIFO, whose open would wait for a
    // writer.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let Ok(file) =
        openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS).map(File::from)
    else {
        return Ok(String::new());
    };

    let mut bytes = Vec::new();
    if file.metadata().is_ok_and(|meta| meta.is_file()) {
        file.take(MAX_TABLE + 1)
            .read_to_end(&mut bytes)
            .map_err(|cause| InitError::ReadTable {
                path: path.to_owned(),
                cause,
            })?;
    }
    if bytes.len() as u64 > MAX_TABLE {
        return Err(InitError::TableTooLarge {
            path: path.to_owned(),
        });
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Opens a directory of the container, given relative to `dir`. Does not follow links in procfs to
/// the files of a process: they can lead to the host.
fn open_directory(dir: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(openat2(
        dir,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::NO_MAGICLINKS,
    )?)
}

/// Creates a directory and its parents.
fn create_directory(path: &str) -> io::Result<()> {
    let mut dir = open_directory(CWD, Path::new("/"))?;
    for part in Path::new(path)
        .components()
        .filter(|part| !matches!(part, Component::RootDir))
    {
        let part: &Path = part.as_ref();
        dir = open_directory(&dir, part).or_else(|_| {
            rustix::fs::mkdirat(&dir, part, Mode::from(0o755))?;
            open_directory(&dir, part)
        })?;
    }
    Ok(())
}

/// Changes the working directory, and checks that it is inside the container's root directory
/// (CVE-2024-21626).
fn enter_directory(path: &str) -> io::Result<()> {
    rustix::process::fchdir(open_directory(CWD, Path::new(path))?)?;

    let mut buffer = [0u8; libc::PATH_MAX as usize];
    // glibc's getcwd does not tell that a directory is outside, but the kernel does: the path has
    // no leading slash.
    // SAFETY: the buffer is valid for its length.
    let length = unsafe { libc::syscall(libc::SYS_getcwd, buffer.as_mut_ptr(), buffer.len()) };
    check(length as libc::c_int)?;
    if buffer[0] == b'/' {
        Ok(())
    } else {
        Err(io::Error::other("it is outside of the container"))
    }
}

// === impl RootSettings ===

impl RootSettings {
    fn apply(self) -> Result<(), InitError> {
        if let Some(access) = self.host_dev {
            mounts::use_host_dev(access).map_err(InitError::step("mount the host's /dev"))?;
        }
        if self.read_only_cgroups {
            mounts::make_cgroups_read_only()
                .map_err(InitError::step("make the cgroups read-only"))?;
        }
        if self.read_only {
            mounts::make_read_only(libc::AT_FDCWD, c"/")
                .map_err(InitError::step("make the root file system read-only"))?;
        }
        Ok(())
    }
}

/// Makes `uid` the owner of stdin, stdout and stderr, so that a non-root process can open
/// `/dev/stdout`.
fn chown_stdio(uid: u32) {
    let null = libc::makedev(1, 3);
    for fd in 0..3 {
        // SAFETY: stat is plain old data, and fstat fills it.
        let mut stat: libc::stat = unsafe { std::mem::zeroed() };
        // SAFETY: fstat and fchown on standard streams; failure is harmless.
        unsafe {
            if libc::fstat(fd, &mut stat) == 0 && stat.st_rdev != null && stat.st_uid != uid {
                let _ = libc::fchown(fd, uid, u32::MAX);
            }
        }
    }
}

fn reset_signals() {
    // SAFETY: signal dispositions and mask of a process that is about to exec.
    unsafe {
        for signal in 1..=64 {
            libc::signal(signal, libc::SIG_DFL);
        }
        let mut empty: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut empty);
        libc::sigprocmask(libc::SIG_SETMASK, &empty, std::ptr::null_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_outside_of_the_user_namespace_is_named() {
        let message = |code, id| {
            InitError::credentials(io::Error::from_raw_os_error(code), [0, id]).to_string()
        };
        assert!(message(libc::EINVAL, 65536).contains("0 to 65535, not 65536"));
        assert!(message(libc::EINVAL, 65535).starts_with("cannot set user"));
        assert!(message(libc::EPERM, 65536).starts_with("cannot set user"));
    }

    #[test]
    fn tables_are_read_without_waiting_and_with_a_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        nix::unistd::mkfifo(path("fifo").as_str(), nix::sys::stat::Mode::S_IRWXU).unwrap();
        std::fs::write(path("file"), "root\u{e9}").unwrap();
        std::os::unix::fs::symlink("file", path("link")).unwrap();
        std::os::unix::fs::symlink("/proc/self/fd/0", path("magic")).unwrap();
        File::create(path("large"))
            .unwrap()
            .set_len(MAX_TABLE + 1)
            .unwrap();
        for (name, expected) in [
            ("fifo", ""),
            ("missing", ""),
            ("magic", ""),
            (".", ""),
            ("link", "root\u{e9}"),
        ] {
            assert_eq!(read_table(&path(name)).unwrap(), expected, "{name}");
        }
        assert!(read_table(&path("large")).is_err());
    }
}
