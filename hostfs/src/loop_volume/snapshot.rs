//! Snapshots of volumes: sparse copies of their files, made while their file systems are frozen.
//! See `docs/adr/025-local-snapshots.md`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant, SystemTime};

use nix::errno::Errno;
use rustix::fs::{Mode, OFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsmount, fsopen,
};

use super::{Content, LoopVolume, PARTIAL, extents, list, lock};
use crate::loop_device::LoopDevice;

/// Directory of the snapshots in the directory of a node.
const SNAPSHOTS_DIR: &str = "local-snapshots";

mod ioctl {
    nix::ioctl_readwrite!(freeze, b'X', 119, nix::libc::c_int);
    nix::ioctl_readwrite!(thaw, b'X', 120, nix::libc::c_int);
}

/// Snapshot to take.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Volume to copy.
    pub source: LoopVolume,
    /// Result of [`file`].
    pub target: LoopVolume,
}

/// Holds the file systems that [`take`] has frozen, so that another thread can thaw them before the process exits.
#[derive(Default)]
pub struct Freezer(Mutex<FreezerState>);

#[derive(Default)]
struct FreezerState {
    frozen: Vec<Frozen>,
    is_stopped: bool,
}

/// File system that accepts no writes until this value is dropped.
struct Frozen {
    root: OwnedFd,
}

/// Returns the file of a snapshot, which need not exist. It can be copied and deleted like a volume.
///
/// # Errors
/// If the name has other characters than letters, digits and `-`.
pub fn file(node_dir: &Path, name: &str, content: Content) -> io::Result<LoopVolume> {
    LoopVolume::in_dir(&node_dir.join(SNAPSHOTS_DIR), name, content)
}

/// Returns the time at which the snapshots were taken. `None` if any of them does not exist.
pub fn taken_at(snapshots: &[Snapshot]) -> Option<SystemTime> {
    let times =
        snapshots.iter().map(|it| fs::metadata(&it.target.path).and_then(|file| file.modified()).ok());
    times.collect::<Option<Vec<_>>>()?.into_iter().min()
}

/// Returns the disk space that a snapshot of a volume needs at most, in bytes.
pub fn needed_bytes(volume: &LoopVolume) -> io::Result<u64> {
    Ok(extents::written(&volume.open()?)?.iter().map(|range| range.end - range.start).sum())
}

/// Takes snapshots of several volumes at one point in time, and returns that time. It replaces existing snapshots.
///
/// # Errors
/// `TimedOut` if the file systems would have to stay frozen for longer than `freeze_timeout`. `ResourceBusy` if a block
/// volume is in use. After an error, none of the snapshots exists.
pub fn take(snapshots: &[Snapshot], freezer: &Freezer, freeze_timeout: Duration) -> io::Result<SystemTime> {
    let delete_all = || snapshots.iter().try_for_each(|snapshot| snapshot.target.delete());
    delete_all()?;
    let taken = write_files(snapshots, freezer, freeze_timeout);
    if taken.is_err() {
        delete_all()?;
    }
    taken
}

