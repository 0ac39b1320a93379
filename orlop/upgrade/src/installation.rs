//! Files of an upgrade on one host. Each change is atomic and synced.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use atomic_file::{Access, Durability};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use upgrade_core::api::{Phase, Progress};
use upgrade_core::host::{self, CommitStep, Start};

/// Executable of this process, even if its file was replaced.
pub(crate) const RUNNING: &str = "/proc/self/exe";
/// Directory in the data directory.
const DIR: &str = "upgrade";
/// Copy of the cluster version, which can be read without opening the store.
const VERSION_FILE: &str = "cluster-version";
/// Unit in which free space is reported. Each change of a report is a write to the store.
const SPACE_UNIT: u64 = 64 << 20;
/// Free space above which no change is reported. It is enough for the largest binary.
const AMPLE_SPACE: u64 = 3 * upgrade_core::api::MAX_BINARY_BYTES;

/// Kind of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// `orlop server`.
    Server,
    /// The agent that a server starts. It is upgraded with the server.
    ServerAgent,
    /// `orlop agent`.
    Agent,
}

/// State of the last rollout on this host. The next version must be able to read it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Marker {
    pub(crate) progress: Progress,
    /// Digest of the new binary.
    pub(crate) digest: String,
    /// Processes that must become healthy in the trial.
    pub(crate) processes: Vec<Role>,
}

/// Paths of a server or an agent.
#[derive(Clone, Debug)]
pub(crate) struct Installation {
    dir: PathBuf,
    /// Name of the command, which keeps a server and a separate agent on one host apart.
    command: &'static str,
    /// Binary that the host starts.
    pub(crate) installed: PathBuf,
}

/// Returns the directory with the binaries that a server hands to other hosts.
pub fn binaries_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(DIR).join("binaries")
}

/// Checks that this binary can use the store of a cluster with this version.
///
/// # Errors
/// If the cluster version is higher than the binary's protocol version.
pub fn check_cluster_version(cluster: u32) -> Result<()> {
    let own = version::own();
    ensure!(
        cluster <= own.protocol,
        "the data has cluster version {cluster}, but this binary ({}) has protocol version {}; install the newer binary again, or restore a backup from before the upgrade into an empty data directory",
        own.release,
        own.protocol
    );
    Ok(())
}

/// Like [`check_cluster_version`], with the last version that the server of a data directory has seen.
///
/// # Errors
/// If it is too high.
pub fn check_data_dir(data_dir: &Path) -> Result<()> {
    check_cluster_version(recorded_version(&data_dir.join(DIR)))
}

/// Removes the cluster version that an earlier cluster has left in a data directory.
///
/// # Errors
/// If the file exists, and cannot be removed.
pub fn forget_cluster_version(data_dir: &Path) -> Result<()> {
    let path = data_dir.join(DIR).join(VERSION_FILE);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| atomic_file::sync_dir(&data_dir.join(DIR)))
            .with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Returns 0 without a readable file. The version in the store is checked too.
fn recorded_version(dir: &Path) -> u32 {
    let path = dir.join(VERSION_FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return 0,
        Err(error) => {
            tracing::warn!(%error, ?path, "cannot read the cluster version; ignoring the file");
            return 0;
        }
    };

    text.trim().parse::<u32>().unwrap_or_else(|error| {
        tracing::warn!(%error, ?path, "invalid cluster version; ignoring the file");
        0
    })
}

/// Whether a file can be read, and has this SHA-256 digest.
pub(crate) fn has_digest(path: &Path, digest: &str) -> bool {
    let mut hash = Sha256::new();
    if let Err(error) = File::open(path).and_then(|mut file| io::copy(&mut file, &mut hash)) {
        tracing::debug!(%error, ?path, "cannot hash a binary; treating it as different");
        return false;
    }
    hex::encode(hash.finalize()) == digest
}

// === impl Installation ===

impl Installation {
    /// Returns the paths of this process.
    pub(crate) fn new(data_dir: &Path, role: Role) -> Result<Installation> {
        let running = std::env::current_exe().context("cannot find this program")?;
        // The kernel adds this suffix when the file was replaced.
        let replaced = running
            .to_str()
            .and_then(|path| path.strip_suffix(" (deleted)"))
            .map(PathBuf::from);
        let command = if role == Role::Agent {
            "agent"
        } else {
            "server"
        };
        Ok(Installation {
            dir: data_dir.join(DIR),
            command,
            installed: replaced.unwrap_or(running),
        })
    }

    /// Returns the path of the new binary. It is on the file system of the installed one, so that a rename replaces that.
    pub(crate) fn candidate(&self) -> PathBuf {
        // The file name becomes the name of the process.
        self.installed
            .with_file_name(format!(".orlop-{}-upgrade", self.command))
            .join("orlop")
    }

