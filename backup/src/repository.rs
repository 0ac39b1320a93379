//! Backups in a restic repository.
//!
//! A backup is one snapshot of `/cluster`, with the state of the store and a [`Manifest`], and one snapshot of
//! `/volumes/NAME` for each volume and of `/images/NAMESPACE/NAME` for each Image.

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
/// Host name of all snapshots of Orlop. Other snapshots in the repository are never read or deleted.
const HOST: &str = "orlop";

/// Function that gets each file of a volume in a backup.
type Visitor<'a> = &'a mut dyn FnMut(&Entry, &Node) -> Result<()>;

/// Purpose for which a repository is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Only reads. Any number of processes can do so.
    Read,
    /// Like `Read`, without a lock, so that nothing is written. A read fails if another process frees its data meanwhile.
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
    /// Its volumes and images.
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
fn failed(error: Box<RusticError>) -> anyhow::Error {
    let text = error.display_log();
    let text = text.strip_prefix("Error: ").unwrap_or(&text);
    anyhow!("{}", text.split(" (kind: ").next().unwrap_or(text))
}

fn closed(backend: &Arc<Backend>) -> Result<rustic_core::Repository<()>> {
    let backends = RepositoryBackends::new(backend.clone(), None);
    rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends)
        .map_err(failed)
}

fn is_initialized(backend: &Arc<Backend>) -> Result<bool> {
    Ok(closed(backend)?.config_id().map_err(failed)?.is_some())
}

/// Opens a repository that exists with its key.
fn unlock(backend: &Arc<Backend>, key: &str) -> Result<rustic_core::Repository<OpenStatus>> {
    closed(backend)?
        .open(&Credentials::password(key))
        .map_err(|error| {
            if error.is_incorrect_password() {
                anyhow!("wrong key; name that of the repository with --key-file or --recovery-file")
            } else {
                failed(error)
            }
        })
}

