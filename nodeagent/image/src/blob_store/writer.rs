//! Writes blobs: at once, or as uploads that later requests continue, also after a restart. All
//! methods block.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use oci::Digest;
use registry_core::node_api;
use sha2::{Digest as _, Sha256};

use super::{BlobError, BlobStore, UPLOADS_DIR, age, files};
use crate::blob_file;
use crate::content_store::TempPath;
use crate::disk_space;

/// Time without a write after which an upload is deleted.
const UPLOAD_LIFETIME: Duration = Duration::from_secs(3600);

/// Maximum number of unfinished uploads of a namespace.
const MAX_UPLOADS: usize = 1000;

/// Maximum size of the unfinished uploads of a namespace, in percent of the disk.
const MAX_UPLOADS_PERCENT: u64 = 25;

/// Number of bytes of an upload between two checks of [`MAX_UPLOADS_PERCENT`].
const QUOTA_INTERVAL: u64 = 4 << 20;

/// Exclusive right to change or delete an upload.
struct UploadLock {
    store: Arc<BlobStore>,
    path: PathBuf,
}

/// File that a writer appends to.
enum Target {
    Temporary(TempPath),
    Upload(UploadLock),
}

/// Content that is going to be a blob.
pub(crate) struct BlobWriter {
    store: Arc<BlobStore>,
    /// Directory of the namespace's blobs.
    dir: PathBuf,
    target: Target,
    file: File,
    size: u64,
    /// Hash of the content, if this writer has written all of it.
    hash: Option<Sha256>,
}

impl Drop for UploadLock {
    fn drop(&mut self) {
        self.store.locked_uploads.lock().remove(&self.path);
    }
}

// === impl BlobStore ===

impl BlobStore {
    /// Starts a blob of at least `size` bytes. It is discarded unless it is committed.
    pub(crate) fn write_blob(
        self: &Arc<Self>,
        namespace: &str,
        size: u64,
    ) -> Result<BlobWriter, BlobError> {
        let dir = self.blobs_dir(namespace)?;
        let temp_path = self.temp_path()?;
        let file = File::create_new(temp_path.path())?;
        disk_space::check(&file, size)?;
        let store = Arc::clone(self);
        let target = Target::Temporary(temp_path);
        Ok(BlobWriter {
            store,
            dir,
            target,
            file,
            size: 0,
            hash: Some(Sha256::new()),
        })
    }

    /// Creates an upload unless it exists. Returns its size.
    pub(crate) fn create_upload(
        self: &Arc<Self>,
        namespace: &str,
        id: &str,
    ) -> Result<u64, BlobError> {
        let dir = self.namespace_dir(UPLOADS_DIR, namespace)?;
        let lock = self.lock_upload(self.upload_path(namespace, id)?)?;
        let _names = blob_file::lock_names();
        if !lock.path.exists() && atomic_file::entries(&dir)?.len() >= MAX_UPLOADS {
            return Err(BlobError::TooManyUploads);
        }
        self.create_dir(&dir)?;
        disk_space::check(File::open(&dir)?, 0)?;
        Ok(File::options()
            .create(true)
            .append(true)
            .open(&lock.path)?
            .metadata()?
            .len())
    }

    /// Returns the size of an upload.
    pub(crate) fn upload_size(&self, namespace: &str, id: &str) -> Result<u64, BlobError> {
        Ok(fs::metadata(self.upload_path(namespace, id)?)?.len())
    }

    /// Continues an upload, which must have `offset` bytes if that is given.
    pub(crate) fn continue_upload(
        self: &Arc<Self>,
        namespace: &str,
        id: &str,
        offset: Option<u64>,
    ) -> Result<BlobWriter, BlobError> {
        let lock = self.lock_upload(self.upload_path(namespace, id)?)?;
        let file = File::options().append(true).open(&lock.path)?;
        let size = file.metadata()?.len();
        if offset.is_some_and(|offset| offset != size) {
            return Err(BlobError::WrongOffset { size });
        }
        let store = Arc::clone(self);
        let dir = self.blobs_dir(namespace)?;
        let hash = (size == 0).then(Sha256::new);
        Ok(BlobWriter {
            store,
            dir,
            target: Target::Upload(lock),
            file,
            size,
            hash,
        })
    }

