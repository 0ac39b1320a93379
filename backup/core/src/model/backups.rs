//! Effects of `orlop backup create` and `delete` in the model, and the checks of the repository.

use std::collections::BTreeSet;

use super::world::{Backup, NAMESPACE, Outcome, Stop, World, require};
use crate::catalog::{self, Wanted};
use crate::manifest::{Manifest, VolumeBackup};
use crate::retention::{self, Verdict};

impl World {
    fn manifests(&self) -> Vec<&Manifest> {
        self.backups.iter().map(|backup| &backup.manifest).collect()
    }

    /// Returns the index of the backup that the user picks, or else of the default one.
    pub fn select(&self, pick: Option<usize>, wanted: Wanted) -> Outcome<usize> {
        if let Some(pick) = pick {
            return pick.checked_rem(self.backups.len()).ok_or(Stop::Refused);
        }
        let index = catalog::newest(&self.manifests(), wanted).map_err(|_| Stop::Refused)?;
        let chosen = &self.backups[index];
        let is_later = |backup: &Backup| {
            backup.manifest.cluster == chosen.manifest.cluster && backup.number > chosen.number
        };
        require(
            !self.backups.iter().any(is_later),
            Stop::Violation("the default backup is not the newest one"),
        )?;
        Ok(index)
    }

    pub fn back_up(&mut self, keep: usize) -> Outcome {
        let mut manifest = Manifest {
            cluster: self.cluster.clone(),
            ..Manifest::default()
        };
        for (claim, volume) in self.objects.clone() {
            let readable_data = if volume.moving_from.is_some() {
                None
            } else {
                self.live_data(claim)
            };
            let Some(data) = readable_data else {
                manifest.add_failure(
                    &volume.id.to_string(),
                    "it cannot be read",
                    &self.manifests(),
                );
                continue;
            };
            self.effect()?;
            let tree = data.version.to_string();
            let claim = format!("{NAMESPACE}/{claim}");
            self.snapshots.insert(tree.clone(), data);
            let time = self.clock;
            let data = VolumeBackup {
                tree,
                time,
                bytes: 1,
                journal_blocks: 0,
                blocks_per_group: 0,
                inodes_per_group: 0,
                claim,
            };
            manifest.volumes.insert(volume.id.to_string(), data);
        }
        self.effect()?;
        for (name, data) in manifest
            .volumes
            .iter()
            .filter(|(name, _)| !manifest.failed.contains_key(*name))
        {
            self.last_good
                .insert((self.cluster.clone(), name.clone()), data.tree.clone());
        }
        let position = catalog::next_position(
            self.backups.last().map(|backup| backup.position),
            self.clock,
        );
        let number = self.next_number();
        self.backups.push(Backup {
            number,
            position,
            manifest,
            objects: self.objects.clone(),
        });
        // The order of equal positions is undefined.
        self.backups
            .sort_by_key(|backup| (backup.position, u64::MAX - backup.number));
        let pruned = self.prune(keep);
        let is_kept = self.backups.iter().any(|backup| backup.number == number);
        require(
            is_kept,
            Stop::Violation("retention has deleted the backup that was just made"),
        )
        .and(pruned)
    }

    pub fn prune(&mut self, keep: usize) -> Outcome {
        let is_intact = |_: &str, data: &VolumeBackup| self.snapshots.contains_key(&data.tree);
        let verdicts = retention::decide(
            &self.manifests(),
            &self.cluster,
            keep.try_into().unwrap(),
            is_intact,
        );
        for (index, _) in verdicts
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, verdict)| **verdict == Verdict::Expired)
        {
            self.effect()?;
            let is_own = self.backups.remove(index).manifest.cluster == self.cluster;
            require(
                is_own,
                Stop::Violation("retention has deleted a backup of another cluster"),
            )?;
        }
        self.free_space()
    }

    pub fn delete_backup(&mut self, pick: usize) -> Outcome {
        let index = self.select(Some(pick), Wanted::default())?;
        let is_intact = |_: &str, data: &VolumeBackup| self.snapshots.contains_key(&data.tree);
        require(
            retention::losses(&self.manifests(), &[index].into(), is_intact).is_empty(),
            Stop::Refused,
        )?;
        self.effect()?;
        self.backups.remove(index);
        self.free_space()
    }

    fn free_space(&mut self) -> Outcome {
        let needed: BTreeSet<_> = retention::needed_trees(&self.manifests())
            .into_iter()
            .map(str::to_owned)
            .collect();
        self.effect()?;
        self.snapshots.retain(|tree, _| needed.contains(tree));
        Ok(())
    }

    /// Checks that each backup has its data, and that the newest backup of each volume has its last
    /// good data.
    pub fn check_backups(&self) -> Outcome {
        let mut trees = self
            .backups
            .iter()
            .flat_map(|backup| backup.manifest.volumes.values())
            .map(|data| &data.tree);
        require(
            trees.all(|tree| self.snapshots.contains_key(tree)),
            Stop::Violation("a backup lacks its data"),
        )?;
        for ((cluster, volume), tree) in &self.last_good {
            let own = self
                .backups
                .iter()
                .filter(|backup| backup.manifest.cluster == *cluster);
            let newest = own
                .filter_map(|backup| {
                    Some((backup.number, &backup.manifest.volumes.get(volume)?.tree))
                })
                .max();
            let is_kept = newest.is_some_and(|(_, found)| found == tree);
            require(
                is_kept,
                Stop::Violation("the last good backup of a volume is lost"),
            )?;
        }
        Ok(())
    }
}
