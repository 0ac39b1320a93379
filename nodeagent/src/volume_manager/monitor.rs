//! Collects the evidence that a local volume cannot be used: `docs/adr/102-unusable-volumes.md`.
//!
//! The evidence comes from probes, from mounts for pods, and from cuts. It is always an error that
//! the kernel returned, or a file that is missing or short, and never the lack of an answer.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use api_typed::replication::{Fault, Unusable};
use nix::libc::EINVAL;
use nix::mount::MsFlags;
use nodeagent_core::replication::usability::Probe;
use parking_lot::Mutex;
use volume_store::loop_volume::probe::{self, Failure, is_storage_failure};
use volume_store::loop_volume::replication::Refusal;
use volume_store::loop_volume::{self, LoopVolume, REPLICAS_DIR};

use super::driver::Request;
use super::mount;
use crate::machine;

/// Delay of the second probe, which must confirm a failure.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(200);
/// Time for which the file of an unused volume may be missing, because a restore replaces it.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a failed mount counts. A pod that waits for the volume tries again earlier.
const MOUNT_FAILURE_PERIOD: Duration = Duration::from_secs(300);
/// Time for which a failed cut counts.
const CUT_FAILURE_PERIOD: Duration = Duration::from_secs(30);
/// Free space below which a disk is full. A loop device reports the lack of space as an I/O error.
const FULL_DISK_BYTES: u64 = 1 << 20;

/// Evidence about the local volumes of a node.
#[derive(Default)]
pub(crate) struct Monitor {
    /// Evidence by the name of the volume. The lock is never held during I/O.
    volumes: Mutex<BTreeMap<String, Evidence>>,
}

/// Observations about a volume since it was last unstaged.
#[derive(Clone, Default)]
struct Evidence {
    is_staged: bool,
    /// Directory at which the file system was mounted for writing.
    writable_mount: Option<PathBuf>,
    failed_mount: Option<FailedMount>,
    failed_cut: Option<(Instant, Unusable)>,
    /// Last time at which the disk returned an error during a cut.
    cut_error_at: Option<Instant>,
    missing_since: Option<Instant>,
    /// Whether the file was truncated while it was in use. A write can give it its length back.
    was_truncated: bool,
}

#[derive(Clone)]
struct FailedMount {
    at: Instant,
    path: PathBuf,
    /// Inode of the file. A restore creates another inode.
    inode: u64,
    message: String,
}

fn describe(failure: &Failure) -> Unusable {
    let fault = match failure {
        Failure::Stopped => Fault::FileSystem,
        Failure::Missing | Failure::Truncated | Failure::Disk(_) => Fault::Disk,
    };
    Unusable {
        fault,
        message: failure.to_string(),
    }
}

/// Returns the fault that the refusal of a cut proves. Recorded errors prove none: the probe tells
/// whether they have stopped the file system.
fn describe_refusal(refusal: &Refusal) -> Option<Unusable> {
    match refusal {
        Refusal::Truncated => Some(describe(&Failure::Truncated)),
        Refusal::Unmountable(cause) => Some(Unusable {
            fault: Fault::FileSystem,
            message: format!("it does not mount: {cause}"),
        }),
        _ => None,
    }
}

// === impl Monitor ===

impl Monitor {
    /// Records the result of staging a volume.
    pub(super) fn record_mount(
        &self,
        volume: &LoopVolume,
        request: &Request,
        error: Option<&io::Error>,
    ) {
        let name = &request.volume.handle;
        let (flags, options) = mount::parse_options(&request.volume.mount_options);
        let Some(error) = error else {
            let is_writable = !request.volume.is_block && !flags.contains(MsFlags::MS_RDONLY);
            return self.update(name, |evidence| {
                evidence.is_staged = true;
                evidence.failed_mount = None;
                if is_writable {
                    evidence.writable_mount.clone_from(&request.staging);
                }
            });
        };

        // EINVAL stands for a damaged superblock, but also for an option that no node would accept.
        let is_invalid = error.raw_os_error() == Some(EINVAL) && options.is_empty();
        if !is_storage_failure(error) && !is_invalid {
            return;
        }
        // The next probe reports a file that cannot even be inspected.
        let Ok(metadata) = fs::metadata(volume.path()) else {
            return;
        };
        let failed_mount = FailedMount {
            at: Instant::now(),
            path: volume.path().to_owned(),
            inode: metadata.ino(),
            message: format!("it does not mount: {error}"),
        };
        self.update(name, |evidence| evidence.failed_mount = Some(failed_mount));
    }

    /// Records the result of a cut that included a volume. A single error of the disk is forgiven.
    pub(crate) fn record_cut(&self, name: &str, error: Option<&io::Error>) {
        let now = Instant::now();
        self.update(name, |evidence| {
            let Some(error) = error else {
                evidence.failed_cut = None;
                return;
            };

            if let Some(refusal) = Refusal::of(error) {
                evidence.failed_cut = describe_refusal(refusal).map(|unusable| (now, unusable));
            } else if is_storage_failure(error)
                && let Some(previous) = evidence.cut_error_at.replace(now)
                && now < previous + CUT_FAILURE_PERIOD
            {
                // A file system that has stopped also fails to sync, but the probe tells that.
                let unusable = Unusable {
                    fault: Fault::Disk,
                    message: format!("it cannot be synced or read: {error}"),
                };
                evidence.failed_cut = Some((now, unusable));
            }
        });
    }

