//! Init process of a container with the option `init`, like `docker run --init`: forwards signals
//! to the program, and reaps orphans.
//!
//! It is the process that would otherwise have become the program. So it needs no file in the
//! container, and has the program's user, capabilities and seccomp filters. It stays undumpable,
//! because its executable belongs to the host.

use std::io;

use nix::sys::signal::{SigSet, SigmaskHow};

use super::fork::{self, Fork};
use super::syscalls::{self, check};

/// Forks, and returns in the child. The parent exits when the child does, with its exit code. The
/// calling process must have only one thread.
///
/// # Errors
/// If the fork fails, or the signal mask, process group or terminal cannot be set.
pub fn fork_program(has_terminal: bool) -> io::Result<()> {
    // Block signals before the fork, so that no signal is lost.
    let previous = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    // In a shared PID namespace, this is not process 1.
    nix::sys::prctl::set_child_subreaper(true)?;

    // SAFETY: this process has one thread.
    if let Fork::Parent(program) = unsafe { fork::fork(false) }? {
        supervise(program);
    }

    // Its own process group keeps the program from getting the signals of the terminal twice.
    // SAFETY: plain system calls. SIGTTOU is blocked, so a background process can take the
    // terminal.
    unsafe {
        check(libc::setpgid(0, 0))?;
        if has_terminal {
            check(libc::tcsetpgrp(0, libc::getpgrp()))?;
        }
    }
    Ok(previous.thread_set_mask()?)
}

fn supervise(program: i32) -> ! {
    // The shim waits until the error pipe is closed. If this fails, it reports a timeout.
    let _ = syscalls::close_all_except(&[]);
    // The name only appears in `ps`, so a failure is harmless.
    let _ = nix::sys::prctl::set_name(c"orlop-init");

    let all_signals = SigSet::all();
    loop {
        // `SigSet::wait` does not know real-time signals, with which systemd is stopped.
        // SAFETY: the set is valid, and the second argument may be null.
        match unsafe { libc::sigwaitinfo(all_signals.as_ref(), std::ptr::null_mut()) } {
            libc::SIGCHLD => reap(program),
            -1 | libc::SIGTTIN | libc::SIGTTOU => {}
            signal => {
                // SAFETY: kill takes integers, and the program has not been reaped.
                unsafe { libc::kill(program, signal) };
            }
        }
    }
}

/// Reaps all exited children, and exits if `program` is among them.
fn reap(program: i32) {
    while let Some((pid, code)) = syscalls::reap_child(0) {
        if pid == program {
            fork::exit(code);
        }
    }
}
