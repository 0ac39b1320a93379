//! Files of the disk cache. Each has a random nonce, followed by one entry that is compressed with LZ4 and encrypted with
//! ChaCha20-Poly1305. All functions block.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use atomic_file::{Access, Durability, ignore_not_found};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{Digest, SHA256, digest};

/// Version of the format. It is authenticated, so files of another version are ignored.
const VERSION: u32 = 1;

/// Location and owner of the files.
pub(super) struct CacheFiles {
    dir: PathBuf,
    owner: String,
}

/// State of the writes of this process.
#[derive(Default)]
pub(super) struct CacheWriter {
    /// `None` before the first write.
    key: Option<LessSafeKey>,
    /// Digests of the entries on disk, by name.
    written: BTreeMap<String, Digest>,
}

/// Deletes the key, and then the files in `dir`.
pub(super) fn delete(dir: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(key_path(dir)))?;
    ignore_not_found(fs::remove_dir_all(dir))
}

fn key_path(dir: &Path) -> PathBuf {
    dir.with_extension("key")
}

fn parse_key(bytes: &[u8]) -> io::Result<LessSafeKey> {
    let key = UnboundKey::new(&CHACHA20_POLY1305, bytes);
    key.map(LessSafeKey::new)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "its key is damaged"))
}

// === impl CacheFiles ===

impl CacheFiles {
    pub(super) fn new(dir: PathBuf, owner: &str) -> Self {
        Self {
            dir,
            owner: owner.to_owned(),
        }
    }

    /// Returns the path of an entry. A name that is no simple file name gets a digest instead of its end.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        let is_simple = |character: &char| character.is_ascii_alphanumeric() || *character == '-';
        let start: String = name.chars().take_while(is_simple).take(64).collect();
        if start == name {
            return self.dir.join(name);
        }
        self.dir.join(format!(
            "{start}-{}",
            hex::encode(&digest(&SHA256, name.as_bytes()).as_ref()[..8])
        ))
    }

    /// Returns the content of an entry, or `None` if it does not exist.
    pub(super) fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(mut file) = atomic_file::if_exists(fs::read(self.path(name)))? else {
            return Ok(None);
        };
        let key = fs::read(key_path(&self.dir));
        let key = parse_key(
            &key.map_err(|error| io::Error::other(format!("cannot read its key: {error}")))?,
        )?;
        let damaged = || io::Error::other("it is damaged, or belongs to another node or cluster");
        let (nonce, sealed) = file
            .split_first_chunk_mut::<NONCE_LEN>()
            .ok_or_else(damaged)?;
        let compressed = key.open_in_place(
            Nonce::assume_unique_for_key(*nonce),
            self.context(name),
            sealed,
        );
        let compressed = compressed.map_err(|_| damaged())?;
        lz4_flex::decompress_size_prepended(compressed)
            .map(Some)
            .map_err(|_| damaged())
    }

    /// Returns the data that is authenticated together with an entry.
    fn context(&self, name: &str) -> Aad<String> {
        Aad::from(format!("{VERSION}\0{}\0{name}", self.owner))
    }

    /// Creates the directory, and the key unless there is a valid one.
    fn prepare(&self) -> io::Result<LessSafeKey> {
        fs::create_dir_all(&self.dir)?;
        for entry in fs::read_dir(&self.dir)?.flatten() {
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                // A temporary file of a process that was killed. If it stays, it only takes space.
                let path = entry.path();
                if let Err(error) = fs::remove_file(&path) {
                    tracing::warn!(%error, ?path, "cannot remove a temporary file; leaving it");
                }
            }
        }
        let path = key_path(&self.dir);
        match fs::read(&path).and_then(|bytes| parse_key(&bytes)) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::InvalidData
                ) =>
            {
                let bytes: [u8; 32] = rand::random();
                atomic_file::write(&path, &bytes, Access::Owner, Durability::Synced)?;
                parse_key(&bytes)
            }
            key => key,
        }
    }
}

// === impl CacheWriter ===

impl CacheWriter {
    /// Replaces an entry atomically and durably, unless this process has written the same content.
    pub(super) fn write(
        &mut self,
        files: &CacheFiles,
        name: &str,
        content: &[u8],
    ) -> io::Result<()> {
        let digest = digest(&SHA256, content);
        if self
            .written
            .get(name)
            .is_some_and(|written| written.as_ref() == digest.as_ref())
        {
            return Ok(());
        }
        // After an error the key stays unset, so that the next write prepares the directory again.
        let key = self.key.take().map_or_else(|| files.prepare(), Ok)?;
        let nonce = rand::random::<[u8; NONCE_LEN]>();
        let mut sealed = lz4_flex::compress_prepend_size(content);
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            files.context(name),
            &mut sealed,
        )
        .map_err(|_| io::Error::other("the entry is too large"))?;
        let file = [&nonce[..], &sealed[..]].concat();
        atomic_file::write(&files.path(name), &file, Access::Owner, Durability::Synced)?;
        self.key = Some(key);
        self.written.insert(name.to_owned(), digest);
        Ok(())
    }

    /// Removes an entry.
    pub(super) fn remove(&mut self, files: &CacheFiles, name: &str) -> io::Result<()> {
        self.written.remove(name);
        ignore_not_found(fs::remove_file(files.path(name)))
    }
}
