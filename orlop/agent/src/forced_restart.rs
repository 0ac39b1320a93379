//! Restart of an agent that hangs (ADR 097).
//!
//! Another process sends a signal, whose handler replaces the agent with a new agent. That ends all
//! threads as SIGKILL does. But the process keeps its ID and its stdin, so it needs no parent that
//! starts it again.

use std::ffi::{CString, OsString, c_char, c_int, c_uint};
use std::os::unix::ffi::OsStringExt as _;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::{env, io, ptr};

use nix::errno::Errno;
use nix::libc;
use nix::sys::prctl;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, kill, sigaction};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::signal::unix::{SignalKind, signal};

const SIGNAL: Signal = Signal::SIGUSR2;
/// Environment variable with the name of the process, which the restart would change to `exe`.
const NAME_VARIABLE: &str = "ORLOP_PROCESS_NAME";

// The arguments of execve(2) are prepared in advance, because a signal handler must not allocate.
static ARGUMENTS: AtomicPtr<*const c_char> = AtomicPtr::new(ptr::null_mut());
static ENVIRONMENT: AtomicPtr<*const c_char> = AtomicPtr::new(ptr::null_mut());

/// Makes this process obey [`request`]. Must be called on the main thread, before the agent starts
/// any other process.
pub(crate) fn enable() -> io::Result<()> {
    let mut environment = Vec::new();
    for (name, value) in env::vars_os() {
        environment.push([name.into_vec(), value.into_vec()].join(&b'='));
    }
    if let Some(name) = env::var_os(NAME_VARIABLE) {
        prctl::set_name(&CString::new(name.into_vec())?)?;
    } else {
        let name = prctl::get_name()?;
        environment.push([NAME_VARIABLE.as_bytes(), name.as_bytes()].join(&b'='));
    }
    let arguments = env::args_os().map(OsString::into_vec).collect();
    ARGUMENTS.store(leak_as_c_array(arguments)?, Ordering::Release);
    ENVIRONMENT.store(leak_as_c_array(environment)?, Ordering::Release);

    let handler = if upgrade::is_watched() {
        SigHandler::Handler(exit_to_watcher)
    } else {
        SigHandler::Handler(replace_process)
    };
    // Without this flag, the next agent would begin with the signal blocked.
    let action = SigAction::new(handler, SaFlags::SA_NODEFER, SigSet::empty());
    // SAFETY: both handlers only read atomics and make system calls.
    unsafe { sigaction(SIGNAL, &action) }?;

    if let Err(error) = reap_inherited_children() {
        tracing::debug!(%error, "cannot follow the children of the previous agent; ignoring them");
    }
    Ok(())
}

/// Restarts an agent, also if it is stopped.
pub(crate) fn request(agent: Pid) -> io::Result<()> {
    // The signal goes to the main thread, because other threads can be in the namespaces of a pod.
    let id = agent.as_raw();
    // SAFETY: the system call takes no pointers.
    Errno::result(unsafe { libc::syscall(libc::SYS_tgkill, id, id, SIGNAL as c_int) })?;
    Ok(kill(agent, Signal::SIGCONT)?)
}

fn leak_as_c_array(strings: Vec<Vec<u8>>) -> io::Result<*mut *const c_char> {
    let mut pointers = Vec::new();
    for string in strings {
        pointers.push(CString::new(string)?.into_raw().cast_const());
    }
    pointers.push(ptr::null());
    Ok(pointers.leak().as_mut_ptr())
}

extern "C" fn replace_process(_signal: c_int) {
    // SAFETY: `enable` has stored two null-terminated arrays of C strings, which are never freed.
    unsafe {
        // A thread may have been about to pass a descriptor to a child.
        libc::syscall(
            libc::SYS_close_range,
            3,
            c_uint::MAX,
            libc::CLOSE_RANGE_CLOEXEC,
        );
        libc::execve(
            c"/proc/self/exe".as_ptr(),
            ARGUMENTS.load(Ordering::Acquire),
            ENVIRONMENT.load(Ordering::Acquire),
        );
        libc::_exit(libc::EXIT_FAILURE);
    }
}

/// Leaves the restart to the watcher of an upgrade, which gives up a binary that hangs in its trial.
extern "C" fn exit_to_watcher(_signal: c_int) {
    // SAFETY: the function has no preconditions.
    unsafe { libc::_exit(upgrade::RESTART_CODE.into()) }
}

/// Reaps the children that this process had before a restart, whenever they exit.
fn reap_inherited_children() -> io::Result<()> {
    let mut children = Vec::new();
    for pid in std::fs::read_to_string("/proc/thread-self/children")?.split_whitespace() {
        children.push(Pid::from_raw(pid.parse().map_err(io::Error::other)?));
    }

    let mut exits = signal(SignalKind::child())?;
    tokio::spawn(async move {
        loop {
            children.retain(|child| {
                waitpid(*child, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive)
            });
            if children.is_empty() || exits.recv().await.is_none() {
                return;
            }
        }
    });
    Ok(())
}
