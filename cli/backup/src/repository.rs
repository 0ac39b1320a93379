//! Backups in a restic repository.
//!
//! A backup is one snapshot of `/cluster`, with the state of the store and a [`Manifest`], and one snapshot of
//! `/volumes/NAME` for each volume.

mod archive;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{Cursor, Write};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail};
use backup_core::manifest::{Manifest, VolumeBackup};
use backup_core::retention::Retention;
use bytes::Bytes;
use jiff::Timestamp;
use rustic_core::repofile::{Node, PackId, SnapshotFile};
use rustic_core::{
    CheckOptions, ConfigOptions, Credentials, IndexedFullStatus, KeyOptions, LsOptions, OpenStatus,
    PruneOptions, RepositoryBackends, RepositoryOptions, RusticError, TreeId,
};
use transfer::{Entry, FileType, Upload};

use crate::storage::Location;
use crate::tree::to_entry;
pub(crate) use archive::{Archived, Files};

/// Advice after errors that a damaged file may have caused.
pub(crate) const REPAIR_ADVICE: &str =
    "if a file is damaged or missing, see `restic check` and `restic repair`";

const CLUSTER_DIR: &str = "/cluster";
const STATE_FILE: &str = "cluster.backup";
const MANIFEST_FILE: &str = "volumes.json";
const VOLUMES_DIR: &str = "/volumes";
/// Host name of all snapshots of Orlop. Other snapshots in the repository are never read or deleted.
const HOST: &str = "orlop";

/// Open repository.
pub struct Repository {
    backends: RepositoryBackends,
    inner: rustic_core::Repository<IndexedFullStatus>,
    /// Snapshots of Orlop whose data is in the index, oldest first.
    snapshots: Vec<SnapshotFile>,
}

/// Complete backup of a cluster.
pub struct Backup {
    /// Short ID of its snapshot of `/cluster`.
    pub id: String,
    /// Time at which it was started.
    pub time: Timestamp,
    /// Its volumes.
    pub manifest: Manifest,
    snapshot: SnapshotFile,
}

/// Converts an error of rustic_core, whose own text has many lines.
#[expect(clippy::boxed_local, reason = "rustic_core returns boxed errors")]
fn failed(error: Box<RusticError>) -> anyhow::Error {
    let text = error.display_log();
    let text = text.strip_prefix("Error: ").unwrap_or(&text);
    anyhow!("{}", text.split(" (kind: ").next().unwrap_or(text))
}

fn closed(backends: &RepositoryBackends) -> Result<rustic_core::Repository<()>> {
    rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), backends).map_err(failed)
}

fn volume_path(volume: &str) -> String {
    format!("{VOLUMES_DIR}/{volume}")
}

/// Returns the position of a snapshot in the order of creation. It is its time, unless the clock was set back since the
/// previous snapshot: then its label has a later one.
fn position(snapshot: &SnapshotFile) -> Timestamp {
    snapshot.label.parse().unwrap_or_else(|_| snapshot.time.timestamp())
}

fn tree_of(snapshot: &SnapshotFile) -> String {
    snapshot.tree.to_hex().to_string()
}

impl Repository {
    /// Opens a repository. If `may_create` is set, creates it unless it exists.
    ///
    /// # Errors
    /// When it cannot be reached or read, does not exist, or has another password.
    pub fn open(location: &Location, password: &str, may_create: bool) -> Result<Self> {
        let open = || {
            let backends = RepositoryBackends::new(location.open()?, None);
            let closed = closed(&backends)?;
            let credentials = Credentials::password(password);
            let opened = match closed.config_id().map_err(failed)? {
                Some(_) => closed.open(&credentials),
                None if may_create => {
                    closed.init(&credentials, &KeyOptions::default(), &ConfigOptions::default())
                }
                None => bail!("it does not exist"),
            };
            Self::load(
                backends,
                opened.map_err(|error| match error.is_incorrect_password() {
                    true => anyhow!("wrong key; check --key-file"),
                    false => failed(error),
                })?,
            )
        };
        open().with_context(|| format!("cannot open repository {location}"))
    }

    /// Returns whether there is a repository at a location.
    ///
    /// # Errors
    /// When the location cannot be reached.
    pub fn exists(location: &Location) -> Result<bool> {
        let config = || closed(&RepositoryBackends::new(location.open()?, None))?.config_id().map_err(failed);
        Ok(config().with_context(|| format!("cannot open repository {location}"))?.is_some())
    }

