//! `orlop doctor` passes on a host that meets the preconditions of containers, and fails if one is taken away.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Result, ensure};
use e2e::{binary, harness};
use nix::mount::{MsFlags, mount};
use preconditions::kernel;
use seccompiler::{
    SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

/// Number of the capability in the kernel.
const CAP_NET_ADMIN: libc::c_ulong = 12;
/// User and group `nobody`.
const NOBODY: u32 = 65534;

pub fn main() -> ExitCode {
    harness::run_sequentially(&[
        ("doctor_passes_if_the_preconditions_hold", &[], || {
            check(|| Ok(()), None)
        }),
        ("doctor_fails_without_root", &[], || {
            check(become_nobody, Some("privileges"))
        }),
        ("doctor_fails_without_a_capability", &[], || {
            check(drop_net_admin, Some("privileges"))
        }),
        ("doctor_fails_without_cgroups", &[], || {
            check(hide_cgroups, Some("cgroups"))
        }),
        ("doctor_fails_without_nf_tables", &[], without_nf_tables),
        (
            "doctor_fails_if_the_data_directory_cannot_hold_containers",
            &[],
            on_overlayfs,
        ),
    ])
}

/// Like [`check_in`], with a new data directory.
fn check(
    change: impl FnMut() -> io::Result<()> + Send + Sync + 'static,
    failure: Option<&str>,
) -> Result<()> {
    check_in(tempfile::tempdir()?.path(), change, failure)
}

/// Runs `doctor` after `change`, which is called between `fork` and `exec`. `failure` is the beginning of the name of a
/// check that must fail. Without it, none may fail.
fn check_in(
    data_dir: &Path,
    change: impl FnMut() -> io::Result<()> + Send + Sync + 'static,
    failure: Option<&str>,
) -> Result<()> {
    // Other users may not be able to reach the binary by its path.
    let program = File::open(binary::path()?)?;
    let mut command = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    command
        .arg0("orlop")
        .args(["doctor", "--data-dir"])
        .arg(data_dir)
        .stdin(Stdio::null());
    // SAFETY: the changes only make system calls.
    let output = unsafe { command.pre_exec(change) }.output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    let mut failed = report
        .lines()
        .filter_map(|line| line.strip_prefix("FAIL"))
        .map(str::trim);
    let is_expected = match failure {
        Some(name) => output.status.code() == Some(1) && failed.any(|line| line.starts_with(name)),
        None => output.status.success() && failed.next().is_none() && report.starts_with("ok"),
    };
    ensure!(
        is_expected,
        "{}:\n{report}{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

fn become_nobody() -> io::Result<()> {
    nix::unistd::setgid(NOBODY.into())?;
    Ok(nix::unistd::setuid(NOBODY.into())?)
}

fn drop_net_admin() -> io::Result<()> {
    // SAFETY: a system call with integer arguments.
    let result = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, CAP_NET_ADMIN) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn hide_cgroups() -> io::Result<()> {
    kernel::unshare_mounts()?;
    Ok(mount(
        Some("tmpfs"),
        "/sys/fs/cgroup",
        Some("tmpfs"),
        MsFlags::MS_RDONLY,
        None::<&str>,
    )?)
}

/// Refuses netfilter sockets with the error of a kernel that has none.
fn without_nf_tables() -> Result<()> {
    let equals = |index, value: i32| {
        SeccompCondition::new(
            index,
            SeccompCmpArgLen::Dword,
            SeccompCmpOp::Eq,
            value.unsigned_abs().into(),
        )
    };
    let rule = SeccompRule::new(vec![
        equals(0, libc::AF_NETLINK)?,
        equals(2, libc::NETLINK_NETFILTER)?,
    ])?;
    let filter = SeccompFilter::new(
        BTreeMap::from([(libc::SYS_socket, vec![rule])]),
        SeccompAction::Allow,
        SeccompAction::Errno(libc::EPROTONOSUPPORT.unsigned_abs()),
        std::env::consts::ARCH.try_into()?,
    )?;
    let program: seccompiler::BpfProgram = filter.try_into()?;
    let apply = move || seccompiler::apply_filter(&program).map_err(|_| io::Error::last_os_error());
    check(apply, Some("service rules"))
}

/// An overlay cannot be the upper layer of another one.
fn on_overlayfs() -> Result<()> {
    let folder = tempfile::tempdir()?;
    for name in ["lower", "upper", "work", "merged"] {
        std::fs::create_dir(folder.path().join(name))?;
    }
    let directory = File::open(folder.path())?;
    let mount_overlay = move || {
        nix::unistd::fchdir(&directory)?;
        kernel::unshare_mounts()?;
        kernel::mount(
            c"overlay",
            c"merged",
            c"lowerdir=lower,upperdir=upper,workdir=work",
        )
    };
    check_in(
        &folder.path().join("merged"),
        mount_overlay,
        Some("overlayfs"),
    )
}
