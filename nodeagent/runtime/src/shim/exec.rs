//! Runs an additional process in a running container (`kubectl exec`, exec probes).
//!
//! A helper process joins the container's namespaces, but is not in its PID namespace: no process
//! of the container sees it. It sets everything that [`ContainerInit`] sets, and only then forks
//! into the PID namespace.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cri::ExecOptions;

use super::bundle::{ExecSpec, ProcessSpec, ShimConfig};
use super::container_init::ContainerInit;
use super::fork::{self, Fork};
use super::pid_namespace::set_namespaces;
use super::start::{
    ContainerIo, ProcessIo, StartError, load_filters, set_oom_score_adj, wait_for_program,
};
use super::{syscalls, user_namespace};

/// All namespace types that a container can have.
const NAMESPACES: libc::c_int = libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWCGROUP;

/// Maximum time until the process has started.
const EXEC_TIMEOUT: Duration = Duration::from_secs(15);

/// Starts the process. Returns its pid and the shim's ends of its streams. Gives up when `client`,
/// the connection of the request, is closed.
///
/// # Errors
/// If the options are invalid, the container cannot be entered, or the program does not start in
/// time.
pub fn exec(
    shim_config: &ShimConfig,
    init: i32,
    exec: ExecSpec,
    client: RawFd,
) -> Result<(i32, ContainerIo), StartError> {
    let (options, args) =
        ExecOptions::split(&exec.args).map_err(|error| StartError::Exec(error.into()))?;
    let args = args.iter().map(Into::into).collect();
    let mut process = ProcessSpec {
        args,
        tty: exec.tty,
        init: false,
        ..shim_config.process.clone()
    };
    apply_options(&mut process, &options);
    if process.tty
        && !process
            .env
            .iter()
            .any(|pair| pair.as_encoded_bytes().starts_with(b"TERM="))
    {
        process.env.push("TERM=xterm".into());
    }

    let filters = load_filters(&process)?;
    let (streams, process_io) =
        ContainerIo::open(exec.stdin, exec.tty).map_err(StartError::Exec)?;
    let (pid_read, pid_write) = syscalls::pipe().map_err(StartError::Exec)?;
    let (error_read, error_write) = syscalls::pipe().map_err(StartError::Exec)?;
    let host_procfs = File::open("/proc").map_err(StartError::Exec)?;

    // SAFETY: a shim has one thread.
    let helper = match unsafe { fork::fork(false) }.map_err(StartError::Exec)? {
        Fork::Child => {
            let container_init = ContainerInit {
                process,
                filters,
                console_socket: process_io.console_socket.as_ref().map(AsRawFd::as_raw_fd),
                error_pipe: error_write.as_raw_fd(),
                host_procfs: host_procfs.as_raw_fd(),
                pid_pipe: Some(pid_write.as_raw_fd()),
                user_pipe: None,
                root: None,
                workdir: options.workdir,
                terminal_size: exec.terminal_size,
            };
            if let Err(error) = enter(shim_config, init, &process_io) {
                syscalls::report(
                    error_write.as_raw_fd(),
                    &format!("cannot enter the container: {error}"),
                );
                fork::exit(fork::START_FAILED);
            }
            container_init.run()
        }
        Fork::Parent(helper) => helper,
    };

    // Close the child's ends, or the pipes would never report their end.
    drop((process_io, pid_write, error_write));
    let deadline = Instant::now() + EXEC_TIMEOUT;
    let pid = wait_for_program(helper, &pid_read, &error_read, deadline, Some(client))?;
    Ok((pid, streams.with_pty_master()?))
}

/// Sets the user and the variables. The process keeps the container's privileges.
fn apply_options(process: &mut ProcessSpec, options: &ExecOptions) {
    if let Some(user) = &options.user {
        process.image_user.clone_from(user);
        process.uid = None;
        process.gid = None;
        process.strict_groups |= user.contains(':');
    }
    for (name, value) in &options.env {
        let start = format!("{name}=");
        process
            .env
            .retain(|pair| !pair.as_encoded_bytes().starts_with(start.as_bytes()));
        process.env.push(format!("{start}{value}").into());
    }
}

