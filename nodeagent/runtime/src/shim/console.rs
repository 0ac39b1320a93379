//! Creates the TTY of a process in its container.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use hostnet::descriptors;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use super::mounts;
use super::syscalls::check;

/// Opens a new PTY, makes it the standard streams, and sends its master to the shim. With
/// `mount_console`, it also becomes `/dev/console`. `size` is columns and rows.
///
/// # Errors
/// If the container's `/dev/pts/ptmx` is not the PTY multiplexer, or a system call fails.
pub fn open(socket: RawFd, mount_console: bool, size: Option<(u16, u16)>) -> io::Result<()> {
    // The container controls what is at this path. Opened without waiting, and checked below.
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let master = File::from(openat2(
        CWD,
        "/dev/pts/ptmx",
        flags,
        Mode::empty(),
        ResolveFlags::NO_MAGICLINKS,
    )?);
    let meta = master.metadata()?;
    let kind = rustix::fs::fstatfs(&master)?.f_type as libc::c_long;
    if !meta.file_type().is_char_device()
        || meta.rdev() != libc::makedev(5, 2)
        || kind != libc::DEVPTS_SUPER_MAGIC
    {
        return Err(io::Error::other(
            "/dev/pts/ptmx of the container does not create PTYs",
        ));
    }

    // Unlock the slave, and open it through the master instead of by a path.
    let unlock: libc::c_int = 0;
    // SAFETY: TIOCSPTLCK reads one int.
    check(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &unlock) })?;
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: TIOCGPTPEER takes open flags and returns a new descriptor.
    let slave = check(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) })?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    let slave = unsafe { OwnedFd::from_raw_fd(slave) };

    if let Some((ws_col, ws_row)) = size {
        rustix::termios::tcsetwinsize(
            &master,
            rustix::termios::Winsize {
                ws_col,
                ws_row,
                ws_xpixel: 0,
                ws_ypixel: 0,
            },
        )?;
    }
    if mount_console {
        // Optional: ignore errors, for example on a read-only root file system.
        let _ = attach_console(&slave);
    }

    // SAFETY: the socket was opened by the shim and stays open until exec.
    descriptors::send(
        unsafe { BorrowedFd::borrow_raw(socket) },
        b"t",
        &[master.as_fd()],
    )?;
    for fd in 0..3 {
        // SAFETY: dup2 of a descriptor that we own onto a standard stream.
        check(unsafe { libc::dup2(slave.as_raw_fd(), fd) })?;
    }
    Ok(())
}

/// Mounts the PTY at `/dev/console`. Uses descriptors and follows no link there, because paths can
/// lead elsewhere (CVE-2025-52565).
fn attach_console(slave: &OwnedFd) -> io::Result<()> {
    let flags =
        OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let target = openat2(
        CWD,
        "/dev/console",
        flags,
        Mode::from(0o644),
        ResolveFlags::NO_MAGICLINKS,
    )?;
    mounts::attach_mount(&mounts::clone_mount(slave.as_raw_fd(), c"")?, &target)
}
