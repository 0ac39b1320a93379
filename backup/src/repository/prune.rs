//! Deletes backups and frees their space, even when the storage is full. All functions need the
//! write lock.
//!
//! restic stores data in files called *packs*. To *prune* is to delete the unused packs, and to
//! *repack* is to copy the used parts of other packs into new packs. Both write a new index, so
//! the repository holds a *reserve*: a file that is deleted to make room on a full storage.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, ensure};
use backup_core::manifest::ClusterId;
use backup_core::retention::{self, Retention, Verdict};
use rustic_core::repofile::SnapshotId;
use rustic_core::{LimitOption, PruneOptions};
use tracing::{debug, warn};

use super::{CLUSTER_DIR, REPAIR_ADVICE, Repository, Verifier, from_rustic, tree_of};

impl Repository {
    /// Deletes the backups of a cluster that `keep` does not select, and frees their space. Backups
    /// with the last data of a volume or an image stay. Reports what was deleted, and what stays
    /// for another reason than `keep`.
    ///
    /// # Errors
    /// When the repository cannot be read or written.
    pub fn apply_retention(&mut self, cluster: &ClusterId, keep: Retention) -> Result<()> {
        self.delete_expired(cluster, keep)?;
        self.free_space()
    }

    /// Deletes the backups with these IDs, and frees their space.
    ///
    /// # Errors
    /// When a backup does not exist, or the repository cannot be written. Without `force`, also
    /// when a backup is the last backup of its cluster, has the newest data of a volume or an
    /// image, or cannot be read.
    pub fn delete_backups(&mut self, ids: &[String], force: bool) -> Result<()> {
        let mut selected = BTreeSet::new();
        for id in ids {
            selected.insert(match self.damaged_snapshot(id) {
                Some(file) => SnapshotId::from(file),
                None => self.snapshot_with(id)?.id,
            });
        }

        if !force {
            let catalog = self.catalog();
            let mut verifier = Verifier::new(self)?;
            let readable = catalog
                .backups
                .iter()
                .enumerate()
                .filter(|(_, backup)| selected.contains(&backup.snapshot.id));
            let indexes: BTreeSet<_> = readable.map(|(index, _)| index).collect();
            let mut losses = retention::losses(&catalog.manifests(), &indexes, |name, data| {
                verifier.is_volume_intact(name, data)
            });
            let is_intact = |name: &str, data: &_| verifier.is_image_intact(name, data);
            losses.extend(retention::image_losses(
                &catalog.manifests(),
                &indexes,
                is_intact,
            ));
            if indexes.len() < selected.len() {
                losses.push("a backup that cannot be read".to_owned());
            }
            ensure!(
                losses.is_empty(),
                "this would delete {}; confirm that with --force",
                losses.join(", ")
            );
        }

        // A damaged snapshot file may belong to a volume of a backup that stays.
        self.repair_snapshots()?;
        let files = Vec::from_iter(selected.iter().copied());
        self.inner.delete_snapshots(&files).map_err(from_rustic)?;
        for id in &selected {
            (self.report)(&format!("deleted backup {id}"));
        }
        self.free_space()
    }

