//! Lists directories for callers that continue with whatever can be read.

use std::fs::{self, DirEntry};
use std::io::ErrorKind;
use std::path::Path;

/// Returns the readable entries of a directory, and logs errors. A path that does not exist or is
/// not a directory has no entries.
pub(crate) fn entries(dir: &Path) -> Vec<DirEntry> {
    let listing = match fs::read_dir(dir) {
        Ok(listing) => listing,
        Err(error) => {
            if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) {
                tracing::warn!(?dir, %error, "cannot list a directory; treating it as empty");
            }
            return Vec::new();
        }
    };

    let mut entries = Vec::new();
    for entry in listing {
        match entry {
            Ok(entry) => entries.push(entry),
            Err(error) => tracing::warn!(?dir, %error, "cannot read an entry; skipping it"),
        }
    }
    entries
}
