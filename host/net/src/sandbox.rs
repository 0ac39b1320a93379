//! Confines a process that reads from the network: it gives up root, all files and most system calls.

mod seccomp;

use std::path::Path;

use nix::sys::prctl;
use nix::unistd::{Gid, Uid, chdir, chroot, setgid, setgroups, setuid};

use crate::NetError;

/// Enters an empty root directory in `dir`, and becomes the user and group `id`, without capabilities and with a seccomp
/// filter. Open descriptors stay usable.
///
/// # Errors
/// If the process is not root, or the kernel refuses a step.
pub fn enter(dir: &Path, id: u32) -> Result<(), NetError> {
    let root = dir.join("empty");
    std::fs::create_dir_all(&root).map_err(NetError::of("create its root directory"))?;
    chroot(&root)
        .and_then(|()| chdir("/"))
        .map_err(NetError::of("change its root directory"))?;

    // Changing the user clears all capabilities, and forbids processes of the same user to read this one's memory.
    setgroups(&[])
        .and_then(|()| setgid(Gid::from_raw(id)))
        .and_then(|()| setuid(Uid::from_raw(id)))
        .map_err(NetError::of("change its user"))?;

    prctl::set_no_new_privs().map_err(NetError::of("forbid new privileges"))?;
    seccomp::apply().map_err(NetError::of("install its seccomp filter"))
}
