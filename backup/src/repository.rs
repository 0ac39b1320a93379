//! Backups in a restic repository.
//!
//! A backup is one snapshot of `/cluster`, with the state of the store and a [`Manifest`], and one
//! snapshot of `/volumes/NAME` for each volume and of `/images/NAMESPACE/NAME` for each Image.

mod archive;
mod check;
mod images;
mod prune;
#[cfg(test)]
mod tests;
mod verify;

use std::io::{Cursor, Write};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use backup_core::catalog::{self, Wanted};
use backup_core::manifest::{Manifest, VolumeBackup};
use bytes::Bytes;
use jiff::Timestamp;
use rustic_core::repofile::{Node, SnapshotFile};
use rustic_core::{
    ConfigOptions, Credentials, IndexedFullStatus, KeyOptions, LsOptions, OpenStatus,
    RepositoryBackends, RepositoryOptions, RusticError, TreeId,
};
use transfer::{Entry, FileType, Upload};

pub use self::check::Check;
pub(crate) use self::images::StoredImage;
use crate::storage::{Backend, Location};
use crate::target::Target;
use crate::tree::to_entry;
pub(crate) use archive::{Archived, Files};
pub use verify::Damage;
pub(crate) use verify::Verifier;

/// Advice after errors that a damaged file may have caused.
pub(crate) const REPAIR_ADVICE: &str =
    "if a file is damaged or missing, see `orlop backup verify` and `restic repair`";

const CLUSTER_DIR: &str = "/cluster";
const STATE_FILE: &str = "cluster.backup";
const MANIFEST_FILE: &str = "volumes.json";
const VOLUMES_DIR: &str = "/volumes";
/// Host name of all snapshots of Orlop. Other snapshots in the repository are never read or
/// deleted.
const HOST: &str = "orlop";

/// Function that gets each file of a volume in a backup.
type Visitor<'a> = &'a mut dyn FnMut(&Entry, &Node) -> Result<()>;

/// Purpose for which a repository is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Only reads. Any number of processes can do so.
    Read,
    /// Like `Read`, without a lock, so that nothing is written. A read fails if another process
    /// frees its data meanwhile.
    ReadUnlocked,
    /// Creates or deletes backups. Other writers wait.
    Write,
    /// Like `Write`, and creates the repository unless it exists.
    Create,
}

/// Open repository. It is locked until it is dropped.
pub struct Repository {
    backend: Arc<Backend>,
    key: String,
    /// Shows a line to the user.
    report: fn(&str),
    inner: rustic_core::Repository<IndexedFullStatus>,
    /// Snapshots of Orlop whose data is in the index, oldest first.
    snapshots: Vec<SnapshotFile>,
    /// IDs of the backups that unfinished restores need. Retention keeps them.
    pub(crate) needed_by_restores: Vec<String>,
}

/// Complete backup of a cluster.
pub struct Backup {
    /// Short ID of its snapshot of `/cluster`.
    pub id: String,
    /// Time at which it was started.
    pub time: Timestamp,
    /// Volumes and images of the backup.
    pub manifest: Manifest,
    snapshot: SnapshotFile,
}

/// Backups of all clusters in a repository.
#[derive(Default)]
pub struct Catalog {
    /// Backups in the order of their creation, whatever their times are.
    pub backups: Vec<Backup>,
    /// Backups whose manifest cannot be read.
    pub unreadable: Vec<Damage>,
}

/// Converts an error of rustic_core, whose own text has many lines.
#[expect(clippy::boxed_local, reason = "rustic_core returns boxed errors")]
fn from_rustic(error: Box<RusticError>) -> anyhow::Error {
    let text = error.display_log();
    let text = text.strip_prefix("Error: ").unwrap_or(&text);
    anyhow!("{}", text.split(" (kind: ").next().unwrap_or(text))
}

/// Returns a handle for the repository in a backend, without reading its key or its index.
fn unopened_repository(backend: &Arc<Backend>) -> Result<rustic_core::Repository<()>> {
    let backends = RepositoryBackends::new(backend.clone(), None);
    rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends)
        .map_err(from_rustic)
}

