//! Confines a process of a container with an AppArmor profile.
//!
//! A process changes its profile through a file in procfs. It uses the host's procfs: the container
//! could fake its own `/proc`, and a process that has yet to enter the container's PID namespace
//! does not appear there.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};

use rustix::fs::{Mode, OFlags, openat};

/// Prepared change of the calling process to a profile.
pub struct ProfileChange {
    attribute: File,
    command: String,
}

impl ProfileChange {
    /// Prepares the change. The kernel accepts it only from the process that has opened the file.
    ///
    /// # Errors
    /// If the kernel has no AppArmor.
    pub fn open(host_procfs: BorrowedFd<'_>, profile: &str) -> io::Result<Self> {
        let path = "thread-self/attr/apparmor/current";
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        Ok(Self {
            attribute: openat(host_procfs, path, flags, Mode::empty())?.into(),
            command: format!("changeprofile {profile}"),
        })
    }

    /// Changes the profile now, and not at the next exec, which an init process never makes.
    ///
    /// # Errors
    /// If the profile is not loaded.
    pub fn apply(mut self) -> io::Result<()> {
        self.attribute.write_all(self.command.as_bytes())
    }
}

impl AsRawFd for ProfileChange {
    fn as_raw_fd(&self) -> RawFd {
        self.attribute.as_raw_fd()
    }
}
