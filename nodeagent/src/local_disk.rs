//! Shares the node's disk between local volumes: keeps free space allocated for each thin volume
//! that is in use, and takes it back when the disk runs short.
//!
//! Each thin volume in use has a thread, its [`Balancer`], which follows the decisions of
//! [`SharedDisk`]. A caller that needs space for something else registers a *demand*. The balancers
//! treat the demand as a larger reserve, and give space back until it fits.
//!
//! Volumes are safe without this module. Their pods then get ENOSPC when the allocated space is
//! used up.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api_typed::local_volume::Space;
use nodeagent_core::disk_thresholds::{copy_reserve, volume_reserve};
use nodeagent_core::eviction::Observation;
use nodeagent_core::local_volume::{Adjustment, FillDetector, SharedDisk, ThinVolume};
use nodeagent_core::replaced_volumes::{Expiry, ReplacedVolumes};
use parking_lot::Mutex;
use tracing::{debug, warn};
use volume_store::loop_volume::balloon::{Balloon, MIN_FREE_BYTES};
use volume_store::loop_volume::{self, LoopVolume, release_snapshot, replaced};

use crate::machine;

/// Priority of the threads, which must keep up with pods that write on a busy host.
const NICE: i32 = -10;
/// Maximum size of one step in which a volume gives space back. It cannot grow during a step.
const MAX_SHRINK_BYTES: u64 = 256 << 20;
/// Interval at which holes are filled. Also the minimum time between two warnings about a volume.
const REPAIR_INTERVAL: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time to wait for thin volumes to give space back.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(20);
const RECLAIM_INTERVAL: Duration = Duration::from_millis(20);
/// Time for which thin volumes leave reclaimed space to the caller who has asked for it.
const RECLAIM_HOLD: Duration = Duration::from_secs(2);

/// Disk with the local volumes of a node. Dropping it ends its threads.
pub(crate) struct LocalDisk {
    ledger: Arc<DiskLedger>,
    /// One thread for each thin volume in use, by the path of its file: a frozen volume must not
    /// delay the others.
    threads: Mutex<BTreeMap<PathBuf, BalancerThread>>,
    /// Volumes that were attached when the agent started. Staging, unstaging or resuming a volume
    /// empties its slot. Otherwise a thread could start after the unstaging, and keep the volume
    /// attached forever.
    inherited: BTreeMap<PathBuf, Mutex<Option<LoopVolume>>>,
    replaced: Mutex<ReplacedVolumes>,
    snapshots: Mutex<ReplacedVolumes>,
    /// Replaced files that were deleted for lack of space, and have no event yet.
    deleted_early: Mutex<Vec<PathBuf>>,
    started: Instant,
}

struct BalancerThread {
    release: Sender<()>,
    handle: JoinHandle<()>,
}

/// Numbers that the threads share.
struct DiskLedger {
    data_dir: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    volumes: BTreeMap<PathBuf, ThinVolume>,
    /// Bytes that volumes are allocating.
    growing_bytes: u64,
    demand: Option<Demand>,
    /// Last result of [`LocalDisk::measure`].
    measured: Option<Observation>,
}

/// Space for which a caller of [`LocalDisk::require_space`] waits.
struct Demand {
    /// Free space that the disk must have, including its reserve.
    bytes: u64,
    expires_at: Instant,
}

/// Adjusts the free space of one thin volume.
struct Balancer {
    ledger: Arc<DiskLedger>,
    path: PathBuf,
    balloon: Balloon,
    detector: FillDetector,
    started: Instant,
}

fn attached_volumes(data_dir: &Path) -> Vec<LoopVolume> {
    let mut volumes = loop_volume::list(data_dir).unwrap_or_else(|error| {
        warn!(%error, "cannot list the local volumes");
        Vec::new()
    });
    // An error occurs again in `resume`, which logs it.
    volumes.retain(|volume| volume.is_attached().unwrap_or(true));
    volumes
}

// === impl LocalDisk ===

