//! Checks that the data of backups exists, and that it can be read.
//!
//! The terms are restic's: a *tree* is a directory, a *blob* is a piece of a file, and a *pack* is
//! a file of the repository that holds blobs. The *index* says which pack holds each blob.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use backup_core::manifest::{ImageBackup, VolumeBackup};
use oci::ImageName;
use rustic_core::repofile::{BlobType, Node};
use rustic_core::{CheckOptions, DataId, FileType, TreeId};
use tracing::warn;

use super::blobs::{Damaged, pack_of};
use super::images::image_path;
use super::{Backup, Repository, find_damaged, from_rustic, tree_of, volume_path};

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
    intact_trees: BTreeSet<TreeId>,
    /// Sizes or errors of the blobs that were read; `None` if only their existence is checked.
    blobs: Option<BTreeMap<DataId, Result<u64, Damaged>>>,
}

fn first_line(finding: &impl ToString) -> String {
    finding
        .to_string()
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// Separates damage, which is the inner error, from a failure of the check itself.
fn split_damage<T>(result: Result<T>) -> Result<Result<T, Damaged>> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(error) => error.downcast().map(Err),
    }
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
    /// Returns a verifier that checks that data is in the index and that its packs are not known to
    /// be damaged, without reading it.
    pub fn new(repository: &'a Repository) -> Result<Self> {
        repository.survey_packs()?;
        Ok(Self {
            repository,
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
            Damaged("its snapshot was deleted or is damaged".to_owned())
        );
        self.check_tree(tree.parse().map_err(from_rustic)?)
    }

    /// Checks all parts of a backup, and returns the damaged parts.
    fn check_backup(&mut self, backup: &Backup) -> Result<Vec<Damage>> {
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

        let mut damages = Vec::new();
        for error in results.into_iter().filter_map(Result::err) {
            if !error.is::<Damaged>() {
                return Err(error);
            }
            damages.push(Damage::new(backup.id.clone(), &error));
        }
        Ok(damages)
    }

    /// Checks a tree with all its subtrees and blobs. It continues after the first damage, so that
    /// all damaged packs are recorded.
    fn check_tree(&mut self, root: TreeId) -> Result<()> {
        let mut pending = vec![root];
        let mut visited = BTreeSet::new();
        let mut first_damage = None;
        while let Some(id) = pending.pop() {
            if self.intact_trees.contains(&id) || !visited.insert(id) {
                continue;
            }
            match split_damage(self.repository.read_tree(id))? {
                Ok(nodes) => {
                    for node in nodes {
                        pending.extend(node.subtree);
                        first_damage = first_damage.or(self.check_content(&node)?);
                    }
                }
                Err(damage) => first_damage = first_damage.or(Some(damage)),
            }
        }

        if let Some(damage) = first_damage {
            return Err(damage.into());
        }
        self.intact_trees.extend(visited);
        Ok(())
    }

    /// Checks all blobs of a file, and returns the damage of the file.
    fn check_content(&mut self, node: &Node) -> Result<Option<Damaged>> {
        let mut size = 0;
        let mut problem = None;
        for id in node.content.iter().flatten() {
            match split_damage(self.check_blob(*id))? {
                Ok(bytes) => size += bytes,
                Err(damage) => problem = Some(format!("{:?}: {damage}", node.name)),
            }
        }
        if problem.is_none() && self.blobs.is_some() && size != node.meta.size {
            problem = Some(format!("{:?} has another size", node.name));
        }
        Ok(problem.map(Damaged))
    }

    /// Checks a blob. Returns its size, or 0 if this verifier does not read data.
    fn check_blob(&mut self, id: DataId) -> Result<u64> {
        let repository = self.repository;
        let Some(blobs) = &mut self.blobs else {
            let is_in = |index| {
                pack_of(index, BlobType::Data, *id)
                    .is_some_and(|pack| !repository.damaged_packs.lock().contains(&pack))
            };
            let has_copy = is_in(&repository.inner) || is_in(repository.clean_index()?);
            ensure!(
                has_copy,
                Damaged(format!("the pack of blob {id} is damaged or missing"))
            );
            return Ok(0);
        };

        if let Some(size) = blobs.get(&id) {
            return Ok(size.clone()?);
        }
        let data = split_damage(repository.read_blob(BlobType::Data, *id))?;
        let size = data.map(|data| data.len() as u64);
        blobs.insert(id, size.clone());
        Ok(size?)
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
        verifier.check_backup(backup)
    }

    /// Reads all data of all backups, and returns the parts of them that cannot be restored.
    ///
    /// # Errors
    /// When the repository cannot be read, or its index is damaged although all backups can be
    /// restored.
    pub fn verify(&self) -> Result<Vec<Damage>> {
        // With `read_data`, rustic_core 0.13 panics if its threads are slow to end. It also skips
        // the unused packs, which a later backup could reuse. So the packs are hashed here.
        let results = self
            .inner
            .check(CheckOptions::default())
            .map_err(from_rustic)?;
        let damaged_packs = find_damaged(&self.backend, FileType::Pack)?;
        // Despite its name, `is_ok` of rustic_core returns a `Result`.
        let is_intact = results.is_ok().is_ok() && damaged_packs.is_empty();
        for pack in damaged_packs {
            self.record_damage(pack);
        }

        let mut verifier = Verifier::new(self)?;
        // The check above reads whole packs, which is fast, but does not tell which backups need a
        // damaged pack. Finding those backups takes a read of each blob.
        let damaged_count = self.damaged_packs.lock().len();
        if !is_intact || damaged_count > 0 {
            verifier.blobs = Some(BTreeMap::new());
        }

        let catalog = self.catalog();
        let mut damages = catalog.unreadable;
        for backup in &catalog.backups {
            damages.extend(verifier.check_backup(backup)?);
        }

        if is_intact || !damages.is_empty() {
            return Ok(damages);
        }

        let findings: Vec<_> = results
            .0
            .iter()
            .take(MAX_FINDINGS)
            .map(|(_, finding)| first_line(finding))
            .collect();
        ensure!(
            damaged_count > 0,
            "all backups can be restored, but the repository is damaged: {}; the next backup \
             repairs its index, and `restic check --read-data` shows details",
            findings.join("; ")
        );
        (self.report)(&format!(
            "warning: {damaged_count} packs are damaged, but no backup needs their damaged parts"
        ));
        Ok(damages)
    }
}