/// Thaws the file systems that a killed process has left frozen, and deletes its incomplete snapshots. Processes that
/// write to a frozen file system cannot even be killed.
pub fn recover(node_dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(node_dir.join(SNAPSHOTS_DIR)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    let mut partial = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    partial.retain(|path| path.extension() == Some(PARTIAL.as_ref()));
    if partial.is_empty() {
        return Ok(());
    }
    let thaw = |volume: &LoopVolume| -> io::Result<()> {
        if let Some(device) = LoopDevice::find(&volume.path)? {
            drop(Frozen { root: open_root(&device)? });
        }
        Ok(())
    };
    // One failure must not leave the other volumes frozen.
    let thawed: Vec<_> = list(node_dir)?.iter().filter(|it| it.content == Content::Ext4).map(thaw).collect();
    thawed.into_iter().collect::<io::Result<()>>()?;
    partial.iter().try_for_each(fs::remove_file)
}

fn write_files(
    snapshots: &[Snapshot],
    freezer: &Freezer,
    freeze_timeout: Duration,
) -> io::Result<SystemTime> {
    // The incomplete files also tell `recover` that file systems may be frozen.
    let mut files = Vec::new();
    for Snapshot { source, target } in snapshots {
        source.require(target.content)?;
        let (source, target) = (source.open()?, target.create_partial()?);
        target.set_len(source.metadata()?.len())?;
        files.push((source, target));
    }
    let sources: BTreeMap<_, _> = snapshots.iter().map(|it| (&it.source.path, &it.source)).collect();
    let (mut roots, mut locks) = (Vec::new(), Vec::new());
    for source in sources.into_values() {
        match LoopDevice::find(&source.path)? {
            None => locks.push(lock(source.open()?)?),
            Some(device) if source.content == Content::Ext4 => roots.push(open_root(&device)?),
            Some(_) => {
                let message = "a block volume cannot be frozen; stop the pods that use it";
                return Err(io::Error::new(ErrorKind::ResourceBusy, message));
            }
        }
    }
    // FIFREEZE blocks writers while it flushes dirty pages. Flushing them first shortens the freeze.
    roots.iter().try_for_each(rustix::fs::syncfs)?;
    let time = copy_frozen(roots, &files, freezer, freeze_timeout)?;
    drop(locks);
    for (_, file) in &files {
        file.set_modified(time)?;
        file.sync_all()?;
    }
    for Snapshot { target, .. } in snapshots {
        fs::rename(target.path.with_extension(PARTIAL), &target.path)?;
        target.sync_dirs()?;
    }
    Ok(time)
}

/// Freezes file systems, copies files, and thaws the file systems again. Returns a time at which all were frozen.
fn copy_frozen(
    roots: Vec<OwnedFd>,
    files: &[(File, File)],
    freezer: &Freezer,
    timeout: Duration,
) -> io::Result<SystemTime> {
    let is_cancelled = AtomicBool::new(false);
    let copy = || {
        let time = SystemTime::now();
        files
            .iter()
            .try_for_each(|(source, target)| extents::copy(source, target, &is_cancelled))
            .map(|()| time)
    };
    if roots.is_empty() {
        return copy();
    }
    let (began, (sender, receiver)) = (Instant::now(), mpsc::channel());
    let timed_out = || {
        let message = format!("the data could not be copied within the freeze timeout of {timeout:?}");
        io::Error::new(ErrorKind::TimedOut, message)
    };
    std::thread::scope(|scope| {
        let freeze = |root| if began.elapsed() > timeout { Err(timed_out()) } else { freezer.freeze(root) };
        let copied = roots.into_iter().try_for_each(freeze).and_then(|()| {
            // Another thread copies, so that a slow read or write does not delay the thaw.
            std::thread::Builder::new().spawn_scoped(scope, || sender.send(copy()))?;
            receiver.recv_timeout(timeout.saturating_sub(began.elapsed())).map_err(|_| timed_out())?
        });
        is_cancelled.store(true, Ordering::Relaxed);
        freezer.thaw().and(copied)
    })
}

/// Opens the root directory of the file system on a device, through a mount that is in no mount namespace. So it does
/// not matter where the file system is mounted, or whether it is unmounted meanwhile.
fn open_root(device: &LoopDevice) -> io::Result<OwnedFd> {
    let mount = |mode: &str| {
        let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", device.path())?;
        // See `LoopVolume::mount`. The options only apply if the file system is not mounted yet.
        [mode, "nodiscard", "noinit_itable"]
            .into_iter()
            .try_for_each(|flag| fsconfig_set_flag(&context, flag))?;
        fsconfig_create(&context)?;
        fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
    };
    // The mode must be that of the existing mounts.
    let mounted = mount("rw").or_else(|_| mount("ro"))?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(mounted, ".", flags, Mode::empty())?)
}

// === impl Freezer ===

impl Freezer {
    /// Thaws all file systems now. Snapshots that need them frozen fail from now on, with `Interrupted`.
    pub fn stop(&self) {
        *self.state() = FreezerState { frozen: Vec::new(), is_stopped: true };
    }

    fn freeze(&self, root: OwnedFd) -> io::Result<()> {
        let mut state = self.running()?;
        state.frozen.push(Frozen::new(root)?);
        Ok(())
    }

    /// Fails if [`Freezer::stop`] has thawed the file systems earlier.
    fn thaw(&self) -> io::Result<()> {
        self.running()?.frozen.clear();
        Ok(())
    }

    fn running(&self) -> io::Result<MutexGuard<'_, FreezerState>> {
        Some(self.state()).filter(|state| !state.is_stopped).ok_or_else(|| ErrorKind::Interrupted.into())
    }

    fn state(&self) -> MutexGuard<'_, FreezerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl Frozen ===