    /// Reads snapshots and index again, so that they contain what was written since.
    pub(crate) fn reload(&mut self) -> Result<()> {
        let opened = closed(&self.backends)?.open(&Credentials::Masterkey(self.inner.key()));
        *self = Self::load(self.backends.clone(), opened.map_err(failed)?)?;
        Ok(())
    }

    fn load(backends: RepositoryBackends, opened: rustic_core::Repository<OpenStatus>) -> Result<Self> {
        // The index is read last, so that it has the data of all these snapshots.
        let damaged = |error| anyhow!("{}; {REPAIR_ADVICE}", failed(error));
        let mut snapshots = opened.get_matching_snapshots(|it| it.hostname == HOST).map_err(damaged)?;
        snapshots.sort_by_key(position);
        Ok(Self { inner: opened.to_indexed().map_err(damaged)?, backends, snapshots })
    }

    /// Returns all backups, oldest first.
    ///
    /// # Errors
    /// When a manifest cannot be read.
    pub fn backups(&self) -> Result<Vec<Backup>> {
        self.snapshots_of(CLUSTER_DIR).map(|snapshot| self.read_backup(snapshot)).collect()
    }

    /// Returns the backup with this ID, or else the newest one.
    ///
    /// # Errors
    /// When there is no such backup, or its manifest cannot be read.
    pub fn find(&self, id: Option<&str>) -> Result<Backup> {
        let Some(id) = id else { return self.newest()?.context("the repository contains no backup") };
        let found =
            self.snapshots_of(CLUSTER_DIR).find(|it| it.id.to_string() == id || *it.id.to_hex() == *id);
        self.read_backup(found.with_context(|| format!("there is no backup {id}; see `orlop backup list`"))?)
    }

    pub(crate) fn newest(&self) -> Result<Option<Backup>> {
        self.snapshots_of(CLUSTER_DIR).last().map(|snapshot| self.read_backup(snapshot)).transpose()
    }

