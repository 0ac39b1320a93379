//! Unpacks the Secret of a read-only mount. The files of a Secret cannot have owners.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use directory_core::{Content, FILES, INDEX, Tree};

use crate::files;

/// Maximum size of a Secret.
const MAX_INDEX_BYTES: u64 = 1 << 20;

/// Creates the directory [`FILES`] in the volume of a packed Secret, unless it exists.
///
/// # Errors
/// If the Secret is invalid, or a file cannot be written. The call can then be repeated.
pub fn unpack(volume: &Path) -> io::Result<()> {
    let complete = volume.join(FILES);
    if files::metadata(&complete)?.is_some() {
        return Ok(());
    }
    let partial = complete.with_extension("partial");
    files::if_exists(fs::remove_dir_all(&partial))?;

    let tree: Tree = files::read_json(&volume.join(INDEX), MAX_INDEX_BYTES)?;
    for (position, (path, entry)) in tree.iter().enumerate() {
        if !files::is_reachable(&partial, path)? {
            return Err(io::Error::other(format!("{path} is not in a directory")));
        }
        let target = partial.join(path);
        match &entry.content {
            Content::Directory => fs::create_dir(&target)?,
            Content::Link(text) => symlink(text, &target)?,
            Content::File { .. } => {
                let mut source = files::open(&volume.join(position.to_string()))?;
                io::copy(&mut source, &mut File::create_new(&target)?)?;
            }
            Content::Special => continue,
        }
        files::set_permissions(&target, entry)?;
    }
    fs::rename(partial, complete)
}
