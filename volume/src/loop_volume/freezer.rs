//! Freezes the file systems of volumes for a limited time, see fsfreeze(8).

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use parking_lot::{Mutex, MutexGuard, ReentrantMutex, ReentrantMutexGuard};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};

use crate::ext4;
use crate::loop_device::LoopDevice;

/// Directory of a thin volume that pods see as its root.
pub(super) const DATA_DIR: &str = "data";

mod ioctl {
    nix::ioctl_readwrite!(freeze, b'X', 119, nix::libc::c_int);
    nix::ioctl_readwrite!(thaw, b'X', 120, nix::libc::c_int);
}

/// Holds the frozen file systems of a node, so that another thread can thaw them before the process
/// exits.
#[derive(Default)]
pub struct Freezer {
    state: Mutex<FreezerState>,
    /// Serializes snapshots and backups: a file system cannot be frozen twice.
    exclusive: ReentrantMutex<()>,
}

#[derive(Default)]
struct FreezerState {
    frozen: Vec<Frozen>,
    is_stopped: bool,
}

/// File system that accepts no writes until this value is dropped.
pub(super) struct Frozen {
    pub(super) root: OwnedFd,
}

/// Opens the directory that pods see as the root of the volume on a device. See
/// [`open_file_system`].
pub(super) fn open_root(device: &LoopDevice) -> io::Result<OwnedFd> {
    let root = open_file_system(device)?;
    if !ext4::layout(device.file())?.is_thin {
        return Ok(root);
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(root, DATA_DIR, flags, Mode::empty())?)
}

/// Opens the root directory of the file system on a device, through a mount that is in no mount
/// namespace. So it does not matter where the file system is mounted, or whether it is unmounted
/// meanwhile.
pub(super) fn open_file_system(device: &LoopDevice) -> io::Result<OwnedFd> {
    // The mode must match the existing mounts, which may be read-only.
    let mounted = mount_detached(device, "rw").or_else(|error| {
        tracing::debug!(%error, device = device.name(), "cannot mount writable; trying read-only");
        mount_detached(device, "ro")
    })?;

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(mounted, ".", flags, Mode::empty())?)
}

/// Mounts the file system on a device without a mount point. `mode` is `rw` or `ro`.
fn mount_detached(device: &LoopDevice, mode: &str) -> rustix::io::Result<OwnedFd> {
    let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", device.path())?;
    // See `LoopVolume::mount`. The options only apply if the file system is not mounted yet.
    for flag in [mode, "nodiscard", "noinit_itable"] {
        fsconfig_set_flag(&context, flag)?;
    }
    fsconfig_create(&context)?;

    let attributes = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOATIME;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

/// Freezes a file system. `None` if that takes longer than `timeout`; it is then thawed as soon as
/// it is frozen.
///
/// FIFREEZE cannot be interrupted, and waits for writes in progress, which a pod can delay for
/// ever.
fn freeze_within(root: OwnedFd, timeout: Duration) -> io::Result<Option<Frozen>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::Builder::new().spawn(move || {
        // If the receiver has given up, the value is dropped, which thaws the file system.
        let _ = sender.send(Frozen::new(root));
    })?;
    receiver.recv_timeout(timeout).ok().transpose()
}

// === impl Freezer ===

impl Freezer {
    /// Thaws all file systems now. Work that needs them frozen fails from now on, with
    /// `Interrupted`.
    pub fn stop(&self) {
        *self.state.lock() = FreezerState {
            frozen: Vec::new(),
            is_stopped: true,
        };
    }

    /// Reserves the freezer for this thread, so that [`Freezer::while_frozen`] does not wait.
    /// `None` if it is in use.
    pub(super) fn try_reserve(&self) -> Option<ReentrantMutexGuard<'_, ()>> {
        self.exclusive.try_lock()
    }

    /// Returns whether [`Freezer::stop`] was called.
    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped
    }

    /// Freezes the file systems with these root directories, runs `work`, and thaws them. The
    /// argument of `work` is a cancellation flag, which is set just before the thaw.
    ///
    /// # Errors
    /// `TimedOut` if the file systems would have to stay frozen for longer than `timeout`.
    pub(super) fn while_frozen<T: Send>(
        &self,
        roots: Vec<OwnedFd>,
        timeout: Duration,
        work: impl FnOnce(&AtomicBool) -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let is_cancelled = AtomicBool::new(false);
        if roots.is_empty() {
            return work(&is_cancelled);
        }

        let _exclusive = self.exclusive.lock();
        if self.is_stopped() {
            return Err(ErrorKind::Interrupted.into());
        }

        // FIFREEZE blocks writers while it flushes dirty pages. Flushing them first shortens the
        // freeze.
        roots.iter().try_for_each(rustix::fs::syncfs)?;

        let began = Instant::now();
        let (sender, receiver) = mpsc::channel();
        let timed_out = || {
            let message =
                format!("the data could not be copied within the freeze timeout of {timeout:?}");
            io::Error::new(ErrorKind::TimedOut, message)
        };
        let span = tracing::Span::current();

        std::thread::scope(|scope| {
            let freeze = |root| {
                let frozen = freeze_within(root, timeout.saturating_sub(began.elapsed()))?
                    .ok_or_else(timed_out)?;
                self.lock_unless_stopped()?.frozen.push(frozen);
                Ok(())
            };
            let result = roots.into_iter().try_for_each(freeze).and_then(|()| {
                // Another thread works, so that a slow read or write does not delay the thaw.
                std::thread::Builder::new()
                    .spawn_scoped(scope, || sender.send(span.in_scope(|| work(&is_cancelled))))?;
                let received = receiver.recv_timeout(timeout.saturating_sub(began.elapsed()));
                // A thread that is scheduled late receives a result although the timeout has
                // passed.
                match received {
                    Ok(result) if began.elapsed() <= timeout => result,
                    _ => Err(timed_out()),
                }
            });

            is_cancelled.store(true, Ordering::Relaxed);
            self.thaw().and(result)
        })
    }

    /// Fails if [`Freezer::stop`] has thawed the file systems earlier.
    fn thaw(&self) -> io::Result<()> {
        self.lock_unless_stopped()?.frozen.clear();
        Ok(())
    }

    /// Locks the state, or fails with `Interrupted` after [`Freezer::stop`].
    fn lock_unless_stopped(&self) -> io::Result<MutexGuard<'_, FreezerState>> {
        let state = self.state.lock();
        if state.is_stopped {
            return Err(ErrorKind::Interrupted.into());
        }
        Ok(state)
    }
}

// === impl Frozen ===

impl Frozen {
    pub(super) fn new(root: OwnedFd) -> io::Result<Self> {
        // SAFETY: the kernel ignores the argument.
        match unsafe { ioctl::freeze(root.as_raw_fd(), &mut 0) } {
            Ok(_) => Ok(Self { root }),
            Err(Errno::EBUSY) => Err(io::Error::other(
                "another program has frozen the file system",
            )),
            Err(error) => Err(error.into()),
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // SAFETY: the kernel ignores the argument.
        match unsafe { ioctl::thaw(self.root.as_raw_fd(), &mut 0) } {
            // `EINVAL` means that the file system was not frozen.
            Ok(_) | Err(Errno::EINVAL) => {}
            Err(error) => tracing::warn!(%error, "cannot thaw a volume; its writers may hang"),
        }
    }
}
