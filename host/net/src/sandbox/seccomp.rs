//! Seccomp filter of a confined process: it can use its open sockets, TCP, memory and threads, but cannot open files, start programs or
//! map executable memory.

use std::collections::BTreeMap;

use libc::{c_int, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

/// System calls that are allowed with any arguments.
#[rustfmt::skip]
const ALLOWED: &[c_long] = &[
    // Open descriptors.
    libc::SYS_read, libc::SYS_readv, libc::SYS_pread64, libc::SYS_write, libc::SYS_writev, libc::SYS_close,
    libc::SYS_fcntl,
    // Sockets.
    libc::SYS_accept4, libc::SYS_connect, libc::SYS_shutdown, libc::SYS_getsockname, libc::SYS_getpeername,
    libc::SYS_getsockopt, libc::SYS_setsockopt, libc::SYS_recvfrom, libc::SYS_recvmsg, libc::SYS_sendto,
    libc::SYS_sendmsg, libc::SYS_recvmmsg,
    // Waiting.
    libc::SYS_epoll_create1, libc::SYS_epoll_ctl, libc::SYS_epoll_pwait, libc::SYS_eventfd2, libc::SYS_ppoll,
    libc::SYS_futex, libc::SYS_nanosleep, libc::SYS_clock_nanosleep, libc::SYS_sched_yield,
    libc::SYS_restart_syscall,
    #[cfg(target_arch = "x86_64")] libc::SYS_epoll_wait,
    #[cfg(target_arch = "x86_64")] libc::SYS_poll,
    // Memory.
    libc::SYS_brk, libc::SYS_madvise, libc::SYS_mremap, libc::SYS_munmap, libc::SYS_membarrier,
    // Threads, signals and exit.
    libc::SYS_set_robust_list, libc::SYS_rseq, libc::SYS_sched_getaffinity, libc::SYS_getcpu, libc::SYS_getpid,
    libc::SYS_gettid, libc::SYS_tgkill, libc::SYS_tkill, libc::SYS_rt_sigaction, libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn, libc::SYS_sigaltstack, libc::SYS_exit, libc::SYS_exit_group,
    // Time and random numbers.
    libc::SYS_clock_gettime, libc::SYS_gettimeofday, libc::SYS_getrandom,
];

/// Applies the filter to all threads. Other system calls fail with `ENOSYS`, on which libraries fall back to older ones,
/// such as `clone` for `clone3`.
pub(super) fn apply() -> Result<(), seccompiler::Error> {
    let denied = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    let architecture = std::env::consts::ARCH;
    let filter = SeccompFilter::new(
        rules()?,
        denied,
        SeccompAction::Allow,
        architecture.try_into()?,
    )?;
    seccompiler::apply_filter_all_threads(&BpfProgram::try_from(filter)?)
}

fn rules() -> Result<BTreeMap<c_long, Vec<SeccompRule>>, BackendError> {
    // Requires that the bits `mask` of an argument have a value.
    let bits = |index, mask: c_int, value: c_int| {
        let operator = SeccompCmpOp::MaskedEq(mask.cast_unsigned().into());
        SeccompCondition::new(
            index,
            SeccompCmpArgLen::Dword,
            operator,
            value.cast_unsigned().into(),
        )
    };
    let only = |index, mask, value| {
        SeccompRule::new(vec![bits(index, mask, value)?]).map(|rule| vec![rule])
    };
    let kind = !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK);
    let tcp = |family, protocol| {
        SeccompRule::new(vec![
            bits(0, !0, family)?,
            bits(1, kind, libc::SOCK_STREAM)?,
            bits(2, !0, protocol)?,
        ])
    };
    let mut rules = BTreeMap::from([
        (
            libc::SYS_socket,
            vec![
                tcp(libc::AF_INET, libc::IPPROTO_TCP)?,
                tcp(libc::AF_INET6, libc::IPPROTO_TCP)?,
                tcp(libc::AF_INET, 0)?,
                tcp(libc::AF_INET6, 0)?,
            ],
        ),
        // Each runtime of tokio creates a pair. With datagrams, it could reach the abstract sockets of the host.
        (libc::SYS_socketpair, only(1, kind, libc::SOCK_STREAM)?),
        (
            libc::SYS_clone,
            only(0, libc::CLONE_THREAD, libc::CLONE_THREAD)?,
        ),
        (libc::SYS_mmap, only(2, libc::PROT_EXEC, 0)?),
        (libc::SYS_mprotect, only(2, libc::PROT_EXEC, 0)?),
        (libc::SYS_ioctl, only(1, !0, libc::FIONBIO as c_int)?),
        (libc::SYS_prctl, only(0, !0, libc::PR_SET_NAME)?),
    ]);
    rules.extend(ALLOWED.iter().map(|number| (*number, Vec::new())));
    Ok(rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_allows_no_files_and_no_programs() {
        let rules = rules().unwrap();
        for number in [
            libc::SYS_openat,
            libc::SYS_execve,
            libc::SYS_clone3,
            libc::SYS_bind,
            libc::SYS_unshare,
        ] {
            assert!(!rules.contains_key(&number), "{number}");
        }
        assert!(!rules[&libc::SYS_socketpair].is_empty());
    }
}
