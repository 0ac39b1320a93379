//! Checks that the data of backups exists, and that it can be read.
//!
//! The terms are restic's: a *tree* is a directory, a *blob* is a piece of a file, and a *pack* is
//! a file of the repository that holds blobs. The *index* says which pack holds each blob.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, anyhow, ensure};
use backup_core::manifest::{ImageBackup, VolumeBackup};
use oci::ImageName;
use rustic_core::repofile::{BlobType, IndexFile, PackId};
use rustic_core::{CheckOptions, DataId, FileType, ReadBackend as _, TreeId};
use tracing::warn;

use super::images::image_path;
use super::{Backup, Repository, from_rustic, tree_of, volume_path};

/// Maximum number of restic's findings in an error.
const MAX_FINDINGS: usize = 5;

/// Part of a backup that cannot be restored.
#[derive(Clone, Debug, derive_more::Display)]
#[display("backup {backup} is damaged: {problem}")]
pub struct Damage {
    /// ID of the backup.
    pub backup: String,
    /// Affected part, and the cause.
    pub problem: String,
}

/// Checks trees, each only once.
pub(crate) struct Verifier<'a> {
    repository: &'a Repository,
    /// Packs that exist with the size that the index records.
    packs: BTreeSet<PackId>,
    intact_trees: BTreeSet<TreeId>,
    /// Sizes or errors of the blobs that were read; `None` if only their existence is checked.
    blobs: Option<BTreeMap<DataId, Result<u64>>>,
}

fn first_line(finding: &impl ToString) -> String {
    finding
        .to_string()
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned()
}

// === impl Damage ===

impl Damage {
    pub(super) fn new(backup: String, error: &anyhow::Error) -> Self {
        Self {
            backup,
            problem: format!("{error:#}"),
        }
    }
}

// === impl Verifier ===

impl<'a> Verifier<'a> {
    /// Returns a verifier that checks that data is in the index and that its packs are complete,
    /// without reading it.
    pub fn new(repository: &'a Repository) -> Result<Self> {
        let pack_files = repository.backend.list_with_size(FileType::Pack);
        let sizes: BTreeMap<_, _> = pack_files.map_err(from_rustic)?.into_iter().collect();

        let mut packs = BTreeSet::new();
        let index_files = repository.inner.stream_files::<IndexFile>();
        for file in index_files.map_err(from_rustic)? {
            let (_, index) = file.map_err(from_rustic)?;
            let complete = index
                .packs
                .iter()
                .filter(|pack| sizes.get(&*pack.id) == Some(&pack.pack_size()));
            packs.extend(complete.map(|pack| pack.id));
        }
        Ok(Self {
            repository,
            packs,
            intact_trees: BTreeSet::new(),
            blobs: None,
        })
    }

    /// Checks the data of a volume.
    pub fn check_volume(&mut self, volume: &str, data: &VolumeBackup) -> Result<()> {
        self.check_snapshot(&volume_path(volume), &data.tree)
    }

    /// Checks the data of an image.
    pub fn check_image(&mut self, image: &str, data: &ImageBackup) -> Result<()> {
        self.check_snapshot(&image_path(&ImageName::from_path(image)?), &data.tree)
    }

    /// Returns whether the data of a volume passes the check, and logs why it does not.
    pub fn is_volume_intact(&mut self, volume: &str, data: &VolumeBackup) -> bool {
        self.check_volume(volume, data)
            .inspect_err(|error| warn!(%error, volume, "treating the backed-up data as damaged"))
            .is_ok()
    }

    /// Returns whether the data of an image passes the check, and logs why it does not.
    pub fn is_image_intact(&mut self, image: &str, data: &ImageBackup) -> bool {
        self.check_image(image, data)
            .inspect_err(|error| warn!(%error, image, "treating the backed-up data as damaged"))
            .is_ok()
    }

    fn check_snapshot(&mut self, path: &str, tree: &str) -> Result<()> {
        ensure!(
            self.repository
                .snapshots_of(path)
                .any(|snapshot| tree_of(snapshot) == tree),
            "its snapshot was deleted"
        );
        self.check_tree(tree.parse().map_err(from_rustic)?)
    }

