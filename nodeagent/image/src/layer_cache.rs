//! Compressed layers that were pulled without credentials, which the node gives to other nodes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use oci::Digest;
use parking_lot::Mutex;

use crate::blob_file::BlobFile;

/// How far the node is with getting a layer that it does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LayerState {
    /// It asks the cluster for it.
    Wanted,
    /// It downloads it from a registry.
    Downloading,
}

/// The cached layers of a content directory, and those that this node is about to add.
pub struct LayerCache {
    dir: PathBuf,
    /// One state for each announcement, since several pulls may need the same layer.
    announced: Mutex<BTreeMap<Digest, Vec<LayerState>>>,
}

/// Tells other nodes, until it is dropped, that the cache is going to have a layer.
pub struct Announcement {
    cache: Arc<LayerCache>,
    digest: Digest,
    state: LayerState,
}

impl LayerCache {
    /// Creates the cache. Its directory is created with the first layer.
    pub fn new(dir: PathBuf) -> Arc<LayerCache> {
        Arc::new(LayerCache {
            dir,
            announced: Mutex::default(),
        })
    }

    /// Opens a layer. Blocks.
    pub fn open(&self, digest: &Digest) -> io::Result<BlobFile> {
        BlobFile::open(&self.dir, digest)
    }

    /// Adds a verified download. The caller has a lease until a record refers to the layer. Blocks.
    pub fn add(&self, digest: &Digest, download: &Path) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        // It needs no sync, because every reader verifies it.
        fs::rename(download, self.dir.join(digest.hex()))
    }

    /// Returns the furthest state that a pull has announced for a layer.
    pub fn state(&self, digest: &Digest) -> Option<LayerState> {
        self.announced.lock().get(digest)?.iter().copied().max()
    }

    /// Announces a layer.
    pub fn announce(self: &Arc<Self>, digest: &Digest, state: LayerState) -> Announcement {
        self.announced
            .lock()
            .entry(digest.clone())
            .or_default()
            .push(state);
        Announcement {
            cache: Arc::clone(self),
            digest: digest.clone(),
            state,
        }
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        let mut announced = self.cache.announced.lock();
        let Some(states) = announced.get_mut(&self.digest) else {
            return;
        };
        if let Some(index) = states.iter().position(|state| *state == self.state) {
            states.swap_remove(index);
        }
        if states.is_empty() {
            announced.remove(&self.digest);
        }
    }
}