impl LocalDisk {
    pub(crate) fn new(data_dir: &Path) -> Self {
        let ledger = DiskLedger {
            data_dir: data_dir.to_owned(),
            state: Mutex::default(),
        };
        Self {
            ledger: Arc::new(ledger),
            threads: Mutex::default(),
            inherited: (attached_volumes(data_dir).into_iter())
                .map(|volume| (volume.path().to_owned(), Mutex::new(Some(volume))))
                .collect(),
            replaced: Mutex::default(),
            snapshots: Mutex::new(ReplacedVolumes::for_snapshots()),
            deleted_early: Mutex::default(),
            started: Instant::now(),
        }
    }

    /// Begins to adjust the thin volumes that an earlier agent has mounted.
    pub(crate) fn resume(&self) {
        for slot in self.inherited.values() {
            // Stays locked until the thread is registered.
            let mut slot = slot.lock();
            let Some(volume) = slot.take() else { continue };
            let started = match volume.balloon() {
                Ok(Some(balloon)) => self.start_thread(&volume, balloon),
                Ok(None) => continue,
                Err(error) => Err(error),
            };
            if let Err(error) = started {
                warn!(path = ?volume.path(), %error, "cannot manage the space of a local volume");
            }
        }
    }

    /// Keeps [`LocalDisk::resume`] from using a volume, or waits until it has done so.
    fn take_inherited(&self, volume: &LoopVolume) {
        if let Some(slot) = self.inherited.get(volume.path()) {
            slot.lock().take();
        }
    }

    /// Gives a mounted volume its share of the disk, and keeps adjusting it until
    /// [`LocalDisk::release`].
    pub(crate) fn manage(&self, volume: &LoopVolume, balloon: Balloon) -> io::Result<()> {
        self.take_inherited(volume);
        self.start_thread(volume, balloon)
    }

    fn start_thread(&self, volume: &LoopVolume, balloon: Balloon) -> io::Result<()> {
        let path = volume.path().to_owned();
        if self.threads.lock().contains_key(&path) || !balloon.is_adjustable()? {
            return Ok(());
        }

        let ledger = self.ledger.clone();
        let detector = FillDetector::default();
        let mut balancer = Balancer {
            ledger,
            path: path.clone(),
            balloon,
            detector,
            started: Instant::now(),
        };
        // Adjust once before a pod starts. The thread repeats this, and warns if it still fails.
        if let Err(error) = balancer.adjust() {
            debug!(?path, %error, "cannot give a volume its initial space, will retry");
        }

        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("thin-volume".into())
            .spawn(move || balancer.run(&receiver))?;
        self.threads.lock().insert(
            path,
            BalancerThread {
                release: sender,
                handle: thread,
            },
        );
        Ok(())
    }

    /// Takes the free space of a volume back, and stops adjusting it.
    pub(crate) fn release(&self, volume: &LoopVolume) {
        self.take_inherited(volume);
        let Some(thread) = self.threads.lock().remove(volume.path()) else {
            return;
        };
        // Both fail only if the thread has ended already.
        let _ = thread.release.send(());
        let _ = thread.handle.join();
    }

    /// Returns the space for volumes.
    pub(crate) fn space(&self) -> io::Result<Space> {
        let disk = self.measure()?;
        let available_bytes = disk.available.saturating_sub(volume_reserve(disk.capacity));
        Ok(Space {
            capacity_bytes: disk.capacity,
            available_bytes,
        })
    }

    /// Measures the disk. What thin volumes would give back counts as available.
    pub(crate) fn measure(&self) -> io::Result<Observation> {
        let disk = self.disk_without_holes()?;
        let mut state = self.ledger.state.lock();
        let measured = Observation {
            available: state.shared_disk(disk, 0).free(),
            ..disk
        };
        state.measured = Some(measured);
        Ok(measured)
    }

    /// Returns the last result of [`LocalDisk::measure`], without waiting for the disk.
    pub(crate) fn last_measured(&self) -> Option<Observation> {
        self.ledger.state.lock().measured
    }

    /// Fails unless the disk has room for this many more bytes of volumes, besides its reserve.
    pub(crate) fn require_space(&self, bytes: u64) -> io::Result<()> {
        self.reclaim(bytes, volume_reserve)
    }

    /// Fails unless the disk has room for this many more bytes of snapshots or of temporary copies.
    pub(crate) fn require_copy_space(&self, bytes: u64) -> io::Result<()> {
        self.reclaim(bytes, copy_reserve)
    }

