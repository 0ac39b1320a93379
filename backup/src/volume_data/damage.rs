//! Names the damaged files of a restore, and decides whether the restore goes on without them.
//!
//! A file is restored completely or not at all. An application may do harm with a volume that lacks
//! files, so such a volume is restored only with `--skip-damaged`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, ensure};
use api_typed::storage;
use backup_core::manifest::Manifest;
use backup_core::report::Outcome;
use backup_core::volume_file::FileAction;
use oci::ImageName;
use parking_lot::Mutex;

use super::{DataPlan, Restore};
use crate::cluster::claim_name;
use crate::repository::{Backup, Paths, Root};

/// Damaged paths of the volumes and images that a restore has checked, by their names in the
/// backup.
#[derive(Default)]
pub struct FoundDamage(Mutex<BTreeMap<String, Paths>>);

/// Returns a path for a message. It is escaped, because a tenant has chosen it.
fn describe(path: &Path) -> String {
    format!("{:?}", Path::new("/").join(path))
}

// === impl FoundDamage ===

impl FoundDamage {
    /// Returns the number of damaged files and directories.
    pub fn count(&self) -> usize {
        self.0.lock().values().map(Paths::len).sum()
    }

    /// Returns the damaged paths of a volume, or `None` if the volume was not checked.
    pub(super) fn of(&self, name: &str) -> Option<Paths> {
        self.0.lock().get(name).cloned()
    }
}

// === impl Restore ===

impl Restore<'_> {
    /// Reads the backed-up data of a plan, unless that was done, and names the damaged files.
    /// Returns the reason for the report. Fails if the damage prevents the plan.
    pub(crate) fn check_data(&self, plan: &DataPlan) -> Result<String> {
        let paths = match self.damage.of(&plan.source) {
            Some(paths) => paths,
            None => self.scan_volume(plan)?,
        };
        let Some(first) = paths.first() else {
            return Ok(plan.reason.clone());
        };

        let mut problem = format!(
            "backup {} is damaged: cannot read {}",
            self.backup.id,
            describe(first)
        );
        if paths.len() > 1 {
            problem.push_str(&format!(" and {} other paths", paths.len() - 1));
        }
        if plan.outcome != Outcome::Restored {
            return Ok(format!("{}; {problem}", plan.reason));
        }

        ensure!(
            !first.as_os_str().is_empty() && !storage::is_block(&plan.volume),
            "{problem}, which is the whole volume; choose another backup with --backup, or go on \
             without the volume with --skip-data {}",
            claim_name(&plan.volume)
        );
        ensure!(
            self.skip_damaged,
            "{problem}; to restore all other files, repeat the command with --skip-damaged"
        );
        // Without a switch the replaced file expires, although it may have the only intact copies.
        let replaces_file = plan.action == FileAction::Upload { replace: true };
        ensure!(
            plan.switch.is_some() || !replaces_file,
            "{problem}, and node {} has a file of the volume; use --adopt instead of --overwrite. \
             `orlop backup restore-data` can then replace that file, and keeps it",
            plan.node
        );
        Ok(format!(
            "incomplete, because {problem}; the rest is {}",
            plan.reason
        ))
    }

    /// Reads an image of the backup, and names its damaged files. Returns advice if there are any.
    pub(crate) fn check_image(&self, name: &ImageName) -> Result<Option<String>> {
        let key = name.path();
        let root_in = |manifest: &Manifest| Some(Root::of_image(name, manifest.images.get(&key)?));
        let Some(root) = root_in(&self.backup.manifest).transpose()? else {
            return Ok(None);
        };
        let paths = self.repository.damaged_paths(&root)?;
        if paths.is_empty() {
            return Ok(None);
        }

        let found = self.repository.find_intact(self.backup, &paths, &root_in)?;
        self.report_paths(&format!("image {key}"), &paths, &found);
        self.damage.0.lock().insert(key, paths);

        let mut advice = format!(
            "backup {} is damaged; build or push the image again",
            self.backup.id
        );
        if let Some((backup, _)) = found.first() {
            advice.push_str(&format!(
                ", or repeat the command with --backup {}",
                backup.id
            ));
        }
        Ok(Some(advice))
    }

    /// Finds, reports and remembers the damaged paths of a volume.
    fn scan_volume(&self, plan: &DataPlan) -> Result<Paths> {
        let Some(data) = self.backup.manifest.volumes.get(&plan.source) else {
            return Ok(Paths::new());
        };
        let report = self.cluster.report;
        report(&format!(
            "checking the data of {} in the backup",
            data.claim
        ));
        let paths = self
            .repository
            .damaged_paths(&Root::of_volume(&plan.source, data)?)?;

        if !paths.is_empty() {
            // The claim may have had another volume in another backup.
            let root_in = |manifest: &Manifest| {
                let volumes = manifest.volumes.iter();
                let (name, other) = volumes
                    .filter(|(_, other)| other.claim == data.claim)
                    .max_by_key(|(name, _)| **name == plan.source)?;
                Some(Root::of_volume(name, other))
            };
            let found = self.repository.find_intact(self.backup, &paths, &root_in)?;
            self.report_paths(&data.claim, &paths, &found);
            for (backup, _) in &found {
                report(&self.advice_for(backup, &data.claim, plan));
            }
        }
        self.damage
            .0
            .lock()
            .insert(plan.source.clone(), paths.clone());
        Ok(paths)
    }

    /// Prints each damaged path with the newest backup that has it.
    fn report_paths(&self, owner: &str, paths: &Paths, found: &[(Backup, Paths)]) {
        for path in paths {
            let source = match found.iter().find(|(_, intact)| intact.contains(path)) {
                Some((backup, _)) => format!(
                    "the newest backup that has it intact is {} of {:.0}",
                    backup.id, backup.time
                ),
                None => "no other backup has it intact".to_owned(),
            };
            (self.cluster.report)(&format!("damaged: {} of {owner}; {source}", describe(path)));
        }
    }

    /// Returns the ways to the files that another backup has of a claim, given as `NAMESPACE/NAME`.
    fn advice_for(&self, backup: &Backup, claim: &str, plan: &DataPlan) -> String {
        let id = &backup.id;
        let mut advice =
            format!("to restore backup {id} instead, repeat the command with --backup {id}");
        let Some((namespace, name)) = claim.split_once('/') else {
            return advice;
        };

        // The node in the backup may be lost, and other files of that backup may be damaged.
        let mut command = format!(
            "orlop backup restore-data pvc/{name} -n {namespace} --backup {id} --to-claim \
             {name}-{id} --to-node {} --skip-damaged{}",
            plan.node, self.repository_flags
        );
        if let Some((target, _)) = claim_name(&plan.volume).split_once('/')
            && target != namespace
        {
            command.push_str(&format!(" --to-namespace {target}"));
        }
        advice.push_str(&format!(
            "; to get its files in a separate claim, run `{command}`"
        ));
        advice
    }
}
