//! Protects this executable from containers: they can reach it through `/proc/PID/exe` of processes
//! that the shim starts in them, and a container that could write to it would run code on the host
//! (CVE-2019-5736).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use super::mounts;
use super::syscalls::check;

/// Opens this executable so that processes started from the descriptor give no write access to it.
///
/// # Errors
/// If neither a read-only mount nor a sealed copy in memory can be created.
pub fn open_protected() -> io::Result<OwnedFd> {
    let mounted = mounts::clone_mount(libc::AT_FDCWD, c"/proc/self/exe")
        .and_then(|mount| mounts::make_read_only(mount.as_raw_fd(), c"").map(|()| mount));
    // Fails for example if the executable was started in another mount namespace.
    mounted.or_else(|error| {
        tracing::debug!(%error, "cannot mount the executable read-only; copying it to memory");
        sealed_copy(File::open("/proc/self/exe")?)
    })
}

/// Copies a file to memory, where nobody can change it.
fn sealed_copy(mut source: File) -> io::Result<OwnedFd> {
    /// Required if the sysctl `vm.memfd_noexec` is set; unknown to kernels before 6.3.
    const MFD_EXEC: libc::c_uint = 0x10;

    // SAFETY: the name is valid during the call.
    let create = |flags| check(unsafe { libc::memfd_create(c"orlop".as_ptr(), flags) });
    let flags = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING;
    let fd = create(flags | MFD_EXEC).or_else(|_| create(flags))?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    let mut copy = unsafe { File::from_raw_fd(fd) };
    io::copy(&mut source, &mut copy)?;

    let seals = libc::F_SEAL_WRITE | libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_SEAL;
    // SAFETY: fcntl with integer arguments.
    check(unsafe { libc::fcntl(copy.as_raw_fd(), libc::F_ADD_SEALS, seals) })?;
    Ok(copy.into())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn copy_runs_but_cannot_be_changed() {
        let copy = sealed_copy(File::open("/bin/true").unwrap()).unwrap();
        let path = format!("/proc/{}/fd/{}", std::process::id(), copy.as_raw_fd());
        assert!(
            std::process::Command::new(&path)
                .status()
                .unwrap()
                .success()
        );
        assert!(
            File::options()
                .write(true)
                .open(path)
                .and_then(|mut file| file.write_all(b"x"))
                .is_err()
        );
    }
}
