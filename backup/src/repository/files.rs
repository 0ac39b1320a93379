//! Reads the files of a volume or an image, finds the damaged files, and finds other backups that
//! have them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use backup_core::manifest::{ImageBackup, Manifest, VolumeBackup};
use oci::ImageName;
use rustic_core::TreeId;
use rustic_core::repofile::{BlobType, Node};
use transfer::{Entry, Upload};

use super::blobs::{Damaged, unless_damaged};
use super::images::image_path;
use super::{Backup, Repository, from_rustic, volume_path};
use crate::tree::to_entry;

/// Paths below a [`Root`]. A directory stands for all that is in it, and the empty path for the
/// root itself.
pub(crate) type Paths = BTreeSet<PathBuf>;

/// Function that is called with each file and directory.
type Visitor<'a> = &'a mut dyn FnMut(&Entry, &Node) -> Result<()>;

/// Directory that holds a volume or an image in a backup.
pub(crate) struct Root {
    tree: TreeId,
    path: String,
}

// === impl Root ===

impl Root {
    pub fn of_volume(name: &str, data: &VolumeBackup) -> Result<Self> {
        Ok(Self {
            tree: data.tree.parse().map_err(from_rustic)?,
            path: volume_path(name),
        })
    }

    pub fn of_image(name: &ImageName, data: &ImageBackup) -> Result<Self> {
        Ok(Self {
            tree: data.tree.parse().map_err(from_rustic)?,
            path: image_path(name),
        })
    }
}

// === impl Repository ===

impl Repository {
    /// Calls `visit` with a root directory, and with everything below it. Returns the damaged
    /// directories, which are not visited.
    pub(crate) fn walk(&self, root: &Root, visit: Visitor) -> Result<Paths> {
        match unless_damaged(self.node(root.tree, &root.path))? {
            Some(node) => self.walk_node(node, visit),
            None => Ok([PathBuf::new()].into()),
        }
    }

    /// Sends the files of a volume to a node, except the `skipped` paths. Fails with [`Damaged`] if
    /// any other path is damaged. The upload must not be committed then.
    pub(crate) fn read_volume(
        &self,
        root: &Root,
        skipped: &Paths,
        upload: &mut Upload,
    ) -> Result<()> {
        let directories = self.walk(root, &mut |entry, node| {
            if entry.path().ancestors().any(|path| skipped.contains(path)) {
                return Ok(());
            }
            let needs_content = upload.add(entry)? && !node.is_dir();
            if needs_content && let Err(error) = self.dump(node, upload) {
                // If the receiving node has failed, its error is more exact.
                upload.flush()?;
                return Err(error).with_context(|| format!("cannot copy {:?}", entry.path()));
            }
            Ok(())
        })?;
        match directories.difference(skipped).next() {
            Some(path) => Err(Damaged(format!("directory {path:?} is damaged")).into()),
            None => Ok(()),
        }
    }

    /// Reads everything below a root, and returns the damaged files and directories.
    pub(crate) fn damaged_paths(&self, root: &Root) -> Result<Paths> {
        let mut files = Paths::new();
        let directories = self.walk(root, &mut |entry, node| {
            if !self.has_intact_content(node)? {
                files.insert(entry.path().to_owned());
            }
            Ok(())
        })?;
        files.extend(directories);
        Ok(files)
    }

    /// Finds the newest backup in which each of these paths is intact, by reading the path there.
    /// `root_in` locates the same volume or image in another backup.
    ///
    /// Returns backups, newest first, each with the paths that no newer backup has.
    pub(crate) fn find_intact(
        &self,
        damaged: &Backup,
        paths: &Paths,
        root_in: &dyn Fn(&Manifest) -> Option<Result<Root>>,
    ) -> Result<Vec<(Backup, Paths)>> {
        let mut remaining = paths.clone();
        let mut found = Vec::new();
        for backup in self.alternatives_to(damaged)? {
            let Some(root) = root_in(&backup.manifest).transpose()? else {
                continue;
            };
            let intact = self.intact_paths(&root, &remaining)?;
            // A restore also needs the objects of the backup.
            if !intact.is_empty() && self.has_intact_state(&backup)? {
                remaining.retain(|path| !intact.contains(path));
                found.push((backup, intact));
            }
        }
        Ok(found)
    }

    /// Returns the paths among `wanted` that exist below a root, and can be read completely.
    fn intact_paths(&self, root: &Root, wanted: &Paths) -> Result<Paths> {
        // Group the paths, so that a large directory is read only once.
        let mut directories: BTreeMap<PathBuf, BTreeMap<OsString, &PathBuf>> = BTreeMap::new();
        for path in wanted {
            let absolute = Path::new(&root.path).join(path);
            if let (Some(parent), Some(name)) = (absolute.parent(), absolute.file_name()) {
                let names = directories.entry(parent.to_owned()).or_default();
                names.insert(name.to_owned(), path);
            }
        }

        let mut intact = Paths::new();
        for (directory, names) in directories {
            let parent = unless_damaged(self.find_node(root.tree, &directory))?.flatten();
            let Some(tree) = parent.and_then(|node| node.subtree) else {
                continue;
            };
            for node in unless_damaged(self.read_tree(tree))?.into_iter().flatten() {
                let Some(&path) = names.get(&*node.name()) else {
                    continue;
                };
                let mut has_all_files = true;
                let damaged = self.walk_node(node, &mut |_, node| {
                    has_all_files = has_all_files && self.has_intact_content(node)?;
                    Ok(())
                })?;
                if has_all_files && damaged.is_empty() {
                    intact.insert(path.clone());
                }
            }
        }
        Ok(intact)
    }

    fn walk_node(&self, root: Node, visit: Visitor) -> Result<Paths> {
        let mut damaged = Paths::new();
        let mut pending = vec![(PathBuf::new(), root)];
        while let Some((path, node)) = pending.pop() {
            if let Some(tree) = node.subtree {
                let Some(children) = unless_damaged(self.read_tree(tree))? else {
                    damaged.insert(path);
                    continue;
                };
                for child in children.into_iter().rev() {
                    pending.push((path.join(child.name()), child));
                }
            }
            visit(&to_entry(&path, &node), &node)?;
        }
        Ok(damaged)
    }

    /// Returns whether all content of a file can be read. Other nodes have no content.
    fn has_intact_content(&self, node: &Node) -> Result<bool> {
        let blobs = || node.content.iter().flatten();
        // Many backups share a large file, which is not read again for each of them.
        if blobs().any(|id| self.lost_blobs.lock().contains(id)) {
            return Ok(false);
        }
        if !node.is_file() || unless_damaged(self.dump(node, &mut io::sink()))?.is_some() {
            return Ok(true);
        }

        // The dump ended at the first damaged pack, but the next backup must know all of them.
        for id in blobs() {
            if unless_damaged(self.read_blob(BlobType::Data, **id))?.is_none() {
                self.lost_blobs.lock().insert(*id);
            }
        }
        Ok(false)
    }
}
