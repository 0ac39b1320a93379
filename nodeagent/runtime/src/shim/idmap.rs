//! ID-mapped mounts: a user namespace sees the files of a host directory with the owners that they
//! have on disk.
//!
//! Based on open_tree(2), mount_setattr(2) and move_mount(2).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::mount::{OpenTreeFlags, open_tree};

use super::mounts;

/// Copy of a mount or of a directory in it, not attached to the file system tree.
#[derive(Debug)]
pub struct DetachedMount(OwnedFd);

// === impl DetachedMount ===

impl DetachedMount {
    /// Copies the file or directory `source`. With `recursive`, the copy includes the mounts below
    /// it.
    ///
    /// # Errors
    /// If `source` does not exist or its mount cannot be cloned.
    pub fn copy_of(source: &Path, recursive: bool) -> io::Result<DetachedMount> {
        let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        flags.set(OpenTreeFlags::AT_RECURSIVE, recursive);
        Ok(DetachedMount(open_tree(rustix::fs::CWD, source, flags)?))
    }

    /// Maps the owners of the files into a user namespace: id N on disk is id N in the namespace.
    ///
    /// Mounts below the copied mount are mapped too if all their file systems support it.
    ///
    /// # Errors
    /// EINVAL if the kernel cannot map the owners of this file system.
    pub fn map_owners(&self, user_namespace: &File) -> io::Result<()> {
        self.set_idmap(user_namespace, libc::AT_RECURSIVE)
            .or_else(|_| self.set_idmap(user_namespace, 0))
    }

    fn set_idmap(&self, user_namespace: &File, flags: libc::c_int) -> io::Result<()> {
        let attributes = libc::mount_attr {
            attr_set: libc::MOUNT_ATTR_IDMAP,
            attr_clr: 0,
            propagation: 0,
            userns_fd: user_namespace.as_raw_fd() as u64,
        };
        mounts::mount_setattr(self.0.as_raw_fd(), c"", flags, &attributes)
    }

    /// Makes the copy read-only, without the mounts below it. A user namespace that gets the copy
    /// cannot revert that.
    ///
    /// # Errors
    /// If mount_setattr(2) fails.
    pub fn make_read_only(&self) -> io::Result<()> {
        mounts::make_read_only(self.0.as_raw_fd(), c"")
    }

    /// Mounts the copy at `target`, in the mount namespace of the calling thread.
    ///
    /// # Errors
    /// If `target` cannot be opened or move_mount(2) fails.
    pub fn attach(self, target: &Path) -> io::Result<()> {
        let target = File::options()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_CLOEXEC)
            .open(target)?;
        mounts::attach_mount(&self.0, &target.into())
    }
}