fn is_initialized(backend: &Arc<Backend>) -> Result<bool> {
    Ok(unopened_repository(backend)?
        .config_id()
        .map_err(from_rustic)?
        .is_some())
}

/// Opens an existing repository, and decrypts its master key with the password `key`.
fn open_with_key(backend: &Arc<Backend>, key: &str) -> Result<rustic_core::Repository<OpenStatus>> {
    unopened_repository(backend)?
        .open(&Credentials::password(key))
        .map_err(|error| {
            if error.is_incorrect_password() {
                anyhow!("wrong key; name that of the repository with --key-file or --recovery-file")
            } else {
                from_rustic(error)
            }
        })
}

/// Reads the index and the snapshots of Orlop. The snapshots are sorted with the oldest first.
fn load(
    opened: rustic_core::Repository<OpenStatus>,
) -> Result<(
    rustic_core::Repository<IndexedFullStatus>,
    Vec<SnapshotFile>,
)> {
    // The index is read last, so that it has the data of all these snapshots.
    let damaged = |error| anyhow!("{}; {REPAIR_ADVICE}", from_rustic(error));
    let mut snapshots = opened
        .get_matching_snapshots(|snapshot| snapshot.hostname == HOST)
        .map_err(damaged)?;
    snapshots.sort_by_key(position);
    Ok((opened.to_indexed().map_err(damaged)?, snapshots))
}

fn has_id(snapshot: &SnapshotFile, id: &str) -> bool {
    snapshot.id.to_string() == id || *snapshot.id.to_hex() == *id
}

fn volume_path(volume: &str) -> String {
    format!("{VOLUMES_DIR}/{volume}")
}

/// Returns the position of a snapshot in the order of creation.
///
/// The position is normally the time of the snapshot, whose label is then empty. If the clock was
/// set back since the previous snapshot, the label contains a later position.
fn position(snapshot: &SnapshotFile) -> Timestamp {
    snapshot
        .label
        .parse()
        .unwrap_or_else(|_| snapshot.time.timestamp())
}

fn tree_of(snapshot: &SnapshotFile) -> String {
    snapshot.tree.to_hex().to_string()
}

// === impl Backup ===

impl Backup {
    /// Returns the short ID of its cluster.
    pub fn cluster(&self) -> &str {
        self.manifest.cluster.short()
    }
}

// === impl Catalog ===

impl Catalog {
    pub(crate) fn manifests(&self) -> Vec<&Manifest> {
        self.backups.iter().map(|backup| &backup.manifest).collect()
    }
}

// === impl Repository ===

impl Repository {
    /// Opens a repository, and waits for its lock. `report` shows progress to the user.
    ///
    /// # Errors
    /// When the repository cannot be reached or read, does not exist, or has another password.
    pub fn open(target: &Target, mode: Mode, report: fn(&str)) -> Result<Self> {
        let Target {
            location,
            key,
            credentials,
            is_read_only,
        } = target;
        let open = || -> Result<Self> {
            if matches!(mode, Mode::Write | Mode::Create) {
                target.require_writable()?;
            }

            let backend = location.open(credentials)?;
            ensure!(
                mode == Mode::Create || is_initialized(&backend)?,
                "it does not exist"
            );

            match mode {
                Mode::ReadUnlocked => {}
                Mode::Read if *is_read_only => {}
                Mode::Read => backend.lock_for_reading(report)?,
                Mode::Write | Mode::Create => backend.lock_for_writing(report)?,
            }

            let opened = if mode == Mode::Create && !is_initialized(&backend)? {
                let password = Credentials::password(key.as_str());
                unopened_repository(&backend)?
                    .init(&password, &KeyOptions::default(), &ConfigOptions::default())
                    .map_err(from_rustic)?
            } else {
                open_with_key(&backend, key)?
            };
            let (inner, snapshots) = load(opened)?;
            Ok(Self {
                backend,
                key: key.clone(),
                report,
                inner,
                snapshots,
                needed_by_restores: Vec::new(),
            })
        };
        open().with_context(|| format!("cannot open repository {location}"))
    }

