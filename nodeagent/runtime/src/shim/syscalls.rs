//! Wrappers of system calls that the shim's modules share.

use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::time::Instant;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::{Errno, retry_on_intr};

/// Converts the return value of a system call to a result.
///
/// # Errors
/// The current `errno`, if `value` is negative.
pub fn check(value: libc::c_int) -> io::Result<libc::c_int> {
    if value < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(value)
    }
}

/// Creates a close-on-exec pipe. Returns the read end and the write end.
///
/// # Errors
/// If the process or the host has too many open files.
pub fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC).map_err(Into::into)
}

/// Makes a descriptor non-blocking.
///
/// # Errors
/// If fcntl(2) fails.
pub fn set_nonblocking(fd: &OwnedFd) -> io::Result<()> {
    Ok(fcntl_setfl(fd, fcntl_getfl(fd)? | OFlags::NONBLOCK)?)
}

/// Reads once. `None` if no data is available; 0 at the end of the stream.
///
/// # Errors
/// If read(2) fails with anything but `EINTR`, `EAGAIN` or `EIO`.
pub fn read_some(fd: &OwnedFd, buffer: &mut [u8]) -> io::Result<Option<usize>> {
    match retry_on_intr(|| rustix::io::read(fd, &mut *buffer)) {
        Err(Errno::AGAIN) => Ok(None),
        // A PTY master whose slave side is closed.
        Err(Errno::IO) => Ok(Some(0)),
        length => Ok(Some(length?)),
    }
}

/// Writes once. `None` if the buffer is full.
///
/// # Errors
/// If write(2) fails, for example because the reader has closed its end.
pub fn write_some(fd: &OwnedFd, bytes: &[u8]) -> io::Result<Option<usize>> {
    match retry_on_intr(|| rustix::io::write(fd, bytes)) {
        Err(Errno::AGAIN) => Ok(None),
        length => Ok(Some(length?)),
    }
}

/// Maximum length of a message that a starting process sends to the shim, in bytes. A pipe always
/// has room for it.
pub const MAX_REPORT: usize = 4096;

/// Writes a message for the shim to a pipe. Cuts it off at [`MAX_REPORT`].
pub fn report(pipe: RawFd, text: &str) {
    let bytes = &text.as_bytes()[..text.len().min(MAX_REPORT)];
    // SAFETY: the bytes are valid for their length. A failure cannot be reported anywhere.
    unsafe { libc::write(pipe, bytes.as_ptr().cast(), bytes.len()) };
}

/// Reads messages from a pipe until all writers have closed it.
///
/// # Errors
/// If the deadline passes, the connection `client` is closed first, or the pipe cannot be read.
pub fn read_report(pipe: &OwnedFd, deadline: Instant, client: Option<RawFd>) -> io::Result<String> {
    let mut text = Vec::new();
    loop {
        let mut fds = [
            libc::pollfd {
                fd: pipe.as_raw_fd(),
                events: libc::POLLIN,
                revents: 0,
            },
            // poll ignores negative descriptors.
            libc::pollfd {
                fd: client.unwrap_or(-1),
                events: libc::POLLRDHUP,
                revents: 0,
            },
        ];
        let timeout_ms = deadline
            .saturating_duration_since(Instant::now())
            .as_millis() as i32;
        // SAFETY: a valid array of that length.
        match check(unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, timeout_ms) })
        {
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => continue,
            Err(error) => return Err(error),
            Ok(0) => return Err(io::ErrorKind::TimedOut.into()),
            Ok(_) if fds[0].revents == 0 => return Err(io::ErrorKind::ConnectionAborted.into()),
            Ok(_) => {}
        }

        let mut buffer = [0; MAX_REPORT];
        match read_some(pipe, &mut buffer)? {
            Some(0) => return Ok(String::from_utf8_lossy(&text).into_owned()),
            Some(n) if text.len() < 4 * MAX_REPORT => text.extend_from_slice(&buffer[..n]),
            _ => {}
        }
    }
}

fn close_range(first: u32, last: u32, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: close_range takes integers. Callers own the descriptors, or only mark them.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) } as libc::c_int)
        .map(drop)
}

/// Marks all descriptors but the standard streams close-on-exec.
///
/// # Errors
/// If the kernel is older than Linux 5.11.
pub fn close_all_on_exec() -> io::Result<()> {
    close_range(3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC)
}