    /// Like [`LocalDisk::require_copy_space`], but deletes no files. A snapshot that is about to be
    /// copied could be among them.
    pub(crate) fn wait_for_copy_space(&self, bytes: u64) -> io::Result<()> {
        self.wait_for_space(bytes, copy_reserve)
    }

    /// Fails unless this many bytes are unused now, besides the reserve.
    pub(crate) fn check_unused_space(&self, bytes: u64) -> io::Result<()> {
        let disk = self.disk_without_holes()?;
        if bytes > disk.available.saturating_sub(volume_reserve(disk.capacity)) {
            return Err(io::Error::other("the disk of the node had no room"));
        }
        Ok(())
    }

    /// Returns the files that are deleted when their space is needed, in that order.
    fn expendable_files(&self) -> io::Result<Vec<replaced::ReplacedFile>> {
        let mut files = release_snapshot::list(&self.ledger.data_dir)?;
        files.extend(replaced::list(&self.ledger.data_dir)?);
        files.sort_by_key(|file| file.number);
        Ok(files)
    }

    /// Like [`LocalDisk::require_space`], but frees nothing.
    pub(crate) fn check_space(&self, bytes: u64) -> io::Result<()> {
        let freeable_bytes: u64 = self.expendable_files()?.iter().map(|file| file.bytes).sum();
        let disk = self.disk_without_holes()?;
        let shared = self
            .ledger
            .state
            .lock()
            .shared_disk(disk, volume_reserve(disk.capacity));

        shared
            .check_fit(bytes.saturating_sub(freeable_bytes))
            .map(drop)
            .map_err(io::Error::other)
    }

    /// Deletes the oldest replaced file and the oldest snapshot from before a release, if they have
    /// expired or the disk is short.
    pub(crate) fn expire_replaced(&self) -> io::Result<()> {
        let dir = &self.ledger.data_dir;
        self.expire_oldest(&release_snapshot::list(dir)?, &self.snapshots)?;
        self.expire_oldest(&replaced::list(dir)?, &self.replaced)
    }

    fn expire_oldest(
        &self,
        files: &[replaced::ReplacedFile],
        ages: &Mutex<ReplacedVolumes>,
    ) -> io::Result<()> {
        let Some(oldest) = files.first() else {
            return Ok(());
        };

        let numbers: Vec<u64> = files.iter().map(|file| file.number).collect();
        let space = self.space()?;
        let expiry = ages
            .lock()
            .expiry_of_oldest(&numbers, space, self.started.elapsed());
        match expiry {
            Some(expiry) => self.delete_replaced(oldest, expiry),
            None => Ok(()),
        }
    }

    /// Returns the replaced files that were deleted for lack of space since the last call.
    pub(crate) fn take_deleted_early(&self) -> Vec<PathBuf> {
        std::mem::take(&mut *self.deleted_early.lock())
    }

    fn delete_replaced(&self, file: &replaced::ReplacedFile, expiry: Expiry) -> io::Result<()> {
        warn!(path = ?file.path, ?expiry, "deleting an earlier file of a local volume");
        file.delete()?;
        if expiry == Expiry::Space {
            self.deleted_early.lock().push(file.path.clone());
        }
        Ok(())
    }

    /// Deletes replaced files, the oldest first, until `bytes` fit. Deletes nothing if `bytes`
    /// would not fit even without all of these files.
    fn reclaim_replaced(&self, bytes: u64, reserve_of: fn(u64) -> u64) -> io::Result<()> {
        let files = self.expendable_files()?;
        for (index, file) in files.iter().enumerate() {
            let disk = self.disk_without_holes()?;
            let spare = self
                .ledger
                .state
                .lock()
                .shared_disk(disk, reserve_of(disk.capacity))
                .spare();
            let freeable_bytes: u64 = files[index..].iter().map(|file| file.bytes).sum();
            // Stop if the bytes fit now, or would not fit even without the remaining files.
            if bytes <= spare || bytes > spare + freeable_bytes {
                break;
            }
            self.delete_replaced(file, Expiry::Space)?;
        }
        Ok(())
    }

    /// Makes room for `bytes`: deletes replaced files if necessary, and waits until thin volumes
    /// have given back enough free space. `reserve_of` returns the reserve for a disk's capacity.
    fn reclaim(&self, bytes: u64, reserve_of: fn(u64) -> u64) -> io::Result<()> {
        self.reclaim_replaced(bytes, reserve_of)?;
        self.wait_for_space(bytes, reserve_of)
    }

