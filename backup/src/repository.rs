//! Backups in a restic repository.
//!
//! A backup is one snapshot of `/cluster`, with the state of the store and a [`Manifest`], and one
//! snapshot of `/volumes/NAME` for each volume and of `/images/NAMESPACE/NAME` for each Image.

mod archive;
mod blobs;
mod check;
mod files;
mod images;
mod prune;
mod repair;
mod snapshots;
#[cfg(test)]
mod tests;
mod verify;

use std::collections::BTreeSet;
use std::io::{self, Cursor, Write};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use backup_core::catalog::{self, Wanted};
use backup_core::manifest::Manifest;
use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use rustic_core::repofile::{self, MasterKey, SnapshotFile};
use rustic_core::{
    ConfigOptions, Credentials, DataId, Id, IndexedFullStatus, KeyOptions, OpenStatus,
    ReadBackend as _, RepositoryBackends, RepositoryOptions, RusticError, WriteBackend,
};
use tracing::debug;
use transfer::{Entry, FileType};

pub(crate) use self::blobs::Damaged;
use self::blobs::{RebuiltIndexes, unless_damaged};
pub use self::check::Check;
pub(crate) use self::files::{Paths, Root};
pub(crate) use self::images::StoredImage;
use crate::storage::{Backend, Location, View};
use crate::target::Target;
pub(crate) use archive::{Archived, Files};
pub use verify::Damage;
pub(crate) use verify::Verifier;

/// Advice after errors that a damaged file may have caused.
pub(crate) const REPAIR_ADVICE: &str =
    "if a file is damaged or missing, run `orlop backup verify`, and then create a backup";

const CLUSTER_DIR: &str = "/cluster";
const STATE_FILE: &str = "cluster.backup";
const MANIFEST_FILE: &str = "volumes.json";
const VOLUMES_DIR: &str = "/volumes";
/// Host name of all snapshots of Orlop. Other snapshots in the repository are never read or
/// deleted.
const HOST: &str = "orlop";

/// Repository of rustic_core with an index in memory.
type Index = rustic_core::Repository<IndexedFullStatus>;

/// Purpose for which a repository is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Only reads, and records the damage that it finds. Any number of processes can do so.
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
    inner: Index,
    rebuilt: RebuiltIndexes,
    damaged_files: DamagedFiles,
    /// Packs in which this process or an earlier command has found damage.
    damaged_packs: Mutex<BTreeSet<Id>>,
    /// Blobs of files of which this process has found no intact copy.
    lost_blobs: Mutex<BTreeSet<DataId>>,
    may_record_damage: bool,
    /// Whether new snapshots are written with the clean index of [`blobs`].
    avoids_damage: bool,
    /// Snapshots of Orlop whose data is in the index, oldest first.
    snapshots: Vec<SnapshotFile>,
    /// IDs of the backups that unfinished restores need. Retention keeps them.
    pub(crate) needed_by_restores: Vec<String>,
}

