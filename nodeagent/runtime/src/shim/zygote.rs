//! Zygote: small process that forks the shims. It exits when idle; the agent starts a new one on
//! demand.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use hostnet::descriptors;

use super::fork::{self, Fork};
use super::{credentials, pause, server, syscalls};

/// Idle time in milliseconds after which the zygote exits, to free its memory.
const IDLE_TIMEOUT_MS: i32 = 15_000;

/// Maximum length of a request in bytes.
const MAX_REQUEST: usize = 4096;

/// Request type: start a shim. The request contains the container's directory and the shim's
/// listening socket.
pub const SHIM: u8 = b'S';
/// Request type: create a PID namespace with a pause process. The request contains the path to pin
/// the namespace at and the directories of the process's cgroup, separated by zero bytes.
pub const PAUSE: u8 = b'P';

/// Joins the given cgroup directories and serves requests on descriptor 0 (a SOCK_SEQPACKET
/// socket). The response is a pid as decimal text, or `!` and an error message.
pub fn run(cgroups: impl Iterator<Item = OsString>) -> ExitCode {
    let prepared = prepare(cgroups);
    // SAFETY: descriptor 0 is the socket that the agent gave us, and nothing else in this process
    // uses it.
    let agent = unsafe { OwnedFd::from_raw_fd(0) };

    let mut buffer = [0u8; MAX_REQUEST];
    loop {
        let mut poll = libc::pollfd {
            fd: agent.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        };
        // SAFETY: one valid pollfd.
        match unsafe { libc::poll(&mut poll, 1, IDLE_TIMEOUT_MS) } {
            0 => return ExitCode::SUCCESS,
            n if n < 0 => continue,
            _ => {}
        }

        let (length, listener) = match descriptors::receive(&agent, &mut buffer) {
            Ok((0, _)) | Err(_) => return ExitCode::SUCCESS,
            Ok((length, mut received)) => (length, received.pop()),
        };
        let Some((&kind, arguments)) = buffer[..length].split_first() else {
            continue;
        };
        if let Err(error) = &prepared {
            let error =
                io::Error::other(format!("cannot protect the shims from containers: {error}"));
            respond(&agent, &Err(error));
            continue;
        }

        // SAFETY: this process has only one thread.
        match unsafe { fork::fork(false) } {
            Ok(Fork::Child) => fork::exit(serve_request(agent, kind, arguments, listener)),
            Ok(Fork::Parent(pid)) if kind == SHIM => respond(&agent, &Ok(pid)),
            // The child sends the response: the pid of the pause process.
            Ok(Fork::Parent(_)) => {}
            Err(error) => respond(&agent, &Err(error)),
        }
    }
}

/// Handles a request in the forked child. Returns the child's exit code.
fn serve_request(agent: OwnedFd, kind: u8, arguments: &[u8], listener: Option<OwnedFd>) -> i32 {
    let mut paths = arguments
        .split(|byte| *byte == 0)
        .map(|path| PathBuf::from(OsStr::from_bytes(path)));
    let path = paths.next().unwrap_or_default();
    let outcome = match (kind, listener) {
        (SHIM, Some(listener)) => {
            drop(agent);
            // Occupies descriptor 0, so that no other file gets it: `ProcessIo::install` overwrites
            // it.
            let _null = std::fs::File::open("/dev/null");
            return i32::from(server::run(&path, UnixListener::from(listener)).is_err());
        }
        (PAUSE, _) => pause::start(&path, &paths.collect::<Vec<_>>()),
        _ => Err(io::Error::other("unknown request")),
    };

    respond(&agent, &outcome);
    i32::from(outcome.is_err())
}

fn respond(agent: &OwnedFd, pid: &io::Result<i32>) {
    let text = match pid {
        Ok(pid) => pid.to_string(),
        Err(error) => format!("!{error}"),
    };
    // Fails only if the agent has exited.
    let _ = syscalls::write_some(agent, text.as_bytes());
}

/// Detaches the zygote from the agent's session, cgroup, signals and descriptors.
fn prepare(cgroups: impl Iterator<Item = OsString>) -> io::Result<()> {
    // Fails only if the process already leads a process group.
    let _ = nix::unistd::setsid();
    for dir in cgroups {
        // If this fails, the shims run in the agent's cgroup.
        let _ = syscalls::join_cgroup(Path::new(&dir));
    }

    // SAFETY: plain prctl and signal calls. SIGCHLD is ignored, so the kernel reaps the shims.
    unsafe {
        libc::prctl(libc::PR_SET_NAME, c"orlop-shim".as_ptr());
        libc::signal(libc::SIGCHLD, libc::SIG_IGN);
        libc::signal(libc::SIGINT, libc::SIG_IGN);
        libc::signal(libc::SIGHUP, libc::SIG_IGN);
        libc::signal(libc::SIGTERM, libc::SIG_DFL);
    }

    std::env::set_current_dir("/")?;
    syscalls::close_all_except(&[])?;
    // Child processes inherit this.
    credentials::make_undumpable()
}
