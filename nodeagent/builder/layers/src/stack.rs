//! The files that overlayfs would show for a stack of layers, without a mount.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use cri::IdMapping;
use parking_lot::Mutex;

use crate::error::LayerError;
use crate::layer::{Layer, Node, count_name};
use crate::tree::{Metadata, Time, Tree, parent};

/// Unpacked layers on top of each other.
pub struct LayerStack {
    /// Topmost first.
    layers: Vec<Layer>,
    /// For each component of the directory that was used last: its name, and the indexes of the layers that are merged
    /// in it. The next path is usually near.
    recent: Mutex<Vec<(OsString, Vec<usize>)>>,
}

impl LayerStack {
    /// Opens directories, lowest first. Without any, the tree is an empty root directory.
    pub fn open(layers: &[PathBuf]) -> Result<LayerStack, LayerError> {
        let layers = layers
            .iter()
            .rev()
            .map(|layer| Layer::open(layer, None))
            .collect::<Result<_, _>>()?;
        Ok(LayerStack {
            layers,
            recent: Mutex::default(),
        })
    }

    /// Opens the root file system of a container. Owners in `upper` are shifted back by `mapping`.
    pub fn with_upper(
        lower: &[PathBuf],
        upper: &Path,
        mapping: Option<IdMapping>,
    ) -> Result<LayerStack, LayerError> {
        let mut stack = LayerStack::open(lower)?;
        stack.layers.insert(0, Layer::open(upper, mapping)?);
        Ok(stack)
    }

    /// Must be called when a layer has got or lost a directory at `path`.
    pub(crate) fn invalidate(&mut self, path: &Path) {
        self.recent.get_mut().truncate(parent(path).iter().count());
    }

    /// Returns the indexes of the layers whose files are visible in a directory.
    fn merged(&self, directory: &Path) -> io::Result<Vec<usize>> {
        let mut recent = self.recent.lock();
        let known = directory
            .iter()
            .zip(recent.iter())
            .take_while(|(name, known)| known.0 == *name)
            .count();
        let mut indexes = match known.checked_sub(1) {
            Some(last) => recent[last].1.clone(),
            None => (0..self.layers.len()).collect(),
        };
        let mut path: PathBuf = directory.iter().take(known).collect();
        for (depth, name) in directory.iter().enumerate().skip(known) {
            path.push(name);
            for index in std::mem::take(&mut indexes) {
                let Some(node) = self.layers[index].find(&path)? else {
                    continue;
                };
                if node.is_dir() {
                    indexes.push(index);
                }
                if !node.is_dir() || node.is_opaque()? {
                    break;
                }
            }
            recent.truncate(depth);
            recent.push((name.to_owned(), indexes.clone()));
        }
        Ok(indexes)
    }

    fn find(&self, path: &Path) -> io::Result<Option<Node>> {
        for index in self.merged(parent(path))? {
            if let Some(node) = self.layers[index].find(path)? {
                return Ok((!node.is_whiteout()).then_some(node));
            }
        }
        Ok(None)
    }
}

impl Tree for LayerStack {
    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        if self.layers.is_empty() && path.as_os_str().is_empty() {
            return Ok(Some(Metadata::directory(0o755, Time::default())));
        }
        self.find(path)?.map(|node| node.metadata()).transpose()
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let mut names = BTreeSet::new();
        let mut bytes = 0;
        for index in self.merged(path)? {
            for name in self.layers[index].names(path)? {
                if !names.contains(&name) {
                    count_name(&mut bytes, &name)?;
                    names.insert(name);
                }
            }
        }
        Ok(names.into_iter().collect())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(
            self.find(path)?.ok_or(io::ErrorKind::NotFound)?.open()?,
        ))
    }
}
