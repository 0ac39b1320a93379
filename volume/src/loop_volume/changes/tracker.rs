//! Records the writes to a loop device in a trace instance of the kernel, which outlives this
//! process.
//!
//! A *trace instance* is a directory in tracefs with its own event buffer. The buffer can overflow,
//! so the tracker adds up the sectors of all events, and compares the sum with the device's own
//! counter in sysfs. If the counter is ahead, events were lost.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use serde::{Deserialize, Serialize};

use super::BlockSet;
use crate::loop_device::LoopDevice;

const EVENT: &str = "events/block/block_rq_complete";
const SECTOR: u64 = 512;
/// Size of the buffers of all processors together, in KiB. An event takes about 60 bytes.
const BUFFERS_KIB: usize = 4096;
/// Column of the writes in a device's `inflight` file.
const INFLIGHT_WRITES: usize = 1;
/// Columns in a device's `stat` file.
const STAT_WRITTEN_SECTORS: usize = 6;
const STAT_DISCARDED_SECTORS: usize = 13;

/// Trace instance for a device. It is removed when this value is dropped.
pub(in crate::loop_volume) struct Tracker {
    position: Position,
    /// Declared before `instance`: the kernel does not remove an instance whose pipe is open.
    pipe: File,
    instance: Instance,
}

/// What another process needs to go on with a tracker.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::loop_volume) struct Position {
    /// `orlop-DEVICE-INODE-PURPOSE`.
    name: String,
    /// Directory of the device in sysfs.
    device: PathBuf,
    /// Result of [`attachment`] when the tracker started.
    attachment: Option<String>,
    /// Value of the device's counter that the events account for.
    sectors: u64,
    /// Whether `sectors` was set while the device was written, so that it may count events twice.
    is_estimate: bool,
}

struct Instance {
    tracefs: OwnedFd,
    /// `None` if the instance is left to the next process.
    name: Option<String>,
}

/// Checks that the kernel can record writes.
///
/// # Errors
/// `Unsupported`, with a message that names what is missing.
pub fn probe() -> io::Result<()> {
    mount_tracefs().map(drop)
}

/// Returns a mount of tracefs that is in no mount namespace.
fn mount_tracefs() -> io::Result<OwnedFd> {
    let unsupported = |needed: &str, error: io::Error| {
        let message =
            format!("cannot record the writes to volumes: the kernel must {needed}: {error}");
        io::Error::new(ErrorKind::Unsupported, message)
    };

    let mounted = fsopen("tracefs", FsOpenFlags::FSOPEN_CLOEXEC).and_then(|context| {
        fsconfig_create(&context)?;
        fsmount(
            &context,
            FsMountFlags::FSMOUNT_CLOEXEC,
            MountAttrFlags::empty(),
        )
    });
    let tracefs = mounted
        .map_err(|error| unsupported("let Orlop mount tracefs (CONFIG_FTRACE)", error.into()))?;

    let needed = "have the trace event block_rq_complete (CONFIG_EVENT_TRACING), \
                  without lockdown=confidentiality";
    File::open(tracefs_path(&tracefs).join(EVENT).join("enable"))
        .map_err(|error| unsupported(needed, error))?;
    Ok(tracefs)
}

fn tracefs_path(tracefs: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", tracefs.as_raw_fd()).into()
}

/// Removes the instances of all devices that are detached.
///
/// # Errors
/// If tracefs cannot be mounted, or its instances cannot be listed.
pub fn remove_detached_trackers() -> io::Result<()> {
    let tracefs = mount_tracefs()?;
    // No device has the empty name, so the instances of all attached devices stay.
    remove_leftovers(&tracefs_path(&tracefs).join("instances"), "", "")
}

/// Removes the instances that killed processes left behind: the instances of detached devices, and
/// the instances of `device` whose names do not start with `prefix`.
fn remove_leftovers(instances: &Path, device: &str, prefix: &str) -> io::Result<()> {
    for entry in fs::read_dir(instances)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let Some((traced_device, _)) = name
            .strip_prefix("orlop-")
            .and_then(|rest| rest.split_once('-'))
        else {
            continue;
        };
        let is_detached = !Path::new("/sys/block")
            .join(traced_device)
            .join("loop")
            .exists();
        if is_detached || (traced_device == device && !name.starts_with(prefix)) {
            // This fails if a process still reads the instance.
            if let Err(error) = fs::remove_dir(instances.join(&name)) {
                tracing::debug!(%error, name, "cannot remove a stale trace instance; leaving it");
            }
        }
    }
    Ok(())
}

/// Identifies the current attachment of a device: its sequence number and the name of its backing
/// file. Returns `None` if the device is detached.
fn attachment(device: &Path) -> Option<String> {
    // Error ignored: only attached devices have this file.
    let backing = fs::read_to_string(device.join("loop/backing_file")).ok()?;
    // Error ignored: Linux before 5.15 has no sequence number.
    let sequence = fs::read_to_string(device.join("diskseq")).unwrap_or_default();
    Some(sequence + backing.rsplit('/').next()?)
}

/// Returns the first sector and the number of sectors in a line such as `block_rq_complete: 7,0 W
/// () 16 + 8 [0]`.
fn parse_event(line: &str) -> Option<(u64, u64)> {
    let (_, request) = line.split_once(") ")?;
    let mut words = request.split(' ');
    let first_sector = words.next()?;
    let sector_count = words.nth(1)?;

    // Error ignored: the caller treats any other line as a sign of lost events.
    Some((first_sector.parse().ok()?, sector_count.parse().ok()?))
}

// === impl Tracker ===

