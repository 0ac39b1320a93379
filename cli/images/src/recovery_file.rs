//! Keeps the recovery file of the backups out of images. Whoever has that file can take over the cluster.

use std::path::Path;

use admin_types::restore::RECOVERY_FILE_TITLE;
use anyhow::{Result, ensure};

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Fails if the file at `path`, which begins with the bytes `start`, is a recovery file.
pub(crate) fn refuse(path: &Path, start: &[u8]) -> Result<()> {
    refuse_in("an image", path, start)
}

/// Keeps a recovery file out of `place`, such as "a volume".
///
/// # Errors
/// If the file at `path`, which begins with the bytes `start`, is a recovery file.
pub fn refuse_in(place: &str, path: &Path, start: &[u8]) -> Result<()> {
    let text = start
        .strip_prefix(BYTE_ORDER_MARK)
        .unwrap_or(start)
        .trim_ascii_start();
    ensure!(
        !text.starts_with(RECOVERY_FILE_TITLE.as_bytes()),
        "cannot put {} into {place}: it is a recovery file, which gives access to all backups; move it out of the \
         project",
        path.display()
    );
    Ok(())
}
