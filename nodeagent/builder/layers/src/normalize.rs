//! Turns the upper directory of a `RUN` instruction into a layer.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cri::IdMapping;
use image_store::lower_layers::OPAQUE_ATTRIBUTE;
use rustix::fs::AtFlags;

use crate::budget::{Budget, Meter};
use crate::error::{Context, LayerError};
use crate::layer::{Layer, Node};
use crate::mount_points;
use crate::stack::LayerStack;
use crate::tree::{Kind, Tree, parent};
use crate::walk::walk;

/// Changes `upper` in place, so that it can be a lower layer above `lower` (lowest first). No
/// process may use it.
///
/// Owners, ACLs and capabilities become those that the pod with `mapping` saw. Sockets and
/// attributes of overlayfs are removed, and so are the mount points of the runtime and those at
/// `mount_targets`, unless `lower` has them.
pub fn normalize(
    upper: &Path,
    lower: &[PathBuf],
    mapping: Option<IdMapping>,
    mount_targets: &[PathBuf],
    budget: &Budget,
) -> Result<(), LayerError> {
    let upper = Layer::open(upper, mapping)?;
    let lower = LayerStack::open(lower)?;
    for path in mount_points::find(&upper, &lower, mount_targets)?
        .iter()
        .rev()
    {
        remove(&upper, path).context("remove the mount point", path)?;
    }
    let meter = Meter::new(budget);
    let mut visit = |path: &Path| {
        let node = upper.get(path).context("read", path)?;
        let size = normalize_file(&upper, &lower, path, &node).context("convert", path)?;
        if size > budget.max_bytes {
            let detail = format!(
                "its {size} bytes exceed the limit of {} for a layer; the holes of a sparse file count, \
                 so remove it in the same step (for lastlog and faillog, use useradd --no-log-init)",
                budget.max_bytes
            );
            return Err(LayerError::invalid(path, detail));
        }
        // Each name of a file counts its share.
        meter.content(size / node.links())?;
        Ok(node.is_dir())
    };
    visit(Path::new(""))?;
    walk(Path::new(""), &meter, |path| upper.names(path), &mut visit)
}

/// Returns the size of the file.
fn normalize_file(upper: &Layer, lower: &LayerStack, path: &Path, node: &Node) -> io::Result<u64> {
    let metadata = node.metadata()?;
    if metadata.kind == Kind::Socket {
        remove(upper, path)?;
        // What the socket has replaced must stay deleted.
        if lower.metadata(path)?.is_some() {
            create_whiteout(upper, path)?;
        }
        return Ok(0);
    }
    for name in node.xattr_names()? {
        let is_kept = if name == OPAQUE_ATTRIBUTE {
            // Some kernels mark every new directory, which would make the digest depend on the
            // node.
            node.is_opaque()?
                && lower
                    .metadata(path)?
                    .is_some_and(|existing| existing.is_dir())
        } else {
            // Labels of the host's security module cannot be removed. They are not packed.
            metadata.xattrs.contains_key(&name) || name.as_bytes().starts_with(b"security.")
        };
        if !is_kept {
            rustix::fs::removexattr(node.path(), &name)?;
        }
    }
    let is_shifted = (metadata.uid, metadata.gid) != (node.stat.st_uid, node.stat.st_gid);
    if is_shifted || !metadata.xattrs.is_empty() {
        node.set_metadata(&metadata)?;
    }
    Ok(metadata.size)
}

/// Removes a file or an empty directory. The time of its parent stays.
fn remove(upper: &Layer, path: &Path) -> io::Result<()> {
    let directory = upper.get(parent(path))?;
    let flags = if upper.get(path)?.is_dir() {
        AtFlags::REMOVEDIR
    } else {
        AtFlags::empty()
    };
    rustix::fs::unlinkat(&directory.fd, path.file_name().unwrap_or_default(), flags)?;
    directory.set_mtime(directory.mtime())
}

fn create_whiteout(upper: &Layer, path: &Path) -> io::Result<()> {
    let directory = upper.get(parent(path))?;
    let name = path.file_name().unwrap_or_default();
    let device = rustix::fs::FileType::CharacterDevice;
    rustix::fs::mknodat(&directory.fd, name, device, rustix::fs::Mode::empty(), 0)?;
    directory.set_mtime(directory.mtime())
}

/// Returns a file of a layer whose user or group does not exist in the user namespace of a pod.
pub fn find_unmapped_owner(
    directory: &Path,
    budget: &Budget,
) -> Result<Option<PathBuf>, LayerError> {
    let layer = Layer::open(directory, None)?;
    let mut found = None;
    let visit = |path: &Path| {
        let node = layer.get(path).context("read", path)?;
        if node.stat.st_uid.max(node.stat.st_gid) >= IdMapping::LENGTH {
            found = Some(path.to_owned());
        }
        Ok(found.is_none() && node.is_dir())
    };
    walk(
        Path::new(""),
        &Meter::new(budget),
        |path| layer.names(path),
        visit,
    )?;
    Ok(found)
}

/// Returns the disk space in bytes that a layer, or another directory, takes.
pub fn disk_usage(directory: &Path, budget: &Budget) -> Result<u64, LayerError> {
    let layer = Layer::open(directory, None)?;
    let mut bytes = 0u64;
    let visit = |path: &Path| {
        let Some(node) = layer.find(path).context("read", path)? else {
            return Ok(false);
        };
        let names = if node.is_dir() { 1 } else { node.links() };
        bytes = bytes.saturating_add(node.stat.st_blocks as u64 * 512 / names);
        Ok(node.is_dir())
    };
    walk(
        Path::new(""),
        &Meter::new(budget),
        |path| layer.names(path),
        visit,
    )?;
    Ok(bytes)
}
