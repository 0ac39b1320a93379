//! Simulates a slow disk for one process by delaying its syncs.
//!
//! The process runs with a seccomp filter that sends a notification for each `fdatasync`, `fsync` and synchronous
//! `pwritev2` (`seccomp_unotify(2)`). A thread of the test waits for the delay and then lets the kernel continue the
//! call. All other system calls run at normal speed.

use std::fs;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Link target of a seccomp notification descriptor in `/proc/PID/fd`.
const LISTENER: &str = "anon_inode:seccomp notify";

/// Offset of the system call number in the data that a filter sees.
const SYSCALL_NUMBER: u32 = offset_of!(libc::seccomp_data, nr) as u32;
/// Offset of the lower half of the sixth argument: the flags of `pwritev2`.
const SIXTH_ARGUMENT: u32 = (offset_of!(libc::seccomp_data, args) + 5 * size_of::<u64>()) as u32;

/// Notifies about system calls that wait for the disk, and allows all others. It does not check the architecture,
/// because the tests only run native programs.
static FILTER: [libc::sock_filter; 8] = [
    instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, SYSCALL_NUMBER, 0, 0),
    instruction(IF_EQUAL, libc::SYS_fdatasync as u32, 4, 0),
    instruction(IF_EQUAL, libc::SYS_fsync as u32, 3, 0),
    instruction(IF_EQUAL, libc::SYS_pwritev2 as u32, 0, 3),
    instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, SIXTH_ARGUMENT, 0, 0),
    instruction(
        libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K,
        (libc::RWF_DSYNC | libc::RWF_SYNC) as u32,
        0,
        1,
    ),
    instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_USER_NOTIF, 0, 0),
    instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW, 0, 0),
];
const IF_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;

/// A BPF instruction. It skips `jt` instructions if the comparison is true, otherwise `jf`.
const fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt, jf, k }
}

/// Disk of one process, with an adjustable delay for syncs.
pub struct SlowDisk {
    shared: Arc<Shared>,
}

struct Shared {
    listener: OwnedFd,
    delay_ms: AtomicU64,
    delayed: AtomicU64,
}

// === impl SlowDisk ===

impl SlowDisk {
    /// Installs the filter in the process that `command` starts. Its syncs block until [`SlowDisk::attach`] is called.
    pub fn prepare(command: &mut Command) {
        // SAFETY: the function only makes two system calls and does not allocate, which is allowed between fork and
        // exec.
        unsafe { command.pre_exec(install_filter) };
    }

    /// Starts to handle the notifications of a process that was started after [`SlowDisk::prepare`]. The initial delay
    /// is 0.
    ///
    /// # Errors
    /// If the process has no such filter.
    pub fn attach(pid: u32) -> Result<SlowDisk> {
        let listener =
            listener(pid).with_context(|| format!("process {pid} has no seccomp notification descriptor"))?;
        let shared = Arc::new(Shared { listener, delay_ms: AtomicU64::new(0), delayed: AtomicU64::new(0) });
        let handler = shared.clone();
        std::thread::Builder::new().name("slow-disk".into()).spawn(move || handler.handle_notifications())?;
        Ok(SlowDisk { shared })
    }

    /// Sets the time by which each sync is delayed.
    pub fn set_delay(&self, delay: Duration) {
        self.shared.delay_ms.store(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Number of syncs that were delayed so far.
    pub fn delayed(&self) -> u64 {
        self.shared.delayed.load(Ordering::Relaxed)
    }
}

/// Installs the seccomp filter. Runs in the child process, between fork and exec.
fn install_filter() -> io::Result<()> {
    let program = libc::sock_fprog { len: FILTER.len() as u16, filter: FILTER.as_ptr().cast_mut() };
    let operation = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the kernel only reads the program, which is valid during the call.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, operation, flags, &raw const program) };
    let listener = i32::try_from(listener).ok().filter(|it| *it >= 0).ok_or_else(io::Error::last_os_error)?;
    // Keep the descriptor open across exec: without an open listener, the calls would fail until the test has its copy.
    // SAFETY: only changes a flag of the new descriptor.
    match unsafe { libc::fcntl(listener, libc::F_SETFD, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Duplicates the seccomp notification descriptor of a process.
fn listener(pid: u32) -> Result<OwnedFd> {
    let mut number = None;
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let entry = entry?;
        if fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == LISTENER) {
            number = Some(entry.file_name().to_string_lossy().parse::<i32>()?);
        }
    }
    let number = number.context("no such descriptor")?;
    // SAFETY: the arguments are numbers, and the result is a new descriptor.
    let process = unsafe { owned_fd(libc::syscall(libc::SYS_pidfd_open, pid, 0))? };
    // SAFETY: as above.
    Ok(unsafe { owned_fd(libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), number, 0))? })
}