    /// Returns whether there is a repository at a location.
    ///
    /// # Errors
    /// When the location cannot be reached.
    pub fn exists(location: &Location) -> Result<bool> {
        let exists = location
            .open(&Default::default())
            .and_then(|backend| is_initialized(&backend));
        exists.with_context(|| format!("cannot open repository {location}"))
    }

    /// Returns the key of the repository. The same key encrypts the state of the store in each
    /// backup.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Reads snapshots and index again, so that they contain what was written since.
    pub(crate) fn reload(&mut self) -> Result<()> {
        let opened =
            unopened_repository(&self.backend)?.open(&Credentials::Masterkey(self.inner.key()));
        (self.inner, self.snapshots) = load(opened.map_err(from_rustic)?)?;
        Ok(())
    }

    /// Fails if the storage has refused a write, for example because it is full.
    pub(crate) fn check_writes(&self) -> Result<()> {
        match self.backend.write_error() {
            Some(error) => Err(anyhow!(error)),
            None => Ok(()),
        }
    }

    /// Returns all backups.
    pub fn catalog(&self) -> Catalog {
        let mut catalog = Catalog::default();
        for snapshot in self.snapshots_of(CLUSTER_DIR) {
            match self.read_backup(snapshot) {
                Ok(backup) => catalog.backups.push(backup),
                Err(error) => catalog
                    .unreadable
                    .push(Damage::new(snapshot.id.to_string(), &error)),
            }
        }
        catalog
    }

    /// Returns the backup with this ID. Without an ID, returns the newest backup that fits
    /// `wanted`.
    ///
    /// # Errors
    /// When there is no such backup, its manifest cannot be read, or the user has to choose one.
    pub fn find(&self, id: Option<&str>, wanted: Wanted) -> Result<Backup> {
        if let Some(id) = id {
            return self
                .read_backup(self.snapshot_with(id)?)
                .with_context(|| format!("cannot read backup {id}"));
        }

        const ADVICE: &str = "choose one with --backup; see `orlop backup list`";
        let mut listing = self.catalog();
        let index =
            catalog::newest(&listing.manifests(), wanted).map_err(|error| match &error {
                catalog::NewestError::Empty if listing.unreadable.is_empty() => anyhow!("{error}"),
                catalog::NewestError::Empty => anyhow!("no backup can be read; {REPAIR_ADVICE}"),
                catalog::NewestError::SeveralClusters(newest) => {
                    let describe = |backup: &Backup| {
                        format!(
                            "{} of cluster {} ({:.0})",
                            backup.id,
                            backup.cluster(),
                            backup.time
                        )
                    };
                    let newest: Vec<_> = newest
                        .iter()
                        .map(|index| describe(&listing.backups[*index]))
                        .collect();
                    anyhow!(
                        "{error}, and the newest of each are {}; {ADVICE}",
                        newest.join(", ")
                    )
                }
            })?;
        let backup = listing.backups.swap_remove(index);

        // If a later backup is unreadable, the user must decide whether an older backup will do.
        let later = self
            .snapshots_of(CLUSTER_DIR)
            .skip_while(|snapshot| snapshot.id != backup.snapshot.id);
        let mut damaged = later.filter_map(|snapshot| {
            listing
                .unreadable
                .iter()
                .find(|damage| has_id(snapshot, &damage.backup))
        });
        match damaged.next() {
            Some(damage) => bail!("{damage}. Backup {} is older; {ADVICE}", backup.id),
            None => Ok(backup),
        }
    }

    /// Writes the state of the store in a backup, in the format of a backup file.
    ///
    /// # Errors
    /// When the state cannot be read, or `output` cannot be written.
    pub fn read_state(&self, backup: &Backup, output: &mut dyn Write) -> Result<()> {
        let file = self.node(backup.snapshot.tree, &format!("{CLUSTER_DIR}/{STATE_FILE}"))?;
        self.dump(&file, output)
    }