/// Index files and snapshot files that cannot be read. They are hidden from rustic_core.
#[derive(Default)]
struct DamagedFiles {
    indexes: Vec<Id>,
    snapshots: Vec<Id>,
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
    /// Backups whose manifest or snapshot file cannot be read.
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
fn unopened_repository(backend: &Arc<impl WriteBackend>) -> Result<rustic_core::Repository<()>> {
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

fn open_view(view: &Arc<View>, key: MasterKey) -> Result<rustic_core::Repository<OpenStatus>> {
    unopened_repository(view)?
        .open(&Credentials::Masterkey(key))
        .map_err(from_rustic)
}

/// Reads the index and the snapshots of Orlop, without their damaged files. The snapshots are
/// sorted with the oldest first.
fn load(
    backend: &Arc<Backend>,
    key: &MasterKey,
) -> Result<(Index, Vec<SnapshotFile>, DamagedFiles)> {
    let load_without = |damaged: DamagedFiles| -> Result<_> {
        let opened = open_view(&View::new(backend, damaged.all()), key.clone())?;
        // The index is read last, so that it has the data of all these snapshots.
        let mut snapshots = opened
            .get_matching_snapshots(|snapshot| snapshot.hostname == HOST)
            .map_err(from_rustic)?;
        snapshots.sort_by_key(position);
        Ok((
            opened.to_indexed().map_err(from_rustic)?,
            snapshots,
            damaged,
        ))
    };
    load_without(DamagedFiles::default()).or_else(|error| {
        debug!(%error, "cannot load the repository; looking for damaged files");
        load_without(DamagedFiles {
            indexes: find_damaged(backend, repofile::FileType::Index)?,
            snapshots: find_damaged(backend, repofile::FileType::Snapshot)?,
        })
    })
}

/// Reads all files of a kind, and returns the damaged files.
fn find_damaged(backend: &Backend, kind: repofile::FileType) -> Result<Vec<Id>> {
    let mut damaged = Vec::new();
    for id in backend.list(kind).map_err(from_rustic)? {
        if !backend.is_intact(kind, &id)? {
            damaged.push(id);
        }
    }
    Ok(damaged)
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

// === impl DamagedFiles ===

impl DamagedFiles {
    fn all(&self) -> BTreeSet<Id> {
        self.indexes
            .iter()
            .chain(&self.snapshots)
            .copied()
            .collect()
    }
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
            let (inner, snapshots, damaged_files) = load(&backend, &opened.key())?;
            for file in damaged_files.all() {
                report(&format!(
                    "warning: the index or snapshot file {file} of the repository is damaged"
                ));
            }
            let damaged_packs = Mutex::new(backend.recorded_damage()?);
            Ok(Self {
                backend,
                key: key.clone(),
                report,
                inner,
                rebuilt: RebuiltIndexes::default(),
                damaged_files,
                damaged_packs,
                lost_blobs: Mutex::default(),
                may_record_damage: mode != Mode::ReadUnlocked && !is_read_only,
                avoids_damage: false,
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
        (self.inner, self.snapshots, self.damaged_files) = load(&self.backend, &self.inner.key())?;
        self.rebuilt = RebuiltIndexes::default();
        self.lost_blobs.get_mut().clear();
        self.damaged_packs
            .get_mut()
            .extend(self.backend.recorded_damage()?);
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
        for file in &self.damaged_files.snapshots {
            catalog.unreadable.push(Damage {
                backup: file.to_string(),
                problem: "its snapshot file cannot be read".to_owned(),
            });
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
            return self.find_by_id(id);
        }

        const ADVICE: &str = "choose one with --backup; see `orlop backup list`";
        let mut listing = self.catalog();
        if listing.backups.is_empty() {
            self.require_no_orphan_after(Timestamp::MIN)?;
        }
        let index =
            catalog::newest(&listing.manifests(), wanted).map_err(|error| match &error {
                catalog::NewestError::Empty if listing.unreadable.is_empty() => anyhow!("{error}"),
                catalog::NewestError::Empty => {
                    anyhow!("no backup can be read; see `orlop backup list`")
                }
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
        self.require_no_orphan_after(backup.time)?;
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
        let error = match self.dump_state(backup, output) {
            Err(error) if error.is::<Damaged>() => error,
            result => return result,
        };

        let problem = format!("the objects of backup {} are damaged: {error}", backup.id);
        for other in self.alternatives_to(backup)? {
            if self.has_intact_state(&other)? {
                bail!(
                    "{problem}; the newest backup with intact objects is of {:.0}: use --backup {}",
                    other.time,
                    other.id
                );
            }
        }
        bail!("{problem}; no other backup has intact objects, but restic can restore files")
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

    fn find_by_id(&self, id: &str) -> Result<Backup> {
        if self.damaged_snapshot(id).is_some() {
            self.require_no_orphan_after(Timestamp::MIN)?;
        }
        match self.snapshot_with(id) {
            Ok(snapshot) => self
                .read_backup(snapshot)
                .with_context(|| format!("cannot read backup {id}")),
            Err(error) => self
                .orphans()?
                .into_iter()
                .find(|orphan| orphan.id == id)
                .ok_or(error),
        }
    }

    /// Returns the backups whose manifest is intact. Unlike the catalog, fails if the storage
    /// fails.
    fn readable_backups(&self) -> Result<Vec<Backup>> {
        let mut backups = Vec::new();
        for snapshot in self.snapshots_of(CLUSTER_DIR) {
            backups.extend(unless_damaged(self.read_backup(snapshot))?);
        }
        Ok(backups)
    }

    /// Returns the other backups of clusters with the same origin, newest first.
    fn alternatives_to(&self, backup: &Backup) -> Result<Vec<Backup>> {
        let mut backups = self.readable_backups()?;
        backups.retain(|other| {
            other.id != backup.id && other.manifest.is_related_to(&backup.manifest.cluster)
        });
        backups.reverse();
        Ok(backups)
    }

    fn dump_state(&self, backup: &Backup, output: &mut dyn Write) -> Result<()> {
        let file = self.node(backup.snapshot.tree, &format!("{CLUSTER_DIR}/{STATE_FILE}"))?;
        self.dump(&file, output)
    }

    fn has_intact_state(&self, backup: &Backup) -> Result<bool> {
        Ok(unless_damaged(self.dump_state(backup, &mut io::sink()))?.is_some())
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
}
