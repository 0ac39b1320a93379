//! A node's copies of the blobs of the cluster's images: `namespaces/NAMESPACE/…`,
//! `uploads/NAMESPACE/…` and `tmp/`.
//!
//! A blob is verified, synced, and then renamed into its namespace. The node deletes an intact blob
//! only when an API server tells it to, however full the disk is.

mod maintenance;
mod writer;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use atomic_file::entries;
use futures::future::BoxFuture;
use oci::{Digest, name};
use parking_lot::Mutex;
use registry_core::node_api::{Inventory, StoredBlob};
use tokio::sync::Notify;

pub(crate) use self::writer::BlobWriter;
use crate::blob_file::{self, BlobFile};
use crate::content_store::TempPath;
use crate::disk_space;
use crate::layer_cache::LayerCache;

const BLOBS_DIR: &str = "namespaces";
const UPLOADS_DIR: &str = "uploads";
const TEMP_DIR: &str = "tmp";

/// The disk is short when less than this is free above the node's reserve.
const HEADROOM_BYTES: u64 = 512 << 20;

/// Error of a [`BlobStore`].
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// A name or a parameter is invalid, or a body is incomplete.
    #[error("{0}")]
    Invalid(String),
    /// The node does not have the blob or the upload.
    #[error("the node has no such blob or upload")]
    NotFound,
    /// The content is not what the caller said.
    #[error("the content has the digest {actual}, not {expected}")]
    WrongDigest {
        /// Digest that the caller gave.
        expected: Digest,
        /// Digest of the content.
        actual: Digest,
    },
    /// A chunk does not start at the end of its upload.
    #[error("the upload has {size} bytes; continue it at this offset")]
    WrongOffset {
        /// Size of the upload.
        size: u64,
    },
    /// Another request is writing to the upload.
    #[error("another request is writing to the upload; try again when it has ended")]
    Busy,
    /// The blob is not deleted, because it is younger than the caller expects.
    #[error("the blob was written or used recently")]
    RecentlyUsed,
    /// The namespace has reached the limit of uploads.
    #[error(
        "the namespace has too many unfinished uploads; finish or cancel some, or wait an hour until they expire"
    )]
    TooManyUploads,
    /// The disk has no room for the blob.
    #[error("cannot store the blob: {0}")]
    DiskFull(io::Error),
    /// A file operation failed.
    #[error("cannot access the blobs of the node: {0}")]
    Io(io::Error),
}

impl From<io::Error> for BlobError {
    fn from(error: io::Error) -> BlobError {
        match error.kind() {
            io::ErrorKind::NotFound => BlobError::NotFound,
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => BlobError::DiskFull(error),
            _ => BlobError::Io(error),
        }
    }
}

/// The blobs of one node. Only one process may use its directory.
pub struct BlobStore {
    dir: PathBuf,
    /// Paths of the uploads that a request is changing.
    locked_uploads: Mutex<BTreeSet<PathBuf>>,
    /// Number of the next temporary file.
    serial: AtomicU64,
    /// Starts the maintenance of a store that was unused.
    written: Notify,
    /// The layers that the blob API serves below `/cache`.
    pub(crate) layer_cache: OnceLock<Arc<LayerCache>>,
}

// === impl BlobStore ===

impl BlobStore {
    /// Opens the store, and removes the leftovers of a crash. Creates nothing. Blocks.
    pub fn open(dir: &Path) -> io::Result<Arc<BlobStore>> {
        for entry in entries(&dir.join(TEMP_DIR))? {
            fs::remove_file(entry.path())?;
        }
        Ok(Arc::new(BlobStore {
            dir: dir.to_owned(),
            locked_uploads: Mutex::default(),
            serial: AtomicU64::new(0),
            written: Notify::new(),
            layer_cache: OnceLock::new(),
        }))
    }

