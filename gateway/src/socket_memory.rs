//! Memory that the kernel holds for the sockets of this process. With cgroup v2 it counts towards
//! the memory limit; with cgroup v1 nothing else limits it.

use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicI32, Ordering};

use nix::libc;

/// Option of `getsockopt(2)` that returns the memory of a socket.
const SO_MEMINFO: libc::c_int = 55;

/// Upper bound of the file descriptors of open connections. The kernel always assigns the lowest
/// free descriptor, so [`total`] can try every number up to this bound.
static HIGHEST_DESCRIPTOR: AtomicI32 = AtomicI32::new(0);

/// Memory of one socket, in bytes.
#[derive(Default)]
pub(crate) struct Queues {
    pub(crate) send: u64,
    pub(crate) receive: u64,
    /// Memory that is charged in advance.
    reserved: u64,
}

/// Includes a socket in [`total`].
pub(crate) fn track(socket: &impl AsRawFd) {
    HIGHEST_DESCRIPTOR.fetch_max(socket.as_raw_fd(), Ordering::Relaxed);
}

/// Returns the memory of all sockets in bytes. Makes a system call for each.
pub(crate) fn total() -> u64 {
    let mut total = 0;
    let mut highest = 0;
    // Reset the bound and raise it again below, so that it shrinks when sockets are closed.
    for descriptor in 0..=HIGHEST_DESCRIPTOR.swap(0, Ordering::Relaxed) {
        if let Some(queues) = try_queues(descriptor) {
            total += queues.send + queues.receive + queues.reserved;
            highest = descriptor;
        }
    }
    HIGHEST_DESCRIPTOR.fetch_max(highest, Ordering::Relaxed);
    total
}

/// Returns the memory of a socket, or zero if the descriptor is not an open socket.
pub(crate) fn queues(descriptor: RawFd) -> Queues {
    try_queues(descriptor).unwrap_or_default()
}

fn try_queues(descriptor: RawFd) -> Option<Queues> {
    let mut values = [0_u32; 6];
    let buffer = values.as_mut_ptr().cast();
    let mut length = size_of_val(&values) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, and the call has no effect on the
    // descriptor.
    let result = unsafe {
        libc::getsockopt(
            descriptor,
            libc::SOL_SOCKET,
            SO_MEMINFO,
            buffer,
            &raw mut length,
        )
    };
    if result != 0 {
        return None;
    }

    // The values are ordered like SK_MEMINFO_* in linux/sock_diag.h. `reserved` can be negative.
    let [receive, _, _, _, reserved, send] = values;
    Some(Queues {
        send: send.into(),
        receive: receive.into(),
        reserved: reserved.cast_signed().try_into().unwrap_or(0),
    })
}
