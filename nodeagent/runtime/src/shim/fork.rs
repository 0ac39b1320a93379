//! `fork` for single-threaded processes.

use std::io;

/// Result of a fork: tells parent and child apart.
pub enum Fork {
    /// The new process.
    Child,
    /// The original process, with the child's pid.
    Parent(i32),
}

/// Exit code of a process whose program could not be started.
pub const START_FAILED: i32 = 128;

/// Flags of clone for a process that becomes a sibling.
pub const SIBLING_FLAGS: libc::c_int = libc::CLONE_PARENT | libc::SIGCHLD;

/// Forks this process. With `sibling`, the new process becomes a child of this process's parent.
///
/// # Safety
/// The process must be single-threaded: a lock held by another thread would stay locked forever in
/// the child.
///
/// # Errors
/// If the kernel refuses the new process, for example because of a process limit.
pub unsafe fn fork(sibling: bool) -> io::Result<Fork> {
    let pid = if sibling {
        // SAFETY: without a new stack and without shared memory, clone is fork.
        unsafe { libc::syscall(libc::SYS_clone, SIBLING_FLAGS, 0, 0, 0, 0) as i32 }
    } else {
        // SAFETY: the caller guarantees that there is only one thread.
        unsafe { libc::fork() }
    };
    match pid {
        0 => Ok(Fork::Child),
        pid if pid > 0 => Ok(Fork::Parent(pid)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Exits without running exit handlers.
pub fn exit(status: i32) -> ! {
    // SAFETY: _exit takes an integer and does not return.
    unsafe { libc::_exit(status) }
}
