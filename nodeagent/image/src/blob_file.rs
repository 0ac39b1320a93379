//! Reads files that are named after their digest, and deletes those that no longer match it.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use oci::Digest;
use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest as _, Sha256};

/// Maximum number of bytes that are read at once.
pub const CHUNK_BYTES: u64 = 256 << 10;

static NAMES: Mutex<()> = Mutex::new(());

/// Locks the names and times of blobs, so that no deletion is based on a file that was replaced or
/// used meanwhile.
pub fn lock_names() -> MutexGuard<'static, ()> {
    NAMES.lock()
}

/// Returns the digest of everything that a reader has. Blocks.
pub fn digest_of(mut reader: impl Read) -> io::Result<Digest> {
    let mut hash = Sha256::new();
    io::copy(
        &mut io::BufReader::with_capacity(CHUNK_BYTES as usize, &mut reader),
        &mut hash,
    )?;
    Ok(Digest::from_hash(hash.finalize().into()))
}

/// Open blob. All methods block. A corrupt blob is deleted, and gives an error of the kind
/// `NotFound`.
pub struct BlobFile {
    file: File,
    path: PathBuf,
    digest: Digest,
    size: u64,
    /// Number of bytes that are still to be read.
    left: u64,
    /// Hash of the bytes so far. `None` if only a part is read, and after the end.
    hash: Option<Sha256>,
}

impl BlobFile {
    /// Opens the blob with this digest in a directory.
    pub fn open(dir: &Path, digest: &Digest) -> io::Result<BlobFile> {
        let path = dir.join(digest.hex());
        let file = File::open(&path)?;
        let size = file.metadata()?.len();
        Ok(BlobFile {
            file,
            path,
            digest: digest.clone(),
            size,
            left: size,
            hash: Some(Sha256::new()),
        })
    }

    /// Returns the size of the whole blob.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Selects a part of the blob before it is read. Only the whole can be verified.
    pub fn select(&mut self, range: &Range<u64>) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(range.start))?;
        self.left = range.end.saturating_sub(range.start);
        if self.left != self.size {
            self.hash = None;
        }
        Ok(())
    }

    /// Whether everything selected has been read.
    pub fn is_at_end(&self) -> bool {
        self.left == 0
    }

    /// Returns the next bytes. The last ones are only returned if the digest matches.
    pub fn read_chunk(&mut self) -> io::Result<Bytes> {
        let mut chunk = vec![0; self.left.min(CHUNK_BYTES) as usize];
        self.file.read_exact(&mut chunk)?;
        self.left -= chunk.len() as u64;
        if let Some(hash) = &mut self.hash {
            hash.update(&chunk);
        }
        if self.left == 0
            && let Some(hash) = self.hash.take()
            && Digest::from_hash(hash.finalize().into()) != self.digest
        {
            self.delete()?;
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the copy of the blob was corrupt",
            ));
        }
        Ok(chunk.into())
    }

    /// Verifies the blob, and returns its file at the start.
    pub fn into_verified(mut self) -> io::Result<File> {
        while self.hash.is_some() {
            self.read_chunk()?;
        }
        self.file.rewind()?;
        Ok(self.file)
    }

    fn delete(&self) -> io::Result<()> {
        tracing::warn!(path = %self.path.display(), "deleting a corrupt blob");
        let _names = lock_names();
        if fs::metadata(&self.path)?.ino() == self.file.metadata()?.ino() {
            fs::remove_file(&self.path)?;
        }
        Ok(())
    }
}