    /// Runs `write`. If the storage refuses a write, frees what it can and runs `write` once more.
    pub(crate) fn write_or_free_space<T>(
        &mut self,
        cluster: &ClusterId,
        keep: Option<Retention>,
        mut write: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<T> {
        // If there is no space for the reserve, there may still be enough for a backup.
        if let Err(error) = self.backend.fill_reserve() {
            debug!(%error, "cannot write the reserve; trying the backup without it");
        }
        let refused = match write(self) {
            Err(error) if self.check_writes().is_err() => error,
            result => return result,
        };

        (self.report)(&format!("{refused:#}; freeing space"));
        let freed = match keep {
            Some(keep) => self.apply_retention(cluster, keep),
            None => self.free_space(),
        };
        freed.map_err(|error| anyhow!("{refused:#}; {error:#}"))?;

        let refused = match write(self) {
            Err(error) if self.check_writes().is_err() => error,
            result => return result,
        };

        // Other programs may need the space that the attempt has taken.
        if let Err(error) = self.free_space() {
            warn!(
                error = format!("{error:#}"),
                "leaving the space of the failed attempt to the next backup"
            );
        }
        Err(anyhow!(
            "{refused:#}; if it is full, use a smaller --keep or `orlop backup delete`"
        ))
    }

    fn delete_expired(&mut self, cluster: &ClusterId, keep: Retention) -> Result<()> {
        self.reload()?;
        let catalog = self.catalog();
        let mut verifier = Verifier::new(self)?;
        let is_intact = |name: &str, data: &_| verifier.is_volume_intact(name, data);
        let mut verdicts = retention::decide(&catalog.manifests(), cluster, keep.last, is_intact);
        let times: Vec<_> = catalog.backups.iter().map(|backup| backup.time).collect();
        retention::keep_periods(&times, keep, &mut verdicts);
        let is_intact = |name: &str, data: &_| verifier.is_image_intact(name, data);
        retention::keep_images(&catalog.manifests(), cluster, &mut verdicts, is_intact);

        let mut expired = Vec::new();
        let mut foreign_count = 0;
        for (backup, verdict) in catalog.backups.iter().zip(verdicts) {
            match verdict {
                Verdict::Expired if self.needed_by_restores.contains(&backup.id) => {
                    (self.report)(&format!(
                        "kept backup {}: its restore has not finished",
                        backup.id
                    ));
                }
                Verdict::Expired => expired.push(&backup.snapshot),
                Verdict::OtherCluster => foreign_count += 1,
                Verdict::Recent => {}
                Verdict::LastData(claims) => {
                    (self.report)(&format!(
                        "kept backup {}: it has the last data of {}",
                        backup.id,
                        claims.join(", ")
                    ));
                }
            }
        }

        if foreign_count > 0 {
            (self.report)(&format!("kept {foreign_count} backups of other clusters"));
        }
        self.delete(expired.iter().copied())?;
        (self.report)(&format!("deleted {} old backups", expired.len()));
        Ok(())
    }

    /// Deletes all data that no backup needs, unless another process is reading the repository.
    fn free_space(&mut self) -> Result<()> {
        let backend = self.backend.clone();
        let report = self.report;
        let mut free = || {
            self.reload()?;
            let catalog = self.catalog();
            // The volumes of an unreadable backup are unknown, so it may need any snapshot.
            if let Some(damage) = catalog.unreadable.first() {
                return Err(anyhow!(
                    "{damage}; delete it with `orlop backup delete {} --force`",
                    damage.backup
                ));
            }

            let pruned = backend.exclusively(report, || {
                let needed = retention::needed_trees(&catalog.manifests());
                let unused_snapshots = self.snapshots.iter().filter(|snapshot| {
                    !snapshot.paths.contains(CLUSTER_DIR)
                        && !needed.contains(tree_of(snapshot).as_str())
                });
                self.delete(unused_snapshots)?;
                backend.delete_partial_packs()?;

                let dependents = self.delete_damaged_packs()?;
                if self.damaged_packs.lock().is_empty() {
                    return self.prune();
                }
                self.warn_about_dependents(&dependents);
                Ok(())
            });

            if let Err(error) = backend.fill_reserve() {
                warn!(%error, "cannot write the reserve; the next backup tries again");
            }
            if pruned?.is_none() {
                report("another command is reading the repository; a later backup frees the space");
            }
            backend.clear_write_error();
            self.reload()
        };
        free().context("cannot free space")
    }

    fn prune(&self) -> Result<()> {
        let run = |max_repack: LimitOption| {
            let options = PruneOptions::default()
                .instant_delete(true)
                .max_repack(max_repack);
            let plan = self
                .inner
                .prune_plan(&options)
                .map_err(|error| anyhow!("{}; {REPAIR_ADVICE}", from_rustic(error)))?;
            self.inner.prune(&options, plan).map_err(from_rustic)
        };
        let no_repack = LimitOption::Percentage(0);
        let default_repack = PruneOptions::default().max_repack;

        // Packs that are partly used must be copied, which needs space.
        let Err(error) = run(default_repack) else {
            return Ok(());
        };
        debug!(%error, "cannot prune; deleting the reserve and the unused packs first");
        self.backend.release_reserve()?;
        run(no_repack)?;

        // A copy that fails again leaves packs behind, which the last run deletes.
        if let Err(error) = run(default_repack) {
            warn!(%error, "cannot repack; deleting only the unused packs");
            run(no_repack)?;
        }
        Ok(())
    }
}
