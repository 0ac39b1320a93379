//! File with the encryption key of backups.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use atomic_file::{Access, AtomicFile, Durability};

/// Environment variable in which a server passes the text of a recovery file to the command that it runs.
pub const TARGET_VARIABLE: &str = "ORLOP_INTERNAL_BACKUP_TARGET";

/// Returns `~/.orlop`, the default place of keys and backups, and creates it for its owner alone. The error advises `flag`.
///
/// The current directory is often a project, from which a key would reach a commit or an image.
pub(crate) fn default_directory(flag: &str) -> Result<PathBuf> {
    let home = std::env::home_dir().filter(|home| home.is_absolute());
    let home =
        home.with_context(|| format!("cannot find your home directory; give a path with {flag}"))?;
    let directory = home.join(".orlop");

    let mut builder = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    let created = builder.recursive(true).create(&directory);
    created.with_context(|| {
        format!(
            "cannot create {}; give another path with {flag}",
            directory.display()
        )
    })?;
    Ok(directory)
}

/// Returns the text of a key file, which has 64 hexadecimal digits.
///
/// # Errors
/// When the file cannot be read, or contains anything else.
pub fn read(path: &Path) -> Result<String> {
    let text = std::fs::read_to_string(path)
        .with_context(|| format!("reading the key file {}", path.display()))?;
    to_bytes(text.trim()).with_context(|| format!("invalid key file {}", path.display()))?;
    Ok(text.trim().to_owned())
}

/// Converts the text of a key.
///
/// # Errors
/// When it is not 64 hexadecimal digits.
pub fn to_bytes(key: &str) -> Result<[u8; 32]> {
    // Error ignored: it could quote the key, so the next line returns another one.
    let bytes = hex::decode(key)
        .ok()
        .and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    bytes.context("expected a key of 64 hexadecimal digits")
}

/// Writes a new key file that only its owner can read.
///
/// # Errors
/// When the file cannot be written, or exists: backups may need the key that it has.
pub fn write(path: &Path, key: [u8; 32]) -> Result<()> {
    let write = || {
        let mut file = AtomicFile::create(path, Access::Owner)?;
        writeln!(file, "{}", hex::encode(key))?;
        file.commit_new(Durability::Synced)
    };
    write().with_context(|| format!("cannot write the key file {}", path.display()))
}