/// Takes ownership of a descriptor that a system call returned, or returns the call's error.
///
/// # Safety
/// `returned` is the result of a system call that creates a descriptor.
unsafe fn owned_fd(returned: libc::c_long) -> io::Result<OwnedFd> {
    match i32::try_from(returned) {
        // SAFETY: the caller guarantees that the descriptor is new.
        Ok(number) if number >= 0 => Ok(unsafe { OwnedFd::from_raw_fd(number) }),
        _ => Err(io::Error::last_os_error()),
    }
}

// === impl Shared ===

impl Shared {
    /// Handles notifications until the process exits.
    fn handle_notifications(self: Arc<Self>) {
        while let Ok(Some(id)) = self.next_notification() {
            let delay = Duration::from_millis(self.delay_ms.load(Ordering::Relaxed));
            if delay.is_zero() {
                self.continue_syscall(id);
                continue;
            }
            self.delayed.fetch_add(1, Ordering::Relaxed);
            let shared = self.clone();
            // Another thread of the process may sync at the same time.
            std::thread::spawn(move || {
                std::thread::sleep(delay);
                shared.continue_syscall(id);
            });
        }
    }

    /// Waits for the next notification and returns its ID, or `None` if the process has exited.
    fn next_notification(&self) -> Result<Option<u64>> {
        loop {
            let mut poll_fds = [PollFd::new(self.listener.as_fd(), PollFlags::POLLIN)];
            poll(&mut poll_fds, PollTimeout::NONE)?;
            let events = poll_fds[0].revents().unwrap_or(PollFlags::POLLERR);
            if !events.contains(PollFlags::POLLIN) {
                ensure!(events.contains(PollFlags::POLLHUP), "{events:?}");
                return Ok(None);
            }
            // SAFETY: the structure contains only numbers. The kernel requires that all are zero.
            let mut notification: libc::seccomp_notif = unsafe { std::mem::zeroed() };
            // SAFETY: the kernel writes one structure of this type.
            let result = unsafe {
                libc::ioctl(self.listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut notification)
            };
            match (result, io::Error::last_os_error()) {
                (0, _) => return Ok(Some(notification.id)),
                // The calling process was killed, or this thread was interrupted.
                (_, error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINTR)) => {}
                (_, error) => return Err(error.into()),
            }
        }
    }

    /// Lets the kernel continue a system call.
    fn continue_syscall(&self, id: u64) {
        let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
        let response = libc::seccomp_notif_resp { id, val: 0, error: 0, flags };
        // SAFETY: the kernel reads one structure of this type. The call fails if the process was killed, which does not
        // matter.
        unsafe {
            libc::ioctl(self.listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response)
        };
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;
    use std::time::Instant;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_syncs_are_delayed() {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "read go; sync file; echo well"]).current_dir(folder.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        fs::write(folder.path().join("file"), "text").unwrap();
        SlowDisk::prepare(&mut command);
        let mut child = command.spawn().unwrap();
        let disk = SlowDisk::attach(child.id()).unwrap();
        disk.set_delay(Duration::from_millis(300));
        let start = Instant::now();
        drop(child.stdin.take());
        let output = child.wait_with_output().unwrap();
        assert!(start.elapsed() >= Duration::from_millis(300), "{:?}", start.elapsed());
        assert_eq!((String::from_utf8_lossy(&output.stdout).trim(), disk.delayed()), ("well", 1));
    }
}