    /// Completes a backup that was started at `time`, and returns it.
    pub(crate) fn write_backup(
        &self,
        state: Bytes,
        manifest: Manifest,
        time: Timestamp,
    ) -> Result<Backup> {
        let manifest_json = Bytes::from(serde_json::to_vec_pretty(&manifest)?);
        let entry = |name: &str, file_type: FileType, size: usize| Entry {
            path: name.as_bytes().to_vec(),
            mode: file_type.as_raw_mode() | 0o700,
            size: size as u64,
            mtime: (time.as_second(), time.subsec_nanosecond()),
            ..Entry::default()
        };
        let entries = vec![
            entry("", FileType::Directory, 0),
            entry(STATE_FILE, FileType::RegularFile, state.len()),
            entry(MANIFEST_FILE, FileType::RegularFile, manifest_json.len()),
        ];
        let contents = [Bytes::new(), state, manifest_json];
        let files = Files {
            entries,
            open: Box::new(move |index| Box::new(Cursor::new(contents[index].clone()))),
        };

        // Without the lock, another process may have pruned the data that the manifest refers to.
        self.backend.check_lock()?;
        let archived = self.archive(CLUSTER_DIR, None, time, files)?;
        anyhow::ensure!(
            archived.is_complete,
            "cannot write the state of the cluster"
        );
        self.backend.check_lock()?;

        let snapshot = archived.snapshot;
        Ok(Backup {
            id: snapshot.id.to_string(),
            time,
            manifest,
            snapshot,
        })
    }

    /// Calls `visit` with the root directory of a volume, and with everything below it.
    pub(crate) fn walk_volume(
        &self,
        volume: &str,
        data: &VolumeBackup,
        visit: Visitor,
    ) -> Result<()> {
        let root = self.node(
            data.tree.parse().map_err(from_rustic)?,
            &volume_path(volume),
        )?;
        visit(&to_entry(Path::new(""), &root), &root)?;

        let options = LsOptions::default().recursive(true);
        for file in self.inner.ls(&root, &options).map_err(from_rustic)? {
            let (path, node) = file.map_err(from_rustic)?;
            visit(&to_entry(&path, &node), &node)?;
        }
        Ok(())
    }

    /// Sends the files of a volume to a node.
    pub(crate) fn read_volume(
        &self,
        volume: &str,
        data: &VolumeBackup,
        upload: &mut Upload,
    ) -> Result<()> {
        self.walk_volume(volume, data, &mut |entry, node| {
            let needs_content = upload.add(entry)? && !node.is_dir();
            if needs_content && let Err(error) = self.dump(node, upload) {
                // If the receiving node has failed, its error is more exact.
                upload.flush()?;
                return Err(error);
            }
            Ok(())
        })
    }

    fn delete<'a>(&self, snapshots: impl Iterator<Item = &'a SnapshotFile>) -> Result<()> {
        let ids: Vec<_> = snapshots.map(|snapshot| snapshot.id).collect();
        self.inner.delete_snapshots(&ids).map_err(from_rustic)
    }

    fn snapshots_of(&self, path: &str) -> impl Iterator<Item = &SnapshotFile> {
        self.snapshots
            .iter()
            .filter(move |snapshot| snapshot.paths.contains(path))
    }

    fn snapshot_with(&self, id: &str) -> Result<&SnapshotFile> {
        self.snapshots_of(CLUSTER_DIR)
            .find(|snapshot| has_id(snapshot, id))
            .with_context(|| format!("there is no backup {id}; see `orlop backup list`"))
    }

    fn read_backup(&self, snapshot: &SnapshotFile) -> Result<Backup> {
        let mut data = Vec::new();
        self.dump(
            &self.node(snapshot.tree, &format!("{CLUSTER_DIR}/{MANIFEST_FILE}"))?,
            &mut data,
        )?;
        let manifest = serde_json::from_slice(&data)?;
        let id = snapshot.id.to_string();
        let time = snapshot.time.timestamp();
        Ok(Backup {
            id,
            time,
            manifest,
            snapshot: snapshot.clone(),
        })
    }

    /// Returns the file or directory at `path` in a tree. restic calls these entries nodes.
    fn node(&self, tree: TreeId, path: &str) -> Result<Node> {
        self.inner
            .node_from_path(tree, Path::new(path))
            .map_err(from_rustic)
    }

    /// Writes the content of a file to `output`.
    fn dump(&self, node: &Node, mut output: &mut dyn Write) -> Result<()> {
        self.inner.dump(node, &mut output).map_err(from_rustic)
    }
}
