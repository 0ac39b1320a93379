//! Finds what an upper directory has only because the runtime has mounted something.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use crate::error::{Context, LayerError};
use crate::layer::Layer;
use crate::stack::LayerStack;
use crate::tree::{Kind, Metadata, Tree, resolve};

/// What the runtime mounts in every container.
const STANDARD: [&str; 6] = [
    "/proc",
    "/sys",
    "/dev",
    "/etc/hosts",
    "/etc/hostname",
    "/etc/resolv.conf",
];

/// Returns the mount points in `upper`, and the parents that exist only for them.
///
/// Targets are resolved in the lower layers, as they were when the container started. If the command has put a symlink
/// in the place of a parent since, nothing is found below it (CVE-2024-23652).
pub(crate) fn find(
    upper: &Layer,
    lower: &LayerStack,
    targets: &[PathBuf],
) -> Result<BTreeSet<PathBuf>, LayerError> {
    let mut candidates = BTreeSet::new();
    for target in STANDARD
        .iter()
        .map(Path::new)
        .chain(targets.iter().map(PathBuf::as_path))
    {
        match resolve(lower, target) {
            Ok(path) => candidates.extend(path.ancestors().map(Path::to_owned)),
            // The runtime cannot have mounted anything at such a path.
            Err(LayerError::Invalid { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    candidates.remove(Path::new(""));
    let mut found = BTreeSet::new();
    // Children come before their parents.
    for path in candidates.into_iter().rev() {
        if is_leftover(upper, lower, &path, &found).context("read", &path)? {
            found.insert(path);
        }
    }
    Ok(found)
}

/// Whether `path` holds nothing of the command, apart from the leftovers in `found`.
fn is_leftover(
    upper: &Layer,
    lower: &LayerStack,
    path: &Path,
    found: &BTreeSet<PathBuf>,
) -> io::Result<bool> {
    let Some(node) = upper.find(path)? else {
        return Ok(false);
    };
    if upper
        .names(path)?
        .iter()
        .any(|name| !found.contains(&path.join(name)))
    {
        return Ok(false);
    }
    let metadata = node.metadata()?;
    let Some(original) = lower.metadata(path)? else {
        return Ok(metadata.is_dir() || (metadata.kind == Kind::File && metadata.size == 0));
    };
    for ancestor in path.ancestors() {
        if upper.get(ancestor)?.is_opaque()? {
            return Ok(false);
        }
    }
    // Overlayfs has copied it up. A mount point in a directory has changed its time.
    let mtime = if metadata.is_dir() {
        original.mtime
    } else {
        metadata.mtime
    };
    let is_plain = matches!(metadata.kind, Kind::Directory | Kind::File);
    Ok(is_plain
        && Metadata {
            mtime,
            inode: original.inode,
            ..metadata
        } == original)
}