    fn wait_for_space(&self, bytes: u64, reserve_of: fn(u64) -> u64) -> io::Result<()> {
        let started = Instant::now();
        while started.elapsed() < RECLAIM_TIMEOUT {
            let disk = self.disk_without_holes()?;
            let mut state = self.ledger.state.lock();
            let reserve = reserve_of(disk.capacity);
            let shared = state.shared_disk(disk, reserve);
            let fits_now = shared.check_fit(bytes).map_err(io::Error::other)?;
            if fits_now {
                return Ok(());
            }

            state.demand = Some(Demand {
                bytes: reserve + bytes,
                expires_at: Instant::now() + RECLAIM_HOLD,
            });
            drop(state);
            std::thread::sleep(RECLAIM_INTERVAL);
        }
        Err(io::Error::other(
            "the disk is nearly full, and volumes did not give space back in time; free some space",
        ))
    }

    /// Measures the disk. A pod can punch holes into its block volume. They are filled again, so
    /// their space is not free.
    fn disk_without_holes(&self) -> io::Result<Observation> {
        let mut holes = 0;
        for volume in loop_volume::list(&self.ledger.data_dir)? {
            match volume.hole_bytes() {
                Ok(bytes) => holes += bytes,
                // The volume may have been deleted since it was listed.
                Err(error) => debug!(path = ?volume.path(), %error, "cannot count holes; skipping"),
            }
        }

        let disk = self.ledger.disk()?;
        Ok(Observation {
            available: disk.available.saturating_sub(holes),
            ..disk
        })
    }
}

// === impl DiskLedger ===

impl DiskLedger {
    fn disk(&self) -> io::Result<Observation> {
        machine::disk(&self.data_dir)
            .ok_or_else(|| io::Error::other("the free space of the disk is unknown"))
    }
}

// === impl State ===

impl State {
    fn shared_disk(&self, disk: Observation, reserve: u64) -> SharedDisk {
        let volumes = self.volumes.values().copied().collect();
        SharedDisk {
            available: disk.available,
            reserve,
            min_free: MIN_FREE_BYTES,
            volumes,
        }
    }
}

// === impl Balancer ===

impl Balancer {
    /// Adjusts the volume until `released` receives a message, or is closed because the agent
    /// stops.
    fn run(mut self, released: &Receiver<()>) {
        let thread_id = rustix::thread::gettid();
        if let Err(error) = rustix::process::setpriority_process(Some(thread_id), NICE) {
            debug!(path = ?self.path, %error, "cannot raise the priority; the volume grows slower");
        }

        let mut interval = Duration::ZERO;
        let mut repair_at = Instant::now();
        let mut failure = None;
        loop {
            match released.recv_timeout(interval) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
                Ok(()) => break,
            }

            interval = match self.adjust() {
                Ok(interval) => interval,
                Err(error) => {
                    failure = Some(error);
                    RETRY_INTERVAL
                }
            };

            if Instant::now() >= repair_at {
                repair_at = Instant::now() + REPAIR_INTERVAL;
                let repair_failure = self.balloon.fill_holes().err();
                let adjust_failure = failure.take();
                if let Some(error) = repair_failure.or(adjust_failure) {
                    warn!(path = ?self.path, %error, "cannot adjust the space of a local volume");
                }
            }
        }