/// Joins the container's cgroups and namespaces, and installs the streams.
fn enter(shim_config: &ShimConfig, init: i32, process_io: &ProcessIo) -> io::Result<()> {
    set_oom_score_adj(shim_config);
    for dir in &shim_config.cgroups {
        join_cgroup(dir, &shim_config.cgroup_path, init)?;
    }

    let init = syscalls::open_pidfd(init)?;
    match &shim_config.user_namespace {
        None => set_namespaces(init.as_raw_fd(), NAMESPACES)?,
        Some(namespace) => {
            process_io.chown(namespace.ids.host_id)?;
            set_namespaces(init.as_raw_fd(), NAMESPACES | libc::CLONE_NEWUSER)?;
            user_namespace::become_root()?;
        }
    }
    process_io.install()
}

/// Joins the container's cgroup, or the cgroup of its init process: a container that manages
/// cgroups itself, such as one with systemd, has processes only in the cgroups below its own.
fn join_cgroup(dir: &Path, cgroup_path: &str, init: i32) -> io::Result<()> {
    let Err(error) = syscalls::join_cgroup(dir) else {
        return Ok(());
    };

    let cgroups = std::fs::read_to_string(format!("/proc/{init}/cgroup"))?;
    let init_cgroup = child_cgroup(dir, cgroup_path, &cgroups).ok_or(error)?;
    syscalls::join_cgroup(&init_cgroup)
}

/// Returns the cgroup v2 directory of a process from its `/proc/PID/cgroup`, if it is below the
/// container's.
fn child_cgroup(dir: &Path, cgroup_path: &str, cgroups: &str) -> Option<PathBuf> {
    let path = cgroups.lines().find_map(|line| line.strip_prefix("0::"))?;
    let relative = Path::new(path).strip_prefix(cgroup_path).ok()?;
    let stays_inside = relative
        .components()
        .all(|part| matches!(part, std::path::Component::Normal(_)));
    if relative.as_os_str().is_empty() || !stays_inside {
        return None;
    }
    Some(dir.join(relative))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_joins_cgroup_below_the_containers() {
        let dir = Path::new("/sys/fs/cgroup/orlop/pod/c");
        for (cgroups, expected) in [
            (
                "0::/orlop/pod/c/init.scope\n",
                Some("/sys/fs/cgroup/orlop/pod/c/init.scope"),
            ),
            ("0::/orlop/pod/c\n", None),
            ("0::/orlop/pod/c/../other\n", None),
            ("0::/elsewhere\n", None),
            ("4:memory:/orlop/pod/c/below\n", None),
        ] {
            assert_eq!(
                child_cgroup(dir, "/orlop/pod/c", cgroups),
                expected.map(PathBuf::from),
                "{cgroups}"
            );
        }
    }

    #[test]
    fn options_replace_user_and_variables_but_not_run_as_non_root() {
        let env = vec!["A=old".into(), "AB=kept".into()];
        let mut process = ProcessSpec {
            env,
            uid: Some(5),
            gid: Some(5),
            non_root: true,
            ..ProcessSpec::default()
        };
        let wanted = ExecOptions {
            user: Some("web".into()),
            workdir: None,
            env: [("A".into(), "b=c".into())].into(),
        };
        let command = [wanted.to_words(), vec!["id".to_owned()]].concat();
        let (options, words) = ExecOptions::split(&command).unwrap();
        assert_eq!(words, ["id"]);

        apply_options(&mut process, &options);
        assert_eq!(process.env, ["AB=kept", "A=b=c"]);
        assert_eq!(
            (
                process.image_user.as_str(),
                process.uid,
                process.gid,
                process.non_root
            ),
            ("web", None, None, true)
        );
    }
}