impl Frozen {
    fn new(root: OwnedFd) -> io::Result<Self> {
        // SAFETY: the kernel ignores the argument.
        match unsafe { ioctl::freeze(root.as_raw_fd(), &mut 0) } {
            Ok(_) => Ok(Self { root }),
            Err(Errno::EBUSY) => Err(io::Error::other("another program has frozen the file system")),
            Err(error) => Err(error.into()),
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // SAFETY: the kernel ignores the argument. The request fails if the file system is not frozen.
        let _ = unsafe { ioctl::thaw(self.root.as_raw_fd(), &mut 0) };
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::loop_volume::tests::{Fixture, MIB};

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn snapshot_of(fixture: &Fixture) -> Snapshot {
        let target = file(fixture.node_dir.path(), "snapshot-1", fixture.volume.content).unwrap();
        Snapshot { source: fixture.volume.clone(), target }
    }

    /// Replaces the volume with a larger copy of its snapshot.
    fn restore(fixture: &Fixture) {
        fixture.release();
        fixture.volume.delete().unwrap();
        fixture.volume.create_copy(80 * MIB, &snapshot_of(fixture).target).unwrap();
        fixture.mount();
    }

    fn is_frozen(fixture: &Fixture) -> bool {
        Frozen::new(File::open(&fixture.mount_point).unwrap().into()).is_err()
    }

    #[test]
    fn volumes_are_copied_at_one_point_in_time() {
        let fixtures = [Fixture::new(Content::Ext4, 64), Fixture::new(Content::Ext4, 64)];
        let [Some(first), Some(second)] = &fixtures else { return };
        let mut logs = [first, second].map(|fixture| {
            fixture.mount();
            File::create(fixture.mount_point.join("log")).unwrap()
        });
        let mut append = || logs.iter_mut().for_each(|log| log.write_all(b"x").unwrap());
        append();
        let snapshots = [first, second].map(snapshot_of);
        let time = std::thread::scope(|scope| {
            let taking = scope.spawn(|| take(&snapshots, &Freezer::default(), TIMEOUT));
            while !taking.is_finished() {
                append();
                std::thread::sleep(Duration::from_micros(100));
            }
            taking.join().unwrap().unwrap()
        });
        (0..10).for_each(|_| append());
        drop(logs);
        assert_eq!(taken_at(&snapshots), Some(time));
        assert!(needed_bytes(&snapshots[0].target).unwrap() < 16 * MIB);

        let length = |fixture: &Fixture| fs::metadata(fixture.mount_point.join("log")).unwrap().len();
        let written = length(first);
        let [first, second] = [first, second].map(|fixture| {
            restore(fixture);
            length(fixture)
        });
        assert!((1..written).contains(&second) && (second..=second + 1).contains(&first), "{first} {second}");
    }

    #[test]
    fn timeout_thaws_and_leaves_no_file() {
        let Some(fixture) = Fixture::new(Content::Ext4, 64) else { return };
        fixture.mount();
        // No machine copies this much in a millisecond.
        fixture.fill("large");
        let error =
            take(&[snapshot_of(&fixture)], &Freezer::default(), Duration::from_millis(1)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert!(!is_frozen(&fixture));
        assert_eq!(fs::read_dir(fixture.node_dir.path().join(SNAPSHOTS_DIR)).unwrap().count(), 0);
    }

    #[test]
    fn stop_thaws_and_fails_the_snapshot() {
        let Some(fixture) = Fixture::new(Content::Ext4, 16) else { return };
        fixture.mount();
        let freezer = Freezer::default();
        freezer.freeze(File::open(&fixture.mount_point).unwrap().into()).unwrap();
        freezer.stop();
        assert!(!is_frozen(&fixture) && freezer.thaw().is_err());
        let error = take(&[snapshot_of(&fixture)], &freezer, TIMEOUT).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Interrupted);
    }

    #[test]
    fn recovery_thaws_only_after_an_interrupted_snapshot() {
        let Some(fixture) = Fixture::new(Content::Ext4, 16) else { return };
        fixture.mount();
        let frozen = Frozen::new(File::open(&fixture.mount_point).unwrap().into()).unwrap();
        recover(fixture.node_dir.path()).unwrap();
        assert!(is_frozen(&fixture));
        snapshot_of(&fixture).target.create_partial().unwrap();
        recover(fixture.node_dir.path()).unwrap();
        assert!(!is_frozen(&fixture));
        drop(frozen);
    }

    #[test]
    fn block_volume_must_not_be_in_use() {
        let Some(fixture) = Fixture::new(Content::Block, 16) else { return };
        fs::write(fixture.volume.attach_block().unwrap(), "sector").unwrap();
        let snapshots = [snapshot_of(&fixture)];
        assert_eq!(
            take(&snapshots, &Freezer::default(), TIMEOUT).unwrap_err().kind(),
            ErrorKind::ResourceBusy
        );
        fixture.release();
        take(&snapshots, &Freezer::default(), Duration::ZERO).unwrap();
        assert!(fs::read(&snapshots[0].target.path).unwrap().starts_with(b"sector"));
    }
}
