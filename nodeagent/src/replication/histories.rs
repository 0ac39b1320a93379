//! Keeps the [`History`] of each replicated volume, in memory and in one file.
//!
//! No data depends on that file. Without it, the schedule of the checks begins again, and the
//! checks find unrepaired damage again. So a failure to read or write it is only logged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use atomic_file::{Access, Durability, ignore_not_found};
use jiff::Timestamp;
use nodeagent_core::replication::assignments::Assignments;
use nodeagent_core::replication::check_rate::CheckRate;
use nodeagent_core::replication::integrity::History;
use parking_lot::Mutex;

/// Name of the file in the node's state directory.
const FILE: &str = "volume-integrity.json";
/// Time after which a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Histories of the volumes of a node.
pub(super) struct Histories {
    path: PathBuf,
    /// Histories by the name of the volume.
    volumes: Mutex<BTreeMap<String, History>>,
    on_disk: Mutex<OnDisk>,
    /// Rate limiter that the checks of all volumes share.
    pub(super) check_rate: Mutex<CheckRate>,
}

struct OnDisk {
    volumes: BTreeMap<String, History>,
    /// Time of the last write that failed.
    failed_at: Option<Instant>,
}

fn read(path: &Path) -> io::Result<BTreeMap<String, History>> {
    match atomic_file::if_exists(fs::read(path))? {
        Some(content) => Ok(serde_json::from_slice(&content)?),
        None => Ok(BTreeMap::new()),
    }
}

fn write(path: &Path, volumes: &BTreeMap<String, History>) -> io::Result<()> {
    if volumes.is_empty() {
        return ignore_not_found(fs::remove_file(path));
    }
    let content = serde_json::to_vec(volumes)?;
    atomic_file::write(path, &content, Access::Owner, Durability::Synced)
}

impl Histories {
    /// Reads what an earlier agent has saved.
    pub(super) fn load(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let volumes = read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, ?path, "cannot read the results of checks; checking again");
            BTreeMap::new()
        });
        Self {
            path,
            volumes: Mutex::new(volumes.clone()),
            on_disk: Mutex::new(OnDisk {
                volumes,
                failed_at: None,
            }),
            check_rate: Mutex::default(),
        }
    }

    /// Keeps a history for each assigned volume, and tells it the roles.
    pub(super) fn follow(&self, assignments: &Assignments) {
        let now = Timestamp::now();
        let mut volumes = self.volumes.lock();
        if !assignments.is_unknown {
            volumes.retain(|name, _| assignments.volumes.contains_key(name));
        }
        for (name, state) in &assignments.volumes {
            let history = volumes.entry(name.clone()).or_default();
            history.handle_record(state.record(), now);
        }
    }

    /// Runs `work` with the history of a volume. Other threads wait meanwhile.
    pub(super) fn with<T>(&self, name: &str, work: impl FnOnce(&mut History) -> T) -> T {
        work(self.volumes.lock().entry(name.to_owned()).or_default())
    }

    /// Writes the histories if they have changed. Blocks.
    pub(super) fn save(&self) {
        let mut on_disk = self.on_disk.lock();
        let has_just_failed = on_disk
            .failed_at
            .is_some_and(|time| time.elapsed() < RETRY_INTERVAL);
        if has_just_failed || on_disk.volumes == *self.volumes.lock() {
            return;
        }

        let volumes = self.volumes.lock().clone();
        match write(&self.path, &volumes) {
            Ok(()) => on_disk.volumes = volumes,
            Err(error) => {
                tracing::warn!(%error, "cannot save the results of checks, will retry");
                on_disk.failed_at = Some(Instant::now());
            }
        }
    }
}
