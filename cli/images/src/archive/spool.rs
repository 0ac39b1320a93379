//! Content in parts of files. Temporary files have no name, so they disappear however the command ends.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use image_repository::Document;
use image_repository::response::{Chunks, MAX_DOCUMENT_BYTES};
use indicatif::ProgressBar;
use oci::{Descriptor, Digest, media_type};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::tree::Source;

const READ_BYTES: u64 = 256 << 10;
const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
const XZ: &[u8] = b"\xfd7zXZ\0";

/// Part of a file. Reading consumes it from its start, writing extends it.
#[derive(Clone)]
pub struct Slice {
    file: Arc<Mutex<File>>,
    start: u64,
    size: u64,
}

/// Manifests and blobs in local files.
#[derive(Default)]
pub struct LocalBlobs(pub BTreeMap<Digest, Slice>);

/// Returns the content of a file, or of stdin for `-`. Blocks.
pub fn open(path: &Path, bar: &ProgressBar) -> Result<Slice> {
    if path == Path::new("-") {
        ensure!(
            !io::IsTerminal::is_terminal(&io::stdin()),
            "stdin is a terminal; name a file, or redirect it"
        );
        return Slice::copy_of(bar.wrap_read(io::stdin().lock()));
    }
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Slice::copy_of(bar.wrap_read(file));
    }
    Ok(Slice {
        file: Arc::new(Mutex::new(file)),
        start: 0,
        size: metadata.len(),
    })
}

// === impl Slice ===

impl Slice {
    /// Returns an empty temporary file.
    pub fn temporary() -> Result<Self> {
        let file = tempfile::tempfile()
            .context("cannot create a temporary file; set TMPDIR to another directory")?;
        Ok(Self {
            file: Arc::new(Mutex::new(file)),
            start: 0,
            size: 0,
        })
    }

    /// Copies all of a reader into a temporary file.
    pub fn copy_of(reader: impl Read) -> Result<Self> {
        let mut copy = Self::temporary()?;
        io::copy(
            &mut BufReader::with_capacity(READ_BYTES as usize, reader),
            &mut copy,
        )?;
        Ok(copy)
    }

    /// Returns the number of bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns a part of this slice, if it is that long.
    pub fn part(&self, offset: u64, size: u64) -> Option<Self> {
        (offset.checked_add(size)? <= self.size).then(|| Self {
            file: self.file.clone(),
            start: self.start + offset,
            size,
        })
    }

    /// Appends what `write` writes, and returns that part.
    pub fn append(&mut self, write: impl FnOnce(&mut Self) -> Result<()>) -> Result<Self> {
        let offset = self.size;
        write(self)?;
        Ok(Self {
            file: self.file.clone(),
            start: self.start + offset,
            size: self.size - offset,
        })
    }

    /// Reads content that must fit into memory.
    pub fn bytes(&self) -> Result<Bytes> {
        ensure!(
            self.size <= MAX_DOCUMENT_BYTES,
            "a document is larger than {MAX_DOCUMENT_BYTES} bytes"
        );
        let mut bytes = Vec::new();
        self.clone().read_to_end(&mut bytes)?;
        Ok(bytes.into())
    }

    /// Returns the digest of the content.
    pub fn digest(&self) -> Result<Digest> {
        let mut hash = Sha256::new();
        io::copy(
            &mut BufReader::with_capacity(READ_BYTES as usize, self.clone()),
            &mut hash,
        )?;
        Ok(Digest::from_hash(hash.finalize().into()))
    }

    /// Returns the media type that a layer with this content has, which depends on its compression.
    pub fn layer_type(&self) -> Result<&'static str> {
        let mut reader = BufReader::new(self.clone());
        Ok(match reader.fill_buf()? {
            start if start.starts_with(GZIP) => media_type::OCI_LAYER_GZIP,
            start if start.starts_with(ZSTD) => media_type::OCI_LAYER_ZSTD,
            start if start.starts_with(XZ) => {
                bail!("xz is not supported; decompress the file with `xz -d`")
            }
            [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..] => {
                bail!("bzip2 is not supported; decompress the file with `bzip2 -d`")
            }
            _ => media_type::OCI_LAYER,
        })
    }

    /// Returns the content after decompression.
    pub fn decompressed(&self) -> Result<Box<dyn Read>> {
        let reader = BufReader::with_capacity(READ_BYTES as usize, self.clone());
        Ok(match self.layer_type()? {
            media_type::OCI_LAYER_GZIP => Box::new(flate2::bufread::MultiGzDecoder::new(reader)),
            media_type::OCI_LAYER_ZSTD => Box::new(zstd::Decoder::with_buffer(reader)?),
            _ => Box::new(reader),
        })
    }
}

impl Read for Slice {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut file = self.file.lock();
        file.seek(SeekFrom::Start(self.start))?;
        let count = Read::by_ref(&mut *file).take(self.size).read(buffer)?;
        self.start += count as u64;
        self.size -= count as u64;
        Ok(count)
    }
}

impl Write for Slice {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut file = self.file.lock();
        file.seek(SeekFrom::Start(self.start + self.size))?;
        let count = file.write(bytes).map_err(|error| {
            let advice = "set TMPDIR to another directory";
            io::Error::new(
                error.kind(),
                format!("cannot write a temporary file: {error}; {advice}"),
            )
        })?;
        self.size += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

// === impl LocalBlobs ===

impl LocalBlobs {
    /// Appends a small blob to `spool`, and adds it.
    pub fn add(&mut self, spool: &mut Slice, media_type: &str, bytes: &[u8]) -> Result<Descriptor> {
        let descriptor = Descriptor::of(media_type, bytes);
        self.0.insert(
            descriptor.digest.clone(),
            spool.append(|spool| Ok(spool.write_all(bytes)?))?,
        );
        Ok(descriptor)
    }

    /// Reads a manifest or an index, and verifies its digest.
    pub fn read_document(&self, digest: &Digest) -> Result<Document> {
        let bytes = self.get(digest)?.bytes()?;
        ensure!(
            Digest::of(&bytes) == *digest,
            "the manifest {digest} in the archive is corrupt"
        );
        Document::parse(bytes, None)
    }

    fn get(&self, digest: &Digest) -> Result<&Slice> {
        self.0
            .get(digest)
            .with_context(|| format!("the archive lacks the blob {digest}"))
    }
}

impl Source for LocalBlobs {
    async fn document(&self, digest: &Digest) -> Result<Document> {
        self.read_document(digest)
    }

    async fn content(&self, digest: &Digest) -> Result<Chunks> {
        let next = |mut slice: Slice| async move {
            let mut chunk = vec![0; slice.size.min(READ_BYTES) as usize];
            slice.read_exact(&mut chunk)?;
            anyhow::Ok((!chunk.is_empty()).then(|| (Bytes::from(chunk), slice)))
        };
        Ok(futures::stream::try_unfold(self.get(digest)?.clone(), next).boxed_local())
    }

    async fn lacks(&self, manifest: &Digest) -> bool {
        let is_missing = |blob: &Descriptor| {
            !self.0.contains_key(&blob.digest)
                && !media_type::is_non_distributable(&blob.media_type)
        };
        !self.0.contains_key(manifest)
            || self
                .read_document(manifest)
                .is_ok_and(|document| document.manifest.blobs().any(is_missing))
    }
}
