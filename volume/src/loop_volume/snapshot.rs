//! Snapshots of volumes: sparse copies of their files, which are completed while their file systems
//! are frozen. See `docs/adr/025-local-snapshots.md`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use super::block_copy::{self, BlockCopy};
use super::freezer::{Freezer, Frozen, open_root};
use super::{Content, LoopVolume, PARTIAL, extents, list, lock};
use crate::ext4;
use crate::loop_device::LoopDevice;

/// Directory of the snapshots in the directory of a node.
pub(super) const SNAPSHOTS_DIR: &str = "local-snapshots";

/// Snapshot to take.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Volume to copy.
    pub source: LoopVolume,
    /// Result of [`file`].
    pub target: LoopVolume,
}

/// Returns the file of a snapshot, which need not exist. It can be copied and deleted like a
/// volume.
///
/// # Errors
/// If the name has other characters than letters, digits and `-`.
pub fn file(node_dir: &Path, name: &str, content: Content) -> io::Result<LoopVolume> {
    LoopVolume::in_dir(&node_dir.join(SNAPSHOTS_DIR), name, content)
}

/// Returns the time at which the snapshots were taken. `None` if any of them does not exist.
pub fn taken_at(snapshots: &[Snapshot]) -> Option<SystemTime> {
    let times = snapshots.iter().map(|snapshot| {
        fs::metadata(&snapshot.target.path)
            .and_then(|file| file.modified())
            .ok()
    });
    times.collect::<Option<Vec<_>>>()?.into_iter().min()
}

/// Estimates the disk space that a snapshot of a volume needs, in bytes.
///
/// # Errors
/// If the volume does not exist or cannot be read.
pub fn needed_bytes(volume: &LoopVolume) -> io::Result<u64> {
    let file = volume.open()?;
    let ranges = match LoopDevice::find(&volume.path)? {
        Some(device) if volume.content == Content::Ext4 => estimate_used(&file, &device)?,
        _ => extents::used(&file, volume.content)?,
    };
    Ok(extents::total(&ranges))
}

/// Estimates the ranges that a copy of a mounted volume needs.
fn estimate_used(file: &File, device: &LoopDevice) -> io::Result<Vec<Range<u64>>> {
    Ok(extents::subtract(
        &extents::written(file)?,
        &ext4::estimate_unused(device.file())?,
    ))
}

/// Takes snapshots of several volumes at one point in time, and returns that time. It replaces
/// existing snapshots.
///
/// # Errors
/// `TimedOut` if the file systems would have to stay frozen for longer than `freeze_timeout`.
/// `ResourceBusy` if a block volume is in use. After an error, none of the snapshots exists.
pub fn take(
    snapshots: &[Snapshot],
    freezer: &Freezer,
    freeze_timeout: Duration,
) -> io::Result<SystemTime> {
    let delete_all = || {
        snapshots
            .iter()
            .try_for_each(|snapshot| snapshot.target.delete())
    };
    delete_all()?;
    let taken = write_files(snapshots, freezer, freeze_timeout);
    if taken.is_err() {
        delete_all()?;
    }
    taken
}

/// Thaws the file systems that a killed process has left frozen, and deletes its incomplete
/// snapshots. Processes that write to a frozen file system cannot even be killed.
///
/// # Errors
/// If a volume cannot be opened, or the files cannot be listed or deleted. The call can then be
/// repeated.
pub fn recover(node_dir: &Path) -> io::Result<()> {
    let entries = atomic_file::entries(&node_dir.join(SNAPSHOTS_DIR))?;
    let mut partial: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();
    partial.retain(|path| path.extension() == Some(PARTIAL.as_ref()));
    if partial.is_empty() {
        return Ok(());
    }

    // One failure must not leave the other volumes frozen.
    let mut outcome = Ok(());
    for volume in list(node_dir)? {
        if volume.content == Content::Ext4 {
            let thawed = thaw(&volume);
            outcome = outcome.and(thawed);
        }
    }
    outcome?;

    partial.iter().try_for_each(fs::remove_file)
}

fn thaw(volume: &LoopVolume) -> io::Result<()> {
    if let Some(device) = LoopDevice::find(&volume.path)? {
        let root = open_root(&device)?;
        // Dropping a `Frozen` thaws its file system.
        drop(Frozen { root });
    }
    Ok(())
}