        // No pod uses the volume any more, so give its free space back to the disk.
        let excess = self
            .balloon
            .usage()
            .map(|usage| usage.free.saturating_sub(MIN_FREE_BYTES));
        if let Err(error) = excess.and_then(|bytes| self.balloon.inflate(bytes)) {
            warn!(path = ?self.path, %error, "cannot free the unused space of a local volume");
        }
    }

    /// Makes one change if one is needed. Returns the time until the next call.
    fn adjust(&mut self) -> io::Result<Duration> {
        let usage = self.balloon.usage()?;
        let disk = self.ledger.disk()?;
        let is_filling = self.detector.observe(usage.used, self.started.elapsed());
        let volume = ThinVolume {
            used: usage.used,
            free: usage.free,
            unallocated: usage.unallocated,
            is_filling,
        };

        let mut state = self.ledger.state.lock();
        state.volumes.insert(self.path.clone(), volume);
        let demand = match &state.demand {
            Some(demand) if Instant::now() < demand.expires_at => demand.bytes,
            _ => 0,
        };
        let mut shared = state.shared_disk(disk, volume_reserve(disk.capacity).max(demand));

        match shared.adjustment(volume) {
            None => return Ok(shared.check_interval(volume)),
            Some(Adjustment::Shrink(bytes)) => {
                drop(state);
                self.balloon.inflate(bytes.min(MAX_SHRINK_BYTES))?;
            }
            Some(Adjustment::Grow(_)) => {
                // Two volumes must not count on the same free space.
                shared.reserve += state.growing_bytes;
                let Some(Adjustment::Grow(bytes)) = shared.adjustment(volume) else {
                    return Ok(RECLAIM_INTERVAL);
                };
                state.growing_bytes += bytes;
                drop(state);
                let deflated = self.balloon.deflate(bytes);
                self.ledger.state.lock().growing_bytes -= bytes;
                deflated?;
            }
        }

        // One change may not have been enough, so check again at once.
        Ok(Duration::from_millis(1))
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.ledger.state.lock().volumes.remove(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use nix::mount::{MsFlags, mount};
    use volume_store::loop_volume::Content;

    use super::*;
    use crate::local_provisioner::new_identity;

    fn make_mounts_private() {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        mount(
            None::<&str>,
            "/",
            None::<&str>,
            MsFlags::MS_REC | MsFlags::MS_PRIVATE,
            None::<&str>,
        )
        .unwrap();
    }

    #[test]
    #[ignore = "needs root, loop devices"]
    fn volume_that_was_released_is_not_resumed() {
        make_mounts_private();
        let dir = tempfile::tempdir().unwrap();
        let staging = tempfile::tempdir().unwrap();
        let volume = LoopVolume::new(dir.path(), "pvc-1", Content::Ext4).unwrap();
        volume.create_thin(80 << 20, &new_identity()).unwrap();
        // The kernel may still be detaching the device with which the volume was created.
        (0..24)
            .find_map(|_| volume.mount(staging.path(), MsFlags::empty(), "").ok())
            .unwrap();
        let threads = [false, true].map(|is_released| {
            let disk = LocalDisk::new(dir.path());
            if is_released {
                disk.release(&volume);
            }
            disk.resume();
            let count = disk.threads.lock().len();
            disk.release(&volume);
            count
        });
        volume.release(Some(staging.path())).unwrap();
        assert_eq!(threads, [1, 0]);
    }

    #[test]
    #[ignore = "needs root"]
    fn replaced_file_that_is_deleted_for_space_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        make_mounts_private();
        mount(
            Some("disk"),
            dir.path(),
            Some("tmpfs"),
            MsFlags::empty(),
            Some("size=8m"),
        )
        .unwrap();
        let file = dir.path().join("local-volumes/replaced/1-pvc-1.ext4");
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, vec![1; 4 << 20]).unwrap();
        let disk = LocalDisk::new(dir.path());
        let deleted = [1, 5, 5].map(|mib| {
            disk.require_space(mib << 20)
                .map(|()| disk.take_deleted_early())
        });
        nix::mount::umount(dir.path()).unwrap();
        assert_eq!(deleted.map(Result::unwrap), [vec![], vec![file], vec![]]);
    }

    #[test]
    #[ignore = "needs root"]
    fn backup_has_room_when_volumes_have_none() {
        let dir = tempfile::tempdir().unwrap();
        make_mounts_private();
        mount(
            Some("disk"),
            dir.path(),
            Some("tmpfs"),
            MsFlags::empty(),
            Some("size=10m"),
        )
        .unwrap();
        std::fs::write(dir.path().join("volumes"), vec![1; 9 << 20]).unwrap();
        let disk = LocalDisk::new(dir.path());
        let results = [
            disk.require_space(1 << 18),
            disk.require_copy_space(1 << 18),
            disk.require_copy_space(1 << 19),
        ];
        nix::mount::umount(dir.path()).unwrap();
        assert_eq!(results.map(|result| result.is_ok()), [false, true, false]);
    }
}
