//! Init process for containers. If this program is the first process of a container, it runs itself as a child, passes
//! signals on, and reaps processes whose parent has exited: the shims of exited containers would stay as zombies.

use std::io::IsTerminal;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// Signals that the child gets.
const FORWARDED: [Signal; 4] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
];

/// Whether this process is the first one of its PID namespace.
pub fn is_needed() -> bool {
    std::process::id() == 1
}

/// Runs this program again with the same arguments, and returns its exit code. Must be called while this process has only
/// one thread.
pub fn run() -> Result<ExitCode> {
    let child = Command::new("/proc/self/exe")
        .args(std::env::args_os().skip(1))
        .spawn()
        .context("starting orlop as a child of the container's init process")?;
    let child = Pid::from_raw(i32::try_from(child.id())?);
    // Blocked only now, because the child would inherit it.
    let signals = SigSet::from_iter(FORWARDED.into_iter().chain([Signal::SIGCHLD]));
    signals.thread_block()?;
    let has_terminal = std::io::stdin().is_terminal();
    loop {
        if let Some(code) = reap(child) {
            return Ok(ExitCode::from(code));
        }
        match signals.wait()? {
            Signal::SIGCHLD => {}
            // Ctrl-C has already reached the child.
            Signal::SIGINT if has_terminal => {}
            // Fails if the child has just exited.
            signal => drop(kill(child, signal)),
        }
    }
}

/// Reaps all exited processes. Returns the exit code of `child` if it is among them.
fn reap(child: Pid) -> Option<u8> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => {
                return Some(u8::try_from(code).unwrap_or(1));
            }
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => {
                return Some(128 + signal as u8);
            }
            Ok(WaitStatus::StillAlive) | Err(_) => return None,
            Ok(_) => {}
        }
    }
}
