//! Sets user, groups and capabilities of the calling process.

use std::io;

use rustix::thread::{CapabilitySet, CapabilitySets};

use super::syscalls::check;

/// Sets the groups, the user and the capabilities. Only uid 0 keeps effective capabilities.
///
/// # Errors
/// If the process lacks the privileges, or its user namespace does not map an id.
pub fn set(uid: u32, gid: u32, groups: &[u32], capabilities: u64) -> io::Result<()> {
    let permitted = rustix::thread::capabilities(None)?.permitted;

    // SAFETY: integer arguments, and a list that is valid for its length.
    unsafe {
        // PR_CAPBSET_READ fails for the first capability that the kernel does not know.
        for cap in 0..64u64 {
            match libc::prctl(libc::PR_CAPBSET_READ, cap, 0, 0, 0) {
                1 if capabilities & (1 << cap) == 0 => {
                    check(libc::prctl(libc::PR_CAPBSET_DROP, cap, 0, 0, 0))?;
                }
                n if n < 0 => break,
                _ => {}
            }
        }
        libc::prctl(
            libc::PR_CAP_AMBIENT,
            libc::PR_CAP_AMBIENT_CLEAR_ALL,
            0,
            0,
            0,
        );

        check(libc::setgroups(groups.len(), groups.as_ptr()))?;
        check(libc::setresgid(gid, gid, gid))?;
        check(libc::setresuid(uid, uid, uid))?;
    }

    let granted =
        permitted & CapabilitySet::from_bits_retain(if uid == 0 { capabilities } else { 0 });
    let sets = CapabilitySets {
        effective: granted,
        permitted: granted,
        inheritable: CapabilitySet::empty(),
    };
    Ok(rustix::thread::set_capabilities(None, sets)?)
}

/// Hides this process's memory, descriptors and root directory from processes without
/// CAP_SYS_PTRACE, and keeps them from tracing it. Ends with the next exec. Call it again after the
/// user has changed.
///
/// # Errors
/// If prctl(2) fails.
pub fn make_undumpable() -> io::Result<()> {
    // SAFETY: prctl with integer arguments.
    check(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0) }).map(drop)
}

/// Prevents programs from gaining privileges through exec.
///
/// # Errors
/// If prctl(2) fails.
pub fn set_no_new_privileges() -> io::Result<()> {
    // SAFETY: prctl with integer arguments.
    check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }).map(drop)
}