    /// Writes the state of the store in a backup, in the format of a backup file.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn read_state(&self, backup: &Backup, output: &mut dyn Write) -> Result<()> {
        self.dump(&self.node(backup.snapshot.tree, &format!("{CLUSTER_DIR}/{STATE_FILE}"))?, output)
    }

    /// Reads and verifies all data of all backups.
    ///
    /// # Errors
    /// When anything is missing or damaged.
    pub fn verify(&self) -> Result<()> {
        for backup in self.backups()? {
            for (name, data) in &backup.manifest.volumes {
                let is_kept = self.snapshots_of(&volume_path(name)).any(|it| tree_of(it) == data.tree);
                anyhow::ensure!(is_kept, "the snapshot of volume {name} in backup {} was deleted", backup.id);
            }
        }
        let results = self.inner.check(CheckOptions::default().read_data(true)).map_err(failed)?;
        results
            .is_ok()
            .map_err(failed)
            .context("the repository is damaged; `restic check --read-data` shows details")
    }

    /// Deletes all but the newest `count` backups, and returns how many these were. Their space is freed by a call at
    /// least 23 hours later, because a backup that is running may have found their data in the index.
    ///
    /// # Errors
    /// When the repository cannot be read or written.
    pub fn keep_newest(&mut self, count: usize) -> Result<usize> {
        self.reload()?;
        let (backups, now) = (self.backups()?, Timestamp::now());
        let manifests: Vec<_> = backups.iter().map(|backup| &backup.manifest).collect();
        let (deleted, kept) = manifests.split_at(backups.len().saturating_sub(count));
        let retention = Retention::new(kept, deleted);
        let expired = self.snapshots.iter().filter(|it| {
            !it.paths.contains(CLUSTER_DIR) && retention.is_expired(&tree_of(it), it.time.timestamp(), now)
        });
        // The manifests are deleted first, so that none of them refers to missing data.
        self.delete(backups[..deleted.len()].iter().map(|backup| &backup.snapshot))?;
        self.delete(expired)?;
        let options = PruneOptions::default();
        self.inner.prune(&options, self.inner.prune_plan(&options).map_err(failed)?).map_err(failed)?;
        Ok(deleted.len())
    }

    /// Completes a backup that was started at `time`, and returns it.
    pub(crate) fn write_backup(&self, state: Bytes, manifest: Manifest, time: Timestamp) -> Result<Backup> {
        let contents = [Bytes::new(), state, serde_json::to_vec_pretty(&manifest)?.into()];
        let entries = ["", STATE_FILE, MANIFEST_FILE].iter().zip(&contents).map(|(name, data)| Entry {
            path: name.as_bytes().to_vec(),
            mode: if name.is_empty() { FileType::Directory } else { FileType::RegularFile }.as_raw_mode()
                | 0o700,
            size: data.len() as u64,
            mtime: (time.as_second(), time.subsec_nanosecond()),
            ..Entry::default()
        });
        let files = Files {
            entries: entries.collect(),
            open: Box::new(move |index| Box::new(Cursor::new(contents[index].clone()))),
        };
        let archived = self.archive(CLUSTER_DIR, None, time, files)?;
        anyhow::ensure!(archived.is_complete, "cannot write the state of the cluster");
        let snapshot = archived.snapshot;
        Ok(Backup { id: snapshot.id.to_string(), time, manifest, snapshot })
    }

    /// Returns the IDs of the files that hold data.
    pub(crate) fn packs(&self) -> Result<BTreeSet<PackId>> {
        Ok(self.inner.list().map_err(failed)?.collect())
    }

    /// Checks that all data of a volume is in the index, and in one of `packs`. A backup does not write data again that
    /// was in the index at its start.
    pub(crate) fn check_volume(
        &self,
        volume: &str,
        data: &VolumeBackup,
        packs: &BTreeSet<PackId>,
    ) -> Result<()> {
        let root = self.node(data.tree.parse().map_err(failed)?, &volume_path(volume))?;
        for file in self.inner.ls(&root, &LsOptions::default().recursive(true)).map_err(failed)? {
            for blob in file.map_err(failed)?.1.content.iter().flatten() {
                let pack = self.inner.get_index_entry(blob).map_err(failed)?.pack;
                anyhow::ensure!(packs.contains(&pack), "pack {pack} does not exist");
            }
        }
        Ok(())
    }

    /// Sends the files of a volume to a node.
    pub(crate) fn read_volume(&self, volume: &str, data: &VolumeBackup, upload: &mut Upload) -> Result<()> {
        let root = self.node(data.tree.parse().map_err(failed)?, &volume_path(volume))?;
        upload.add(&to_entry(Path::new(""), &root))?;
        for file in self.inner.ls(&root, &LsOptions::default().recursive(true)).map_err(failed)? {
            let (path, node) = file.map_err(failed)?;
            if upload.add(&to_entry(&path, &node))? {
                let dumped = self.dump(&node, upload);
                // An error of the node is the more exact one.
                dumped.or_else(|error| upload.flush().map_err(Into::into).and(Err(error)))?;
            }
        }
        Ok(())
    }

    fn delete<'a>(&self, snapshots: impl Iterator<Item = &'a SnapshotFile>) -> Result<()> {
        self.inner.delete_snapshots(&snapshots.map(|it| it.id).collect::<Vec<_>>()).map_err(failed)
    }

    fn snapshots_of(&self, path: &str) -> impl Iterator<Item = &SnapshotFile> {
        self.snapshots.iter().filter(move |snapshot| snapshot.paths.contains(path))
    }

    fn read_backup(&self, snapshot: &SnapshotFile) -> Result<Backup> {
        let (id, mut json) = (snapshot.id.to_string(), Vec::new());
        let read = self.node(snapshot.tree, &format!("{CLUSTER_DIR}/{MANIFEST_FILE}")).and_then(|node| {
            self.dump(&node, &mut json)?;
            Ok(serde_json::from_slice(&json)?)
        });
        let manifest = read.with_context(|| format!("cannot read backup {id}"))?;
        Ok(Backup { id, time: snapshot.time.timestamp(), manifest, snapshot: snapshot.clone() })
    }

    fn node(&self, tree: TreeId, path: &str) -> Result<Node> {
        self.inner.node_from_path(tree, Path::new(path)).map_err(failed)
    }

    fn dump(&self, node: &Node, mut output: &mut dyn Write) -> Result<()> {
        self.inner.dump(node, &mut output).map_err(failed)
    }
}