/// Creates a file that tells [`recover`] that file systems may be frozen. The caller deletes it
/// after the thaw.
pub(super) fn create_freeze_marker(node_dir: &Path) -> io::Result<(File, PathBuf)> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = format!("freeze-{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let marker = file(node_dir, &name, Content::Block)?;
    Ok((
        marker.create_partial()?,
        marker.path.with_extension(PARTIAL),
    ))
}

fn write_files(
    snapshots: &[Snapshot],
    freezer: &Freezer,
    freeze_timeout: Duration,
) -> io::Result<SystemTime> {
    // Keep attached volumes attached, and lock the others so that nothing attaches them.
    let sources: BTreeMap<_, _> = snapshots
        .iter()
        .map(|snapshot| (&snapshot.source.path, &snapshot.source))
        .collect();
    let mut devices = BTreeMap::new();
    let mut locks = Vec::new();
    for (path, source) in sources {
        match LoopDevice::find(path)? {
            None => locks.push(lock(source.open()?)?),
            Some(device) if source.content == Content::Ext4 => {
                devices.insert(path, device);
            }
            Some(_) => {
                let message = "a block volume cannot be frozen; stop the pods that use it";
                return Err(io::Error::new(ErrorKind::ResourceBusy, message));
            }
        }
    }
    let roots = devices
        .values()
        .map(open_root)
        .collect::<io::Result<Vec<_>>>()?;

    // The incomplete files also tell `recover` that file systems may be frozen.
    let is_stopped = || freezer.is_stopped();
    let mut files = Vec::new();
    let mut copies = Vec::new();
    for Snapshot { source, target } in snapshots {
        source.require_content(target.content)?;
        let file = target.create_partial()?;
        let device = devices.get(&source.path);
        let mut copy = BlockCopy::new(source, device, file.try_clone()?)?;
        match device {
            Some(device) => copies.push((copy, device)),
            None => {
                let used = extents::used(&copy.source, source.content)?;
                copy.update(used, &is_stopped)?;
            }
        }
        files.push(file);
    }

    // Copy as much as possible while pods write, and only the rest during the freeze.
    block_copy::repeat_until_small(&roots, || {
        let mut bytes = 0;
        for (copy, device) in &mut copies {
            if copy.is_tracked() {
                bytes += copy.prepare(estimate_used(&copy.source, device)?, &is_stopped)?;
            }
        }
        Ok(bytes)
    })?;
    let time = freezer.while_frozen(roots, freeze_timeout, |is_cancelled| {
        let time = SystemTime::now();
        for (copy, _) in &mut copies {
            let used = extents::used(&copy.source, Content::Ext4)?;
            copy.update(used, &|| is_cancelled.load(Ordering::Relaxed))?;
        }
        Ok(time)
    })?;
    drop((copies, locks));

    // No snapshot gets its name before all of them are on the disk.
    for file in &files {
        file.set_modified(time)?;
        file.sync_all()?;
    }
    for Snapshot { target, .. } in snapshots {
        fs::rename(target.path.with_extension(PARTIAL), &target.path)?;
        target.sync_dirs()?;
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use preconditions::timeouts::default_timeout;

    use super::*;
    use crate::loop_volume::tests::{
        BUSY_BYTES, Fixture, MIB, assert_one_point_in_time, while_writing,
    };

    fn snapshot_of(fixture: &Fixture) -> Snapshot {
        let target = file(
            fixture.node_dir.path(),
            "snapshot-1",
            fixture.volume.content,
        )
        .unwrap();
        Snapshot {
            source: fixture.volume.clone(),
            target,
        }
    }

    /// Replaces the volume with a larger copy of its snapshot.
    fn restore(fixture: &Fixture) {
        fixture.release();
        fixture.volume.delete().unwrap();
        fixture
            .volume
            .create_copy(80 * MIB, &snapshot_of(fixture).target)
            .unwrap();
        fixture.mount();
    }

    fn is_frozen(fixture: &Fixture) -> bool {
        Frozen::new(File::open(&fixture.mount_point).unwrap().into()).is_err()
    }

    #[test]
    #[ignore = "needs root, loop devices"]
    fn volumes_are_copied_at_one_point_in_time() {
        let fixtures = [
            Fixture::new(Content::Ext4, 64),
            Fixture::new(Content::Ext4, 64),
        ];
        let [first, second] = &fixtures;
        let mut logs = [first, second].map(|fixture| {
            fixture.mount();
            File::create(fixture.mount_point.join("log")).unwrap()
        });
        let mut append = || logs.iter_mut().for_each(|log| log.write_all(b"x").unwrap());
        append();
        let snapshots = [first, second].map(snapshot_of);
        let time = std::thread::scope(|scope| {
            let taking = scope.spawn(|| take(&snapshots, &Freezer::default(), default_timeout()));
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

        let length =
            |fixture: &Fixture| fs::metadata(fixture.mount_point.join("log")).unwrap().len();
        let written = length(first);
        let [first, second] = [first, second].map(|fixture| {
            restore(fixture);
            length(fixture)
        });
        assert!(
            (1..written).contains(&second) && (second..=second + 1).contains(&first),
            "{first} {second}"
        );
    }

    #[test]
    #[ignore = "needs root, loop devices, e2fsck, tracefs"]
    fn busy_volume_is_copied_before_the_freeze() {
        let fixture = Fixture::new(Content::Ext4, 64);
        fixture.mount();
        let snapshots = [snapshot_of(&fixture)];
        while_writing(&fixture, || {
            take(&snapshots, &Freezer::default(), default_timeout())
        })
        .unwrap();
        assert!(fixture.last_round_bytes() < BUSY_BYTES / 2);
        crate::ext4::tests::check(snapshots[0].target.path(), &[]);

        fixture.release();
        fixture.volume.delete().unwrap();
        fixture
            .volume
            .create_copy(64 * MIB, &snapshots[0].target)
            .unwrap();
        fixture.mount();
        assert_one_point_in_time(&fs::read(fixture.mount_point.join("busy")).unwrap());
    }

    #[test]
    #[ignore = "needs root, loop devices"]
    fn timeout_thaws_and_leaves_no_file() {
        let fixture = Fixture::new(Content::Ext4, 64);
        fixture.mount();
        let error = take(
            &[snapshot_of(&fixture)],
            &Freezer::default(),
            Duration::from_micros(1),
        )
        .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        // If FIFREEZE itself has exceeded the timeout, its thread thaws the file system later.
        let started = std::time::Instant::now();
        while is_frozen(&fixture) {
            assert!(
                started.elapsed() < default_timeout(),
                "the file system stays frozen"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(
            fs::read_dir(fixture.node_dir.path().join(SNAPSHOTS_DIR))
                .unwrap()
                .count(),
            0
        );
    }

    #[test]
    #[ignore = "needs root, loop devices"]
    fn stop_thaws_and_fails_the_snapshot() {
        let fixture = Fixture::new(Content::Ext4, 16);
        fixture.mount();
        let freezer = Freezer::default();
        let root = File::open(&fixture.mount_point).unwrap().into();
        let stopped = freezer.while_frozen(vec![root], default_timeout(), |_| {
            freezer.stop();
            assert!(!is_frozen(&fixture));
            Ok(())
        });
        assert!(stopped.is_err());
        let error = take(&[snapshot_of(&fixture)], &freezer, default_timeout()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Interrupted);
    }

    #[test]
    #[ignore = "needs root, loop devices"]
    fn recovery_thaws_only_after_an_interrupted_snapshot() {
        let fixture = Fixture::new(Content::Ext4, 16);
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
    #[ignore = "needs root, loop devices"]
    fn block_volume_must_not_be_in_use() {
        let fixture = Fixture::new(Content::Block, 16);
        fs::write(fixture.volume.attach_block().unwrap(), "sector").unwrap();
        let snapshots = [snapshot_of(&fixture)];
        fixture.assert_busy(|| take(&snapshots, &Freezer::default(), default_timeout()));
        fixture.release();
        take(&snapshots, &Freezer::default(), Duration::ZERO).unwrap();
        assert!(
            fs::read(&snapshots[0].target.path)
                .unwrap()
                .starts_with(b"sector")
        );
    }
}