/// Closes all descriptors but the standard streams and `exceptions`. Values that own a closed
/// descriptor must not be dropped any more: so only use it in processes that exec or exit.
///
/// # Errors
/// If close_range(2) is unavailable.
pub fn close_all_except(exceptions: &[RawFd]) -> io::Result<()> {
    let mut exceptions: Vec<u32> = exceptions
        .iter()
        .filter_map(|fd| u32::try_from(*fd).ok())
        .collect();
    exceptions.sort_unstable();

    // Close the gaps between the exceptions, then everything above them.
    let mut first = 3;
    for fd in exceptions.into_iter().filter(|fd| *fd >= 3) {
        if fd > first {
            close_range(first, fd - 1, 0)?;
        }
        first = fd + 1;
    }
    close_range(first, u32::MAX, 0)
}

/// Opens a pidfd of a process.
///
/// # Errors
/// If the process does not exist or no descriptor is free.
pub fn open_pidfd(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open takes integers.
    let fd = check(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) } as libc::c_int)?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns the current Unix time in nanoseconds.
pub fn now_ns() -> i64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| {
            i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
        })
}

/// Returns the start time of a running process in clock ticks since boot. `None` if there is no
/// such process.
pub fn start_time(pid: i32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name in parentheses may itself contain parentheses: split at the last one.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace();

    // A zombie counts as exited.
    if fields.next()? == "Z" {
        return None;
    }
    // The state was field 3 in proc(5), and `starttime` is field 22.
    fields.nth(18)?.parse().ok()
}

/// Kills the process that has this pid and this [`start_time`], unless it has exited.
pub fn kill_if_running(pid: i32, start: u64) {
    if start_time(pid) == Some(start) {
        // Fails if it has exited meanwhile.
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
    }
}

/// Reaps a child that has exited, without waiting. Returns its pid, and its exit code or 128 +
/// signal. `flags` are further options of waitpid(2).
pub fn reap_child(flags: libc::c_int) -> Option<(i32, i32)> {
    let mut status = 0;
    // SAFETY: the status is valid during the call.
    let pid = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG | flags) };
    if pid <= 0 {
        return None;
    }

    let code = if libc::WIFSIGNALED(status) {
        128 + libc::WTERMSIG(status)
    } else {
        libc::WEXITSTATUS(status)
    };
    Some((pid, code))
}

/// Sets `oom_score_adj` of the calling process, as far as it is allowed to.
pub fn set_oom_score_adj(value: i32) {
    // Lowering the value needs CAP_SYS_RESOURCE, which root does not have on every host.
    let _ = std::fs::write("/proc/self/oom_score_adj", value.to_string());
}

/// Moves the calling, single-threaded process into a cgroup.
///
/// On cgroup v1 it writes to `tasks`: moving a whole process through `cgroup.procs` takes a
/// host-wide lock and waits for a grace period, but a thread that moves itself does not.
///
/// # Errors
/// If the cgroup does not exist or does not accept the process.
pub fn join_cgroup(dir: &Path) -> io::Result<()> {
    let tasks = dir.join("tasks");
    let file = if tasks.exists() {
        tasks
    } else {
        dir.join("cgroup.procs")
    };
    std::fs::OpenOptions::new()
        .write(true)
        .open(file)?
        .write_all(b"0")
}

/// Sets the loopback interface of the current network namespace up.
///
/// # Errors
/// If the process may not configure the network namespace.
pub fn enable_loopback() -> io::Result<()> {
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    // SAFETY: zero is a valid `ifreq`, and the kernel reads only that struct.
    unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_name[..2].copy_from_slice(&[b'l' as libc::c_char, b'o' as libc::c_char]);
        request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
        check(libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCSIFFLAGS as _,
            &request,
        ))
        .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_read_until_deadline_or_disconnect() {
        let (read, write) = pipe().unwrap();
        let soon = || Instant::now() + std::time::Duration::from_millis(20);
        report(write.as_raw_fd(), "hello");
        assert_eq!(
            read_report(&read, soon(), None).unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        drop(theirs);
        let later = Instant::now() + std::time::Duration::from_secs(60);
        let aborted = read_report(&read, later, Some(ours.as_raw_fd()));
        assert_eq!(
            aborted.unwrap_err().kind(),
            io::ErrorKind::ConnectionAborted
        );
        report(write.as_raw_fd(), "again");
        drop(write);
        assert_eq!(read_report(&read, later, None).unwrap(), "again");
    }

    #[test]
    fn own_start_time_is_stable() {
        let pid = std::process::id() as i32;
        assert!(start_time(pid).is_some());
        assert_eq!(start_time(pid), start_time(pid));
        assert_eq!(start_time(i32::MAX), None);
    }
}
