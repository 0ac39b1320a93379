//! Reads the objects and keys in a backup.

use std::path::Path;

use anyhow::{Context, Result};
use apiserver_core::admin_api::BackupMetadata;
use store_core::backup::{self, BackupError};
use store_core::checkpoint::CheckpointData;

use crate::backup_key;

/// Contents of a backup.
pub struct BackupContents {
    /// Network settings and keys of the cluster.
    pub metadata: BackupMetadata,
    /// State of the store.
    pub state: CheckpointData,
}

/// Reads and verifies a backup.
///
/// # Errors
/// When a file cannot be read, the key is wrong, or the backup is damaged.
pub fn open(file: &Path, key_file: &Path) -> Result<BackupContents> {
    let key = backup_key::read(key_file)?;
    let read =
        std::fs::File::open(file).map_err(BackupError::Read).and_then(|opened| backup::read(opened, key));
    let read = read.map_err(|error| match error {
        BackupError::Crypt(store_core::crypt::CryptError::WrongKey { .. }) => {
            anyhow::anyhow!("{} is not the encryption key of backup {}", key_file.display(), file.display())
        }
        error => anyhow::Error::from(error),
    });
    let (metadata, state) = read.with_context(|| format!("reading {}", file.display()))?;
    let metadata = serde_json::from_slice(&metadata).context("unsupported backup format")?;
    Ok(BackupContents { metadata, state })
}
