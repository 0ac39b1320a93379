//! Reads the objects and keys in a backup.

use std::path::Path;

use admin_types::BackupMetadata;
use anyhow::{Context, Result};
use backup::{Backup, Repository};
use backup_core::image::{self, Selected};
use backup_core::namespace::StoredObject;
use store_core::backup::BackupError;
use store_core::checkpoint::CheckpointData;

use crate::backup_key;

/// Contents of a backup.
pub struct BackupContents {
    /// Network settings and keys of the cluster.
    pub metadata: BackupMetadata,
    /// State of the store.
    pub state: CheckpointData,
}

impl BackupContents {
    /// Returns the Images that have content. That content is not in the store.
    ///
    /// # Errors
    /// When an Image cannot be decoded.
    pub fn images(&self) -> Result<Vec<Selected>> {
        let mut images = Vec::new();
        for (key, stored) in self.state.snapshot.prefix(b"/orlop.dev/images/") {
            let image = serde_json::from_slice(&stored.value()).and_then(|object| {
                image::select(&StoredObject {
                    resource: "images".to_owned(),
                    object,
                })
            });
            images.extend(
                image.with_context(|| format!("cannot read {}", String::from_utf8_lossy(key)))?,
            );
        }
        Ok(images)
    }

    /// Warns that a backup file lacks the content of its images, if it has any.
    pub fn warn_about_images(&self) {
        match self.images().map(|images| images.len()) {
            Ok(0) => {}
            Ok(count) => kubectl::report!(
                "warning: a backup file does not include the content of the {count} images of the cluster; a backup with --repository does"
            ),
            Err(error) => {
                kubectl::report!("warning: a backup file does not include images; {error:#}")
            }
        }
    }
}

/// Reads and verifies the objects of a backup in a repository.
pub(super) fn read(repository: &Repository, backup: &Backup) -> Result<BackupContents> {
    let mut file = tempfile::NamedTempFile::new()?;
    repository.read_state(backup, &mut file)?;
    open(file.path(), repository.key())
}

/// Reads and verifies a backup.
///
/// # Errors
/// When a file cannot be read, the key is wrong, or the backup is damaged.
pub fn open(file: &Path, key: &str) -> Result<BackupContents> {
    let key = backup_key::to_bytes(key)?;
    let read = std::fs::File::open(file)
        .map_err(BackupError::Read)
        .and_then(|opened| store_core::backup::read(opened, key));
    let read = read.map_err(|error| match error {
        BackupError::Crypt(store_core::crypt::CryptError::WrongKey { .. }) => {
            anyhow::anyhow!("the given key is not the encryption key of this backup")
        }
        error => anyhow::Error::from(error),
    });
    let (metadata, state) = read.with_context(|| format!("reading {}", file.display()))?;
    let metadata = serde_json::from_slice(&metadata).context("unsupported backup format")?;
    Ok(BackupContents { metadata, state })
}
