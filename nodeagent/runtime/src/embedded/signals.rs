//! Finds out whether a process can react to a signal.

use std::fs;

/// Whether a signal has no effect on a process. The kernel drops signals without a handler that are
/// for the first process of a PID namespace, such as `sleep` as the command of a container. Returns
/// `false` if that is not certain.
pub fn is_ignored(pid: i32, signal: i32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    threads.flatten().all(|thread| {
        let read = |file: &str| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
        status_ignores(&read("status"), signal) == Some(true)
            && !may_wait_for_signals(&read("syscall"))
    })
}

/// Whether a thread may be in sigwait(3), as init processes for containers are. `syscall` is the
/// content of `/proc/PID/task/TID/syscall`. The kernel does not show the signals that such a thread
/// waits for.
fn may_wait_for_signals(syscall: &str) -> bool {
    let number = syscall
        .split(' ')
        .next()
        .and_then(|number| number.parse::<libc::c_long>().ok());
    // Without a number, the thread is running, or may not be inspected.
    number.is_none_or(|number| number == libc::SYS_rt_sigtimedwait)
}

/// Like [`is_ignored`], for the content of `/proc/PID/task/TID/status`. `None` if a field is
/// missing.
fn status_ignores(status: &str, signal: i32) -> Option<bool> {
    let field = |name: &str| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .map(str::trim)
    };
    let contains = |name: &str| {
        let mask = u64::from_str_radix(field(name)?, 16).ok()?;
        Some(mask.checked_shr(u32::try_from(signal - 1).ok()?)? & 1 == 1)
    };

    let is_init = field("NSpid:")?.split_whitespace().last() == Some("1");
    if contains("SigIgn:")? {
        return Some(true);
    }

    // Process 1 also ignores a signal that it neither catches nor blocks. A blocked signal can be
    // received with sigwait(2) or signalfd(2).
    Some(is_init && !contains("SigCgt:")? && !contains("SigBlk:")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_process_without_handler_ignores_signals() {
        let check = |pids: &str, ignored: u64, caught: u64, blocked: u64, expected: bool| {
            let status = format!(
                "Name:\tx\nNSpid:\t{pids}\nSigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n"
            );
            assert_eq!(
                status_ignores(&status, libc::SIGTERM),
                Some(expected),
                "{status}"
            );
        };
        let sigterm = 1 << (libc::SIGTERM - 1);
        check("4711\t1", 0, 0, 0, true);
        check("4711\t1", 0, sigterm, 0, false);
        check("4711\t1", 0, 0, sigterm, false);
        check("4711\t7", 0, 0, 0, false);
        check("4711\t7", sigterm, 0, 0, true);
        assert_eq!(status_ignores("", libc::SIGTERM), None);
    }

    #[test]
    fn waiting_for_signals_is_detected() {
        assert!(may_wait_for_signals(&format!(
            "{} 0x7ffc 0x0 0x0\n",
            libc::SYS_rt_sigtimedwait
        )));
        assert!(may_wait_for_signals("running\n"));
        assert!(may_wait_for_signals(""));
        assert!(!may_wait_for_signals(&format!(
            "{} 0x7ffc 0x0 0x0\n",
            libc::SYS_read
        )));
    }
}