    /// Deletes an upload. Returns the size that it had.
    pub(crate) fn delete_upload(
        self: &Arc<Self>,
        namespace: &str,
        id: &str,
    ) -> Result<u64, BlobError> {
        let lock = self.lock_upload(self.upload_path(namespace, id)?)?;
        let size = fs::metadata(&lock.path)?.len();
        fs::remove_file(&lock.path)?;
        Ok(size)
    }

    /// Deletes the uploads that have had no write for [`UPLOAD_LIFETIME`].
    pub(super) fn expire_uploads(self: &Arc<Self>) -> io::Result<()> {
        let is_expired = |metadata: &fs::Metadata| age(metadata) >= UPLOAD_LIFETIME;
        for dir in atomic_file::entries(&self.dir.join(UPLOADS_DIR))? {
            for (path, _) in files(&dir.path())?
                .into_iter()
                .filter(|(_, metadata)| is_expired(metadata))
            {
                if let Ok(lock) = self.lock_upload(path)
                    && fs::metadata(&lock.path).is_ok_and(|metadata| is_expired(&metadata))
                {
                    fs::remove_file(&lock.path)?;
                }
            }
            let _names = blob_file::lock_names();
            // This fails if the namespace has other uploads.
            let _ = fs::remove_dir(dir.path());
        }
        Ok(())
    }

    fn upload_path(&self, namespace: &str, id: &str) -> Result<PathBuf, BlobError> {
        if !node_api::is_upload_id(id) {
            return Err(BlobError::Invalid(format!("invalid upload ID {id:.70}")));
        }
        Ok(self.namespace_dir(UPLOADS_DIR, namespace)?.join(id))
    }

    fn lock_upload(self: &Arc<Self>, path: PathBuf) -> Result<UploadLock, BlobError> {
        if !self.locked_uploads.lock().insert(path.clone()) {
            return Err(BlobError::Busy);
        }
        Ok(UploadLock {
            store: Arc::clone(self),
            path,
        })
    }
}

// === impl BlobWriter ===

impl BlobWriter {
    /// Returns the size of the content so far.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Appends bytes. If that fails, the content is discarded, so that it does not keep the disk
    /// full.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), BlobError> {
        let size = self.size + bytes.len() as u64;
        let written = self
            .check_space(size)
            .and_then(|()| self.file.write_all(bytes));
        written.inspect_err(|_| self.discard())?;
        if let Some(hash) = &mut self.hash {
            hash.update(bytes);
        }
        self.size = size;
        Ok(())
    }

    /// Makes the content a blob, and returns its size when it is on disk. Otherwise the content is
    /// discarded.
    pub(crate) fn commit(mut self, digest: &Digest) -> Result<u64, BlobError> {
        let actual = match self.hash.take() {
            Some(hash) => Digest::from_hash(hash.finalize().into()),
            None => blob_file::digest_of(File::open(self.path())?)?,
        };
        self.store
            .commit(self.path(), &self.dir, digest, actual)
            .inspect_err(|_| self.discard())?;
        Ok(self.size)
    }

    fn check_space(&self, size: u64) -> io::Result<()> {
        disk_space::check(&self.file, size - self.size)?;
        let Target::Upload(lock) = &self.target else {
            return Ok(());
        };
        let is_due = self.size == 0 || self.size / QUOTA_INTERVAL != size / QUOTA_INTERVAL;
        if !is_due {
            return Ok(());
        }
        let Some(dir) = lock.path.parent() else {
            return Ok(());
        };
        let used: u64 = files(dir)?.iter().map(|(_, metadata)| metadata.len()).sum();
        let limit = disk_space::measure(&self.file)?.0.bytes / 100 * MAX_UPLOADS_PERCENT;
        if limit > 0 && used + (size - self.size) > limit {
            let message = format!(
                "the unfinished uploads of a namespace may take {MAX_UPLOADS_PERCENT}% of a node's disk; push fewer \
                 or smaller layers at once"
            );
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
        }
        Ok(())
    }

    fn path(&self) -> &Path {
        match &self.target {
            Target::Temporary(path) => path.path(),
            Target::Upload(lock) => &lock.path,
        }
    }

    fn discard(&self) {
        // An upload that stays expires, and a temporary file is removed at the next start.
        if let Err(error) = atomic_file::ignore_not_found(fs::remove_file(self.path())) {
            tracing::warn!(path = ?self.path(), %error, "cannot remove a partial blob; leaving it");
        }
    }
}