    /// Adds a small blob to a namespace, and returns its digest when it is on disk.
    pub fn put(
        self: &Arc<Self>,
        namespace: &str,
        bytes: &[u8],
    ) -> BoxFuture<'_, Result<Digest, BlobError>> {
        let namespace = namespace.to_owned();
        let bytes = bytes.to_vec();
        Box::pin(self.blocking(move |store| {
            let digest = Digest::of(&bytes);
            let mut writer = store.write_blob(&namespace, bytes.len() as u64)?;
            writer.write(&bytes)?;
            writer.commit(&digest).map(|_| digest)
        }))
    }

    /// Adds a file to a namespace, unless that has the blob. It is verified and synced. The caller
    /// may delete the file afterwards, but must not write to it: the blob is a hard link if
    /// possible.
    pub fn import(
        self: &Arc<Self>,
        namespace: &str,
        digest: &Digest,
        file: &Path,
    ) -> BoxFuture<'_, Result<(), BlobError>> {
        let namespace = namespace.to_owned();
        let digest = digest.clone();
        let file = file.to_owned();

        Box::pin(self.blocking(move |store| {
            let size = fs::metadata(&file).map_err(BlobError::Io)?.len();
            match store.touch(&namespace, &digest) {
                Ok(stored) if stored == size => return Ok(()),
                Ok(_) | Err(BlobError::NotFound) => {}
                Err(error) => return Err(error),
            }

            // Copy the file only if it cannot be linked.
            let temp_path = store.temp_path()?;
            if let Err(error) = fs::hard_link(&file, temp_path.path()) {
                tracing::debug!(?file, %error, "cannot link a blob; copying it");
                disk_space::check(File::open(&store.dir)?, size)?;
                fs::copy(&file, temp_path.path())?;
            }

            let actual = blob_file::digest_of(File::open(temp_path.path())?)?;
            store.commit(
                temp_path.path(),
                &store.blobs_dir(&namespace)?,
                &digest,
                actual,
            )
        }))
    }

    /// Runs file operations on another thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<BlobStore>) -> Result<T, BlobError> + Send + 'static,
    ) -> Result<T, BlobError> {
        let store = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&store))
            .await
            .map_err(io::Error::other)?
    }

    /// Opens a blob. Blocks, like all following methods.
    pub(crate) fn open_blob(
        &self,
        namespace: &str,
        digest: &Digest,
    ) -> Result<BlobFile, BlobError> {
        Ok(BlobFile::open(&self.blobs_dir(namespace)?, digest)?)
    }

    /// Resets the age of a blob, and returns its size.
    pub(crate) fn touch(&self, namespace: &str, digest: &Digest) -> Result<u64, BlobError> {
        let _names = blob_file::lock_names();
        let file = File::open(self.blobs_dir(namespace)?.join(digest.hex()))?;
        file.set_modified(SystemTime::now())?;
        Ok(file.metadata()?.len())
    }

    /// Deletes a blob, unless it was written or touched within `min_age`.
    pub(crate) fn delete(
        &self,
        namespace: &str,
        digest: &Digest,
        min_age: Duration,
    ) -> Result<(), BlobError> {
        let dir = self.blobs_dir(namespace)?;
        let path = dir.join(digest.hex());
        let _names = blob_file::lock_names();
        if age(&fs::metadata(&path)?) < min_age {
            return Err(BlobError::RecentlyUsed);
        }
        fs::remove_file(path)?;
        // This fails unless it was the last blob of the namespace.
        let _ = fs::remove_dir(dir);
        Ok(())
    }

    /// Lists all blobs.
    pub(crate) fn inventory(&self) -> Result<Inventory, BlobError> {
        let mut blobs = Vec::new();
        for dir in entries(&self.dir.join(BLOBS_DIR))? {
            let namespace = dir.file_name().to_string_lossy().into_owned();
            if !name::is_namespace(&namespace) {
                continue;
            }

            for (path, metadata) in files(&dir.path())? {
                let hex = path.file_name().unwrap_or_default().to_string_lossy();
                let Ok(digest) = Digest::from_hex(&hex) else {
                    continue;
                };
                let size = metadata.len();
                let age_seconds = age(&metadata).as_secs();
                blobs.push(StoredBlob {
                    namespace: namespace.clone(),
                    digest,
                    size,
                    age_seconds,
                });
            }
        }

        let room = File::open(&self.dir).and_then(|dir| disk_space::check(dir, HEADROOM_BYTES));
        let is_disk_short = room.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        Ok(Inventory {
            blobs,
            is_disk_short,
        })
    }

    /// Makes a file with the `actual` digest a blob in `dir`, in place of any other copy.
    fn commit(
        &self,
        path: &Path,
        dir: &Path,
        expected: &Digest,
        actual: Digest,
    ) -> Result<(), BlobError> {
        if actual != *expected {
            return Err(BlobError::WrongDigest {
                expected: expected.clone(),
                actual,
            });
        }

        // Sync the content before it appears under its digest.
        let file = File::open(path)?;
        file.sync_all()?;

        {
            let _names = blob_file::lock_names();
            file.set_modified(SystemTime::now())?;
            self.create_dir(dir)?;
            fs::rename(path, dir.join(expected.hex()))?;
        }

        // Another request may have created the parents without having synced them yet.
        let mut parents = dir
            .ancestors()
            .take(4)
            .filter(|dir| !dir.as_os_str().is_empty());
        Ok(parents.try_for_each(atomic_file::sync_dir)?)
    }

    fn blobs_dir(&self, namespace: &str) -> Result<PathBuf, BlobError> {
        self.namespace_dir(BLOBS_DIR, namespace)
    }

    fn namespace_dir(&self, parent: &str, namespace: &str) -> Result<PathBuf, BlobError> {
        if !name::is_namespace(namespace) {
            return Err(BlobError::Invalid(format!(
                "invalid namespace {namespace:.70}"
            )));
        }
        Ok(self.dir.join(parent).join(namespace))
    }

    fn temp_path(&self) -> io::Result<TempPath> {
        let dir = self.dir.join(TEMP_DIR);
        self.create_dir(&dir)?;
        Ok(TempPath::new(dir.join(
            self.serial.fetch_add(1, Ordering::Relaxed).to_string(),
        )))
    }

    /// Creates a directory that other users of the host cannot read.
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)?;
        self.written.notify_one();
        Ok(())
    }
}

/// Returns the files in a directory that may be missing, and may change meanwhile.
fn files(dir: &Path) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
    let mut files = Vec::new();
    for entry in entries(dir)? {
        match entry.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            metadata => files.push((entry.path(), metadata?)),
        }
    }
    Ok(files)
}

/// Returns the time since the last change of a file. It is 0 if the clock was set back to before
/// the change.
fn age(metadata: &fs::Metadata) -> Duration {
    metadata
        .modified()
        .ok()
        .and_then(|time| time.elapsed().ok())
        .unwrap_or_default()
}
