//! Sets user, groups and capabilities of the calling process.

use std::io;

use super::syscalls::check;

#[repr(C)]
struct CapHeader {
    version: u32,
    pid: i32,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct CapData {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

const CAP_VERSION_3: u32 = 0x2008_0522;

/// Sets the groups, the user and the capabilities. Only uid 0 keeps effective capabilities.
pub fn set(uid: u32, gid: u32, groups: &[u32], capabilities: u64) -> io::Result<()> {
    let mut header = CapHeader { version: CAP_VERSION_3, pid: 0 };
    let mut data = [CapData::default(); 2];
    // SAFETY: version 3 of the interface expects a header and two data blocks.
    unsafe {
        if libc::syscall(libc::SYS_capget, &mut header, data.as_mut_ptr()) < 0 {
            return Err(io::Error::last_os_error());
        }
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
        libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0);
        check(libc::setgroups(groups.len(), groups.as_ptr()))?;
        check(libc::setresgid(gid, gid, gid))?;
        check(libc::setresuid(uid, uid, uid))?;
    }
    let permitted = u64::from(data[0].permitted) | u64::from(data[1].permitted) << 32;
    let kept = if uid == 0 { permitted & capabilities } else { 0 };
    for (index, block) in data.iter_mut().enumerate() {
        let half = (kept >> (32 * index)) as u32;
        *block = CapData { effective: half, permitted: half, inheritable: 0 };
    }
    // SAFETY: as for capget.
    if unsafe { libc::syscall(libc::SYS_capset, &mut header, data.as_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Hides this process's memory, descriptors and root directory from processes without CAP_SYS_PTRACE, and prevents that
/// they trace it. Ends with the next exec. Call it again after the user has changed.
pub fn make_undumpable() -> io::Result<()> {
    // SAFETY: prctl with integer arguments.
    check(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0) }).map(drop)
}

/// Prevents that programs gain privileges through exec.
pub fn set_no_new_privileges() -> io::Result<()> {
    // SAFETY: prctl with integer arguments.
    check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }).map(drop)
}
