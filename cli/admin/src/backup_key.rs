//! File with the encryption key of backups.

use std::path::Path;

use anyhow::{Context, Result};
use hostfile::{Access, Durability};

/// Reads an encryption key from a file with 64 hexadecimal digits.
///
/// # Errors
/// When the file cannot be read, or contains anything else.
pub fn read(path: &Path) -> Result<[u8; 32]> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("reading the key file {}", path.display()))?;
    let bytes = hex::decode(text.trim()).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    bytes.with_context(|| format!("invalid key file {}: expected 64 hexadecimal digits", path.display()))
}

/// Writes a new key file that only its owner can read.
///
/// # Errors
/// When the file cannot be written.
pub fn write(path: &Path, key: [u8; 32]) -> Result<()> {
    let text = format!("{}\n", hex::encode(key));
    hostfile::write(path, text.as_bytes(), Access::Owner, Durability::Synced)
        .with_context(|| format!("cannot write the key file {}", path.display()))
}