    /// Returns the free space of the fuller one of the file systems of the data and of the binary.
    pub(crate) fn available_bytes(&self) -> Option<u64> {
        let free = |path: &Path| {
            let disk = rustix::fs::statvfs(path)
                .inspect_err(|error| {
                    tracing::debug!(%error, ?path, "cannot read the free space; skipping the disk");
                })
                .ok()
                .filter(|disk| disk.f_blocks > 0)?;
            Some(disk.f_bavail.saturating_mul(disk.f_frsize))
        };
        let least = [&self.dir, &self.installed]
            .into_iter()
            .filter_map(|path| free(path.parent()?))
            .min()?;
        Some(least.min(AMPLE_SPACE) / SPACE_UNIT * SPACE_UNIT)
    }

    /// Returns the download directory. An agent deletes its downloads, so it must not use the
    /// directory of a server.
    pub(crate) fn binaries(&self) -> PathBuf {
        self.dir.join(if self.command == "agent" {
            "agent-binaries"
        } else {
            "binaries"
        })
    }

    /// Returns the lock that the watcher holds during a trial.
    pub(crate) fn lock(&self) -> PathBuf {
        self.dir.join(format!("{}.lock", self.command))
    }

    /// Returns the file that a process creates when it has passed its trial.
    pub(crate) fn health_file(&self, role: Role) -> PathBuf {
        self.dir.join(format!("healthy-{role:?}"))
    }

    fn marker_file(&self) -> PathBuf {
        self.dir.join(format!("{}.json", self.command))
    }