    /// Checks all parts of a backup, and returns the damaged parts.
    fn check_backup(&mut self, backup: &Backup) -> Vec<Damage> {
        let mut results = vec![self.check_tree(backup.snapshot.tree).context("objects")];
        for (name, data) in &backup.manifest.volumes {
            results.push(
                self.check_volume(name, data)
                    .with_context(|| format!("volume of {}", data.claim)),
            );
        }
        for (name, data) in &backup.manifest.images {
            results.push(
                self.check_image(name, data)
                    .with_context(|| format!("image {name}")),
            );
        }
        results
            .into_iter()
            .filter_map(Result::err)
            .map(|error| Damage::new(backup.id.clone(), &error))
            .collect()
    }

    /// Checks a tree with all its subtrees and blobs.
    fn check_tree(&mut self, root: TreeId) -> Result<()> {
        let mut pending = vec![root];
        let mut visited = BTreeSet::new();
        while let Some(id) = pending.pop() {
            if self.intact_trees.contains(&id) || !visited.insert(id) {
                continue;
            }
            for node in self
                .repository
                .inner
                .get_tree(&id)
                .map_err(from_rustic)?
                .nodes
            {
                if let Some(subtree) = node.subtree {
                    pending.push(subtree);
                }
                let size = node
                    .content
                    .iter()
                    .flatten()
                    .map(|blob| self.check_blob(*blob))
                    .sum::<Result<u64>>()?;
                ensure!(
                    self.blobs.is_none() || size == node.meta.size,
                    "{:?} has another size",
                    node.name
                );
            }
        }
        self.intact_trees.extend(visited);
        Ok(())
    }

    /// Checks a blob. Returns its size, or 0 if this verifier does not read data.
    fn check_blob(&mut self, id: DataId) -> Result<u64> {
        let inner = &self.repository.inner;
        let pack = inner.get_index_entry(&id).map_err(from_rustic)?.pack;
        ensure!(
            self.packs.contains(&pack),
            "pack {} is missing or truncated",
            pack.to_hex().as_str()
        );

        let Some(blobs) = &mut self.blobs else {
            return Ok(0);
        };
        let read = blobs.entry(id).or_insert_with(|| {
            let data = inner.cat_blob(BlobType::Data, &id.to_hex());
            data.map(|data| data.len() as u64).map_err(from_rustic)
        });
        match read {
            Ok(size) => Ok(*size),
            Err(error) => Err(anyhow!(
                "cannot read pack {}: {error}",
                pack.to_hex().as_str()
            )),
        }
    }
}

// === impl Repository ===

impl Repository {
    /// Reads all data of one backup, and returns the parts of it that cannot be restored.
    ///
    /// # Errors
    /// When the repository cannot be read.
    pub fn verify_backup(&self, backup: &Backup) -> Result<Vec<Damage>> {
        let mut verifier = Verifier::new(self)?;
        verifier.blobs = Some(BTreeMap::new());
        Ok(verifier.check_backup(backup))
    }

    /// Reads all data of all backups, and returns the parts of them that cannot be restored.
    ///
    /// # Errors
    /// When the repository cannot be read, or is damaged in a way that affects no backup yet.
    pub fn verify(&self) -> Result<Vec<Damage>> {
        let results = self
            .inner
            .check(CheckOptions::default().read_data(true))
            .map_err(from_rustic)?;
        // Despite its name, `is_ok` of rustic_core returns a `Result`.
        let is_intact = results.is_ok().is_ok();

        let mut verifier = Verifier::new(self)?;
        // The check above reads whole packs, which is fast, but does not tell which backups need a
        // damaged pack. Finding those backups takes a read of each blob.
        if !is_intact {
            verifier.blobs = Some(BTreeMap::new());
        }

        let catalog = self.catalog();
        let mut damages = catalog.unreadable;
        for backup in &catalog.backups {
            damages.extend(verifier.check_backup(backup));
        }

        let findings: Vec<_> = results
            .0
            .iter()
            .take(MAX_FINDINGS)
            .map(|(_, finding)| first_line(finding))
            .collect();
        ensure!(
            is_intact || !damages.is_empty(),
            "the repository is damaged: {}; `restic check --read-data` shows details",
            findings.join("; ")
        );
        Ok(damages)
    }
}
