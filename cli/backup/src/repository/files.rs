//! Lists the files that a backup has of a volume.

use std::path::Path;

use anyhow::Result;
use backup_core::manifest::VolumeBackup;
use rustic_core::LsOptions;
use transfer::Entry;

use super::{Repository, failed, volume_path};
use crate::tree::to_entry;

impl Repository {
    /// Calls `visit` with the root directory of a volume, and with everything below it.
    pub(crate) fn list_volume(
        &self,
        volume: &str,
        data: &VolumeBackup,
        mut visit: impl FnMut(&Entry),
    ) -> Result<()> {
        let root = self.node(data.tree.parse().map_err(failed)?, &volume_path(volume))?;
        visit(&to_entry(Path::new(""), &root));
        for file in self.inner.ls(&root, &LsOptions::default().recursive(true)).map_err(failed)? {
            let (path, node) = file.map_err(failed)?;
            visit(&to_entry(&path, &node));
        }
        Ok(())
    }
}