    pub(crate) fn marker(&self) -> Result<Option<Marker>> {
        let path = self.marker_file();
        let read = || match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => anyhow::Ok(None),
            content => Ok(Some(serde_json::from_slice(&content?)?)),
        };
        read().with_context(|| format!("cannot read {}", path.display()))
    }

    /// Saves a marker with another phase.
    pub(crate) fn record(&self, marker: &Marker, phase: Phase) -> Result<()> {
        let is_over = matches!(phase, Phase::Done | Phase::Failed(_));
        let mut marker = marker.clone();
        marker.progress.phase = phase;
        let path = self.marker_file();
        let content = serde_json::to_vec(&marker)?;
        if !is_over {
            return self.write(&path, &content);
        }
        // The candidate must exist until the result is saved: without it, a trial counts as passed.
        if let Err(error) = self.write(&path, &content) {
            tracing::warn!("{error:#}; truncating the staged binary and retrying");
            // Makes space on a full disk. If that fails, the second write reports the cause.
            let _ = File::options()
                .write(true)
                .truncate(true)
                .open(self.candidate());
            self.write(&path, &content)?;
        }
        self.remove_candidate();
        Ok(())
    }

    /// Whether the candidate was renamed, and is `binary`. The digest alone does not show that a trial was passed: a
    /// package manager, or another process on this host, may have installed the same binary.
    pub(crate) fn is_replaced(&self, marker: &Marker, binary: &Path) -> bool {
        matches!(self.candidate().try_exists(), Ok(false)) && has_digest(binary, &marker.digest)
    }

    pub(crate) fn record_cluster_version(&self, version: u32) -> Result<()> {
        if recorded_version(&self.dir) >= version {
            return Ok(());
        }
        self.write(
            &self.dir.join(VERSION_FILE),
            format!("{version}\n").as_bytes(),
        )
    }

    fn write(&self, path: &Path, content: &[u8]) -> Result<()> {
        let write = || {
            fs::create_dir_all(&self.dir)?;
            self.dir.parent().map_or(Ok(()), atomic_file::sync_dir)?;
            atomic_file::write(path, content, Access::Owner, Durability::Synced)
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    fn remove_candidate(&self) {
        // It is usually missing. A leftover only takes space, until the next upgrade.
        let candidate = self.candidate();
        if let Some(dir) = candidate.parent()
            && let Err(error) = fs::remove_dir_all(dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, ?dir, "cannot remove the staged binary; leaving it");
        }
    }

    /// Copies a binary next to the installed one.
    pub(crate) fn stage(&self, source: &Path) -> Result<()> {
        let candidate = self.candidate();
        self.remove_candidate();
        let copy = || {
            candidate.parent().map_or(Ok(()), fs::create_dir)?;
            fs::copy(source, &candidate)?;
            fs::set_permissions(&candidate, fs::Permissions::from_mode(0o755))?;
            File::open(&candidate)?.sync_all()?;
            candidate
                .ancestors()
                .skip(1)
                .take(2)
                .try_for_each(atomic_file::sync_dir)
        };
        copy().with_context(|| format!("cannot write {}", candidate.display()))
    }

    pub(crate) fn commit_step(&self, marker: &Marker, step: CommitStep) -> Result<()> {
        match step {
            CommitStep::Replace => fs::rename(self.candidate(), &self.installed)
                .and_then(|()| {
                    self.installed
                        .parent()
                        .map_or(Ok(()), atomic_file::sync_dir)
                })
                .with_context(|| format!("cannot replace {}", self.installed.display())),
            CommitStep::RecordDone => self.record(marker, Phase::Done),
        }
    }

    /// Obeys the marker at the start of a process whose executable is `running`. Returns whether a trial begins.
    pub(crate) fn resume(&self, marker: &Marker, running: &Path) -> Result<bool> {
        match host::on_start(&marker.progress.phase, || self.is_replaced(marker, running)) {
            Start::Run => Ok(false),
            Start::Record(phase) => self.record(marker, phase).map(|()| false),
            Start::Try => {
                for role in &marker.processes {
                    let path = self.health_file(*role);
                    if path.exists() {
                        fs::remove_file(&path)
                            .with_context(|| format!("cannot remove {}", path.display()))?;
                    }
                }
                self.record(marker, Phase::Trying).map(|()| true)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the first steps of an upgrade, and then starts the host twice. Returns its binary and its phase.
    fn crash_after(steps: usize) -> (String, Phase) {
        let folder = tempfile::tempdir().unwrap();
        let installed = folder.path().join("orlop");
        let download = folder.path().join("download");
        fs::write(&installed, "old").unwrap();
        fs::write(&download, "new").unwrap();
        let host = Installation {
            dir: folder.path().join(DIR),
            command: "agent",
            installed,
        };
        let progress = Progress {
            rollout: "1".to_owned(),
            phase: Phase::Downloading(None),
        };
        let marker = Marker {
            progress,
            digest: hex::encode(Sha256::digest("new")),
            processes: vec![Role::Agent],
        };
        host.record(&marker, Phase::Downloading(None)).unwrap();
        let start = || {
            host.resume(&host.marker().unwrap().unwrap(), &host.installed)
                .unwrap()
        };
        let all: [&dyn Fn() -> Result<()>; 6] = [
            &|| host.stage(&download),
            &|| host.record(&marker, Phase::Prepared),
            &|| host.record(&marker, Phase::Restarting),
            &|| start().then_some(()).context("no trial"),
            &|| host.commit_step(&marker, host::COMMIT[0]),
            &|| host.commit_step(&marker, host::COMMIT[1]),
        ];
        all[..steps].iter().for_each(|step| step().unwrap());
        assert_eq!(
            [start(), start()],
            [steps == 3, false],
            "a binary is tried once"
        );
        (
            fs::read_to_string(&host.installed).unwrap(),
            host.marker().unwrap().unwrap().progress.phase,
        )
    }

    #[test]
    fn marker_and_binary_agree_after_a_crash_at_any_step() {
        for steps in 0..=6 {
            let (binary, phase) = crash_after(steps);
            let is_expected = match steps {
                0 | 1 => phase == Phase::Downloading(None),
                2 => phase == Phase::Prepared,
                3 | 4 => matches!(phase, Phase::Failed(_)),
                _ => phase == Phase::Done,
            };
            assert!(is_expected, "{steps}: {phase:?}");
            assert_eq!(binary == "new", phase == Phase::Done, "{steps}");
        }
    }

    #[test]
    fn data_of_a_newer_cluster_version_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let host = Installation::new(folder.path(), Role::Server).unwrap();
        let own = version::own().protocol;
        for (recorded, is_usable) in [(0, true), (own, true), (own + 1, false), (own, false)] {
            host.record_cluster_version(recorded).unwrap();
            assert_eq!(
                check_data_dir(folder.path()).is_ok(),
                is_usable,
                "{recorded}"
            );
        }
        forget_cluster_version(folder.path()).unwrap();
        check_data_dir(folder.path()).unwrap();
    }

    #[test]
    fn binary_that_was_installed_by_others_has_not_passed_its_trial() {
        let folder = tempfile::tempdir().unwrap();
        let installed = folder.path().join("orlop");
        fs::write(&installed, "new").unwrap();
        let host = Installation {
            dir: folder.path().join(DIR),
            command: "agent",
            installed,
        };
        let progress = Progress {
            rollout: "1".to_owned(),
            phase: Phase::Trying,
        };
        let marker = Marker {
            progress,
            digest: hex::encode(Sha256::digest("new")),
            processes: Vec::new(),
        };
        host.stage(&host.installed).unwrap();

        // A failure that cannot be saved must not look like a success at the next start.
        fs::write(&host.dir, "not a directory").unwrap();
        assert!(host.record(&marker, Phase::Failed(String::new())).is_err());
        fs::remove_file(&host.dir).unwrap();

        assert!(!host.resume(&marker, &host.installed).unwrap());
        assert!(matches!(
            host.marker().unwrap().unwrap().progress.phase,
            Phase::Failed(_)
        ));
        assert!(!host.candidate().exists());
    }

    #[test]
    fn agent_does_not_download_into_the_directory_of_a_server() {
        let data_dir = Path::new("/data");
        let binaries = |role| Installation::new(data_dir, role).unwrap().binaries();
        assert_eq!(binaries(Role::Server), binaries_dir(data_dir));
        assert_ne!(binaries(Role::Agent), binaries_dir(data_dir));
    }
}