impl Tracker {
    /// Begins to record the writes to a device whose file has this inode.
    pub fn start(device: &LoopDevice, inode: u64, purpose: &str) -> io::Result<Self> {
        let tracefs = mount_tracefs()?;
        let instances = tracefs_path(&tracefs).join("instances");
        let prefix = format!("orlop-{}-{inode}-", device.name());
        remove_leftovers(&instances, device.name(), &prefix)?;

        let name = prefix + purpose;
        let dir = instances.join(&name);
        if dir.try_exists()? {
            fs::remove_dir(&dir)?;
        }
        fs::create_dir(&dir)?;

        let sysfs = Path::new("/sys/block").join(device.name());
        let position = Position {
            name,
            attachment: attachment(&sysfs),
            device: sysfs,
            sectors: 0,
            is_estimate: true,
        };
        let mut tracker = Self::open(tracefs, position)?;

        // The kernel's own device numbers have 20 bits for the minor number.
        let number = device.file().metadata()?.rdev();
        let number = rustix::fs::major(number) << 20 | rustix::fs::minor(number);
        // Record the requests of this device that have sectors and are not reads.
        let filter = format!("dev == {number} && nr_sector > 0 && !(rwbs ~ \"R*\")");
        let buffer_kib =
            (BUFFERS_KIB / std::thread::available_parallelism()?.get()).clamp(128, 1024);
        fs::write(dir.join("buffer_size_kb"), buffer_kib.to_string())?;
        fs::write(dir.join("options/context-info"), "0")?;
        fs::write(dir.join(EVENT).join("filter"), filter)?;
        fs::write(dir.join(EVENT).join("enable"), "1")?;

        // The device only counts sectors while its statistics are enabled.
        let statistics = tracker.position.device.join("queue/iostats");
        if fs::read(&statistics)?.starts_with(b"0") {
            fs::write(statistics, "1")?;
        }
        tracker.position.sectors = tracker.written_sectors()?;
        Ok(tracker)
    }

    /// Continues with the instance that [`Tracker::suspend`] left during the same boot.
    pub fn resume(position: Position) -> io::Result<Self> {
        Self::open(mount_tracefs()?, position)
    }

    fn open(tracefs: OwnedFd, position: Position) -> io::Result<Self> {
        let path = tracefs_path(&tracefs)
            .join("instances")
            .join(&position.name)
            .join("trace_pipe");
        let instance = Instance {
            tracefs,
            name: Some(position.name.clone()),
        };
        let pipe = File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)?;
        Ok(Self {
            position,
            pipe,
            instance,
        })
    }

    /// Leaves the instance to another process.
    pub fn suspend(mut self) -> Position {
        self.instance.name = None;
        self.position
    }

    /// Returns whether the device still has the same file.
    pub fn is_attached(&self) -> bool {
        attachment(&self.position.device) == self.position.attachment
    }

    /// Returns whether a write is in flight.
    pub fn is_busy(&self) -> io::Result<bool> {
        Ok(self.sum_columns("inflight", &[INFLIGHT_WRITES])? > 0)
    }

    /// Adds the blocks whose writes have completed to a set. Returns `false` if events were lost.
    pub fn drain(&mut self, blocks: &mut BlockSet) -> io::Result<bool> {
        // The kernel records a write before it counts it.
        let counted = self.written_sectors()?;
        let previous_sectors = self.position.sectors;
        let mut is_complete = self.read_events(blocks)?;
        if self.position.sectors < counted {
            // An event is invisible while its processor has not finished an earlier one.
            std::thread::sleep(Duration::from_millis(10));
            is_complete &= self.read_events(blocks)? && self.position.sectors >= counted;
        }

        // Align the sum with the counter again. That is only exact while nothing is written.
        if !is_complete {
            self.position.sectors = self.written_sectors()?;
            self.position.is_estimate = true;
        } else if self.position.is_estimate
            && self.position.sectors == previous_sectors
            && !self.is_busy()?
        {
            self.position.sectors = counted;
            self.position.is_estimate = false;
        }
        Ok(is_complete)
    }

    /// Reads all available events into `blocks`. Returns `false` if any line is not an event.
    fn read_events(&mut self, blocks: &mut BlockSet) -> io::Result<bool> {
        // The kernel returns whole lines, and no more than fit.
        let mut buffer = [0; 1 << 15];
        let mut is_complete = true;
        loop {
            let length = match self.pipe.read(&mut buffer) {
                Ok(0) => return Ok(is_complete),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(is_complete),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                length => length?,
            };

            for line in String::from_utf8_lossy(&buffer[..length]).lines() {
                let Some((start, sectors)) = parse_event(line) else {
                    is_complete = false;
                    continue;
                };
                blocks.insert(start * SECTOR..(start + sectors) * SECTOR);
                self.position.sectors += sectors;
            }
        }
    }

    /// Returns the number of sectors that were written, zeroed or discarded.
    fn written_sectors(&self) -> io::Result<u64> {
        self.sum_columns("stat", &[STAT_WRITTEN_SECTORS, STAT_DISCARDED_SECTORS])
    }

    fn sum_columns(&self, file: &str, columns: &[usize]) -> io::Result<u64> {
        let text = fs::read_to_string(self.position.device.join(file))?;
        let values = text
            .split_whitespace()
            .enumerate()
            .filter(|(column, _)| columns.contains(column));
        values
            .map(|(_, value)| value.parse::<u64>().map_err(io::Error::other))
            .sum()
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            let dir = tracefs_path(&self.tracefs).join("instances").join(name);
            if let Err(error) = fs::remove_dir(dir) {
                tracing::debug!(%error, name, "cannot remove a trace instance; leaving it");
            }
        }
    }
}