/// Reads the index, and the snapshots of Orlop from the oldest.
fn load(
    opened: rustic_core::Repository<OpenStatus>,
) -> Result<(
    rustic_core::Repository<IndexedFullStatus>,
    Vec<SnapshotFile>,
)> {
    // The index is read last, so that it has the data of all these snapshots.
    let damaged = |error| anyhow!("{}; {REPAIR_ADVICE}", failed(error));
    let mut snapshots = opened
        .get_matching_snapshots(|it| it.hostname == HOST)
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

/// Returns the position of a snapshot in the order of creation. It is its time, unless the clock was set back since the
/// previous snapshot: then its label has a later one.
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
    /// When it cannot be reached or read, does not exist, or has another password.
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
                closed(&backend)?
                    .init(&password, &KeyOptions::default(), &ConfigOptions::default())
                    .map_err(failed)?
            } else {
                unlock(&backend, key)?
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

    /// Returns the key with which it was opened. The state of the store in each backup is encrypted with it too.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Reads snapshots and index again, so that they contain what was written since.
    pub(crate) fn reload(&mut self) -> Result<()> {
        let opened = closed(&self.backend)?.open(&Credentials::Masterkey(self.inner.key()));
        (self.inner, self.snapshots) = load(opened.map_err(failed)?)?;
        Ok(())
    }

    /// Fails if the storage has refused a write, for example because it is full.
    pub(crate) fn check_writes(&self) -> Result<()> {
        self.backend
            .write_error()
            .map_or(Ok(()), |error| Err(anyhow!(error)))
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

    /// Returns the backup with this ID, or else the newest one for a purpose.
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
        let mut all = self.catalog();
        let index = catalog::newest(&all.manifests(), wanted).map_err(|error| match &error {
            catalog::NewestError::Empty if all.unreadable.is_empty() => anyhow!("{error}"),
            catalog::NewestError::Empty => anyhow!("no backup can be read; {REPAIR_ADVICE}"),
            catalog::NewestError::SeveralClusters(newest) => {
                let describe =
                    |it: &Backup| format!("{} of cluster {} ({:.0})", it.id, it.cluster(), it.time);
                let newest: Vec<_> = newest
                    .iter()
                    .map(|index| describe(&all.backups[*index]))
                    .collect();
                anyhow!(
                    "{error}, and the newest of each are {}; {ADVICE}",
                    newest.join(", ")
                )
            }
        })?;
        let backup = all.backups.swap_remove(index);
        let later = self
            .snapshots_of(CLUSTER_DIR)
            .skip_while(|it| it.id != backup.snapshot.id);
        let mut damaged = later.filter_map(|it| {
            all.unreadable
                .iter()
                .find(|damage| has_id(it, &damage.backup))
        });
        match damaged.next() {
            Some(damage) => bail!("{damage}. Backup {} is older; {ADVICE}", backup.id),
            None => Ok(backup),
        }
    }

    /// Writes the state of the store in a backup, in the format of a backup file.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn read_state(&self, backup: &Backup, output: &mut dyn Write) -> Result<()> {
        self.dump(
            &self.node(backup.snapshot.tree, &format!("{CLUSTER_DIR}/{STATE_FILE}"))?,
            output,
        )
    }

    /// Completes a backup that was started at `time`, and returns it.
    pub(crate) fn write_backup(
        &self,
        state: Bytes,
        manifest: Manifest,
        time: Timestamp,
    ) -> Result<Backup> {
        let contents = [
            Bytes::new(),
            state,
            serde_json::to_vec_pretty(&manifest)?.into(),
        ];
        let entries = ["", STATE_FILE, MANIFEST_FILE]
            .iter()
            .zip(&contents)
            .map(|(name, data)| Entry {
                path: name.as_bytes().to_vec(),
                mode: if name.is_empty() {
                    FileType::Directory
                } else {
                    FileType::RegularFile
                }
                .as_raw_mode()
                    | 0o700,
                size: data.len() as u64,
                mtime: (time.as_second(), time.subsec_nanosecond()),
                ..Entry::default()
            });
        let files = Files {
            entries: entries.collect(),
            open: Box::new(move |index| Box::new(Cursor::new(contents[index].clone()))),
        };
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
        let root = self.node(data.tree.parse().map_err(failed)?, &volume_path(volume))?;
        visit(&to_entry(Path::new(""), &root), &root)?;
        for file in self
            .inner
            .ls(&root, &LsOptions::default().recursive(true))
            .map_err(failed)?
        {
            let (path, node) = file.map_err(failed)?;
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
            if upload.add(entry)? && !node.is_dir() {
                let dumped = self.dump(node, upload);
                // An error of the node is the more exact one.
                dumped.or_else(|error| upload.flush().map_err(Into::into).and(Err(error)))?;
            }
            Ok(())
        })
    }

    fn delete<'a>(&self, snapshots: impl Iterator<Item = &'a SnapshotFile>) -> Result<()> {
        self.inner
            .delete_snapshots(&snapshots.map(|it| it.id).collect::<Vec<_>>())
            .map_err(failed)
    }

    fn snapshots_of(&self, path: &str) -> impl Iterator<Item = &SnapshotFile> {
        self.snapshots
            .iter()
            .filter(move |snapshot| snapshot.paths.contains(path))
    }

    fn snapshot_with(&self, id: &str) -> Result<&SnapshotFile> {
        let found = self.snapshots_of(CLUSTER_DIR).find(|it| has_id(it, id));
        found.with_context(|| format!("there is no backup {id}; see `orlop backup list`"))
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

    fn node(&self, tree: TreeId, path: &str) -> Result<Node> {
        self.inner
            .node_from_path(tree, Path::new(path))
            .map_err(failed)
    }

    fn dump(&self, node: &Node, mut output: &mut dyn Write) -> Result<()> {
        self.inner.dump(node, &mut output).map_err(failed)
    }
}