    /// Fails if a cut would send the holes that a truncation has left.
    pub(crate) fn require_whole_file(&self, name: &str) -> io::Result<()> {
        if self.update(name, |evidence| evidence.was_truncated) {
            return Err(io::Error::other(format!(
                "the file of {name} was truncated"
            )));
        }
        Ok(())
    }

    /// Forgets a volume that is unstaged.
    pub(super) fn forget(&self, name: &str) {
        self.volumes.lock().remove(name);
    }

    /// Forgets the volumes that are neither staged nor probed.
    pub(crate) fn retain(&self, is_probed: &dyn Fn(&str) -> bool) {
        let mut volumes = self.volumes.lock();
        volumes.retain(|name, evidence| evidence.is_staged || is_probed(name));
    }

    /// Probes a volume, and weighs all evidence. `is_published` means that a pod has the volume,
    /// possibly from an earlier agent. Blocks for as long as the disk does.
    pub(crate) fn probe(
        &self,
        node_dir: &Path,
        name: &str,
        is_published: bool,
    ) -> io::Result<Probe> {
        let probe_once = || {
            let mount = self.update(name, |evidence| evidence.writable_mount.clone());
            probe::probe(node_dir, name, mount.as_deref())
        };
        // Copy the evidence first, so that the probe can explain the errors that it contains.
        let earlier = self.update(name, |evidence| evidence.clone());
        let mut failure = probe_once()?;
        if failure.is_some() {
            std::thread::sleep(CONFIRMATION_DELAY);
            failure = probe_once()?;
        }

        // Without this directory, the disk of the volumes may not be mounted yet.
        let dir = loop_volume::directory(node_dir);
        let is_in_use = is_published || earlier.is_staged;
        if matches!(failure, Some(Failure::Missing))
            && !is_in_use
            && !dir.join(REPLICAS_DIR).try_exists()?
        {
            failure = None;
        }

        let failure = self.update(name, |evidence| evidence.confirm(failure, is_in_use));
        let is_full = || machine::disk(&dir).is_some_and(|disk| disk.available < FULL_DISK_BYTES);
        let unusable = match &failure {
            None | Some(Failure::Stopped) if is_full() => None,
            None => earlier.failed_use(),
            Some(failure) => Some(describe(failure)),
        };
        Ok(Probe {
            is_in_use,
            unusable,
        })
    }

    fn update<T>(&self, name: &str, work: impl FnOnce(&mut Evidence) -> T) -> T {
        work(self.volumes.lock().entry(name.to_owned()).or_default())
    }
}

// === impl Evidence ===

impl Evidence {
    /// Returns the failure that counts, given the result of a probe.
    fn confirm(&mut self, failure: Option<Failure>, is_in_use: bool) -> Option<Failure> {
        if matches!(failure, Some(Failure::Missing)) {
            let since = self.missing_since.get_or_insert_with(Instant::now);
            if !is_in_use && since.elapsed() < REPLACEMENT_TIMEOUT {
                return None;
            }
            return failure;
        }

        self.missing_since = None;
        self.was_truncated &= is_in_use;
        self.was_truncated |= matches!(failure, Some(Failure::Truncated));
        if self.was_truncated {
            return Some(Failure::Truncated);
        }
        failure
    }

    /// Returns what a recent mount or cut has found.
    fn failed_use(self) -> Option<Unusable> {
        // If the file cannot be inspected, the next probe reports that.
        if let Some(mount) = self.failed_mount
            && mount.at.elapsed() < MOUNT_FAILURE_PERIOD
            && fs::metadata(&mount.path).is_ok_and(|metadata| metadata.ino() == mount.inode)
        {
            return Some(Unusable {
                fault: Fault::FileSystem,
                message: mount.message,
            });
        }

        match self.failed_cut {
            Some((at, unusable)) if at.elapsed() < CUT_FAILURE_PERIOD => Some(unusable),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::libc::{EIO, ENOSPC};
    use volume_store::loop_volume::Content;

    use super::*;

    #[test]
    fn missing_file_counts_at_once_only_while_a_pod_has_it() {
        let dir = tempfile::tempdir().unwrap();
        for is_published in [false, true] {
            let probe = Monitor::default().probe(dir.path(), "v", is_published);
            assert_eq!(probe.unwrap().unusable.is_some(), is_published);
        }
    }

    #[test]
    fn only_repeated_errors_of_the_disk_count() {
        let dir = tempfile::tempdir().unwrap();
        let volume = LoopVolume::new(dir.path(), "v", Content::Block).unwrap();
        fs::create_dir(loop_volume::directory(dir.path())).unwrap();
        fs::write(volume.path(), [0; 4096]).unwrap();

        let monitor = Monitor::default();
        let results = [Some(ENOSPC), Some(ENOSPC), Some(EIO), Some(EIO), None].map(|code| {
            monitor.record_cut("v", code.map(io::Error::from_raw_os_error).as_ref());
            let probe = monitor.probe(dir.path(), "v", true).unwrap();
            probe.unusable.is_some()
        });
        assert_eq!(results, [false, false, false, true, false]);
    }
}
