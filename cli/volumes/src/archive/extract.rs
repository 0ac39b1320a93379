//! Extracts an archive into an empty directory, and verifies the result.
//!
//! Nothing can be written outside of that directory: the parent of each file is a directory that
//! the extraction has created, no directory is ever replaced, and no existing file is opened for
//! writing. This assumes that no other process changes the directory meanwhile.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kubectl::report;
use sha2::{Digest as _, Sha256};
use tar::EntryType;

use super::{Entry, Summary, in_file, platform, read};

const CHUNK_BYTES: usize = 128 * 1024;
/// Time that a node gets to enlarge a volume that is full.
const SPACE_TIMEOUT: Duration = Duration::from_secs(20);
const SPACE_INTERVAL: Duration = Duration::from_millis(200);

static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

type Checksum = [u8; 32];

struct Extraction<'a> {
    root: &'a Path,
    /// Created directories, each with its entry if the archive has an entry for it.
    directories: BTreeMap<PathBuf, Option<Entry>>,
    /// Other created files, with the checksums of the regular files.
    files: BTreeMap<PathBuf, (Entry, Option<Checksum>)>,
    buffer: Vec<u8>,
}

/// Extracts an archive into an existing empty directory, reads the files again to compare their
/// checksums, and writes them to disk. Warns of devices, and of metadata that it may not set.
///
/// # Errors
/// If the archive is invalid or incomplete, or a file cannot be written.
pub fn extract(input: &mut dyn Read, root: &Path) -> io::Result<Summary> {
    let mut extraction = Extraction {
        root,
        directories: BTreeMap::from([(PathBuf::new(), None)]),
        files: BTreeMap::new(),
        buffer: vec![0; CHUNK_BYTES],
    };
    let mut summary = Summary::default();
    read(input, &mut |entry, content| {
        summary.add(entry);
        extraction
            .create(entry, content)
            .map_err(in_file(&entry.path))
    })?;

    extraction.verify()?;
    extraction.set_metadata()?;
    platform::sync(root)?;
    Ok(summary)
}

/// Repeats a write while the volume is full, for a limited time. A node gives space to a thin
/// volume in steps, and a transfer can be faster than that.
///
/// # Errors
/// The last error of `write`.
pub fn wait_for_space<T>(mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let deadline = Instant::now() + SPACE_TIMEOUT;
    loop {
        match write() {
            Err(error) if error.kind() == ErrorKind::StorageFull && Instant::now() < deadline => {
                std::thread::sleep(SPACE_INTERVAL);
            }
            result => return result,
        }
    }
}

// === impl Extraction ===

impl Extraction<'_> {
    fn create(&mut self, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
        if entry.kind.is_dir() {
            self.create_directories(&entry.path)?;
            self.directories
                .insert(entry.path.clone(), Some(entry.clone()));
            return Ok(());
        }
        // tar writes a file that was named twice as a hard link to itself.
        if entry.kind.is_hard_link() && entry.link.as_ref() == Some(&entry.path) {
            return Ok(());
        }

        let path = self.root.join(&entry.path);
        if let Some(parent) = entry.path.parent() {
            self.create_directories(parent)?;
        }
        if self.files.remove(&entry.path).is_some() {
            fs::remove_file(&path)?;
        }

        let mut created = (entry.clone(), None);
        match (entry.kind, &entry.link) {
            (EntryType::Regular, _) => created.1 = Some(self.write_file(&path, content)?),
            (EntryType::Symlink, Some(target)) => {
                wait_for_space(|| platform::symlink(target, &path))?;
            }
            (EntryType::Link, Some(target)) => {
                let Some(original) = self.files.get(target) else {
                    return Err(io::Error::other(
                        "the archive lacks the target of this link",
                    ));
                };
                wait_for_space(|| fs::hard_link(self.root.join(target), &path))?;
                created = original.clone();
            }
            #[cfg(target_os = "linux")]
            (EntryType::Fifo, _) => wait_for_space(|| platform::create_fifo(&path))?,
            _ => {
                report!("warning: the special file {:?} is left out", entry.path);
                return Ok(());
            }
        }
        self.files.insert(entry.path.clone(), created);
        Ok(())
    }

    /// Creates a directory and its parents. Fails if a link or another file has such a name.
    fn create_directories(&mut self, relative: &Path) -> io::Result<()> {
        let missing: Vec<&Path> = relative
            .ancestors()
            .take_while(|ancestor| !self.directories.contains_key(*ancestor))
            .collect();
        for directory in missing.into_iter().rev() {
            wait_for_space(|| fs::create_dir(self.root.join(directory)))?;
            self.directories.insert(directory.to_owned(), None);
        }
        Ok(())
    }

    /// Writes a new file, with holes for long runs of zeros.
    fn write_file(&mut self, path: &Path, content: &mut dyn Read) -> io::Result<Checksum> {
        let mut file = wait_for_space(|| platform::create_private(path))?;
        let mut hasher = Sha256::new();
        let mut length = 0;
        loop {
            let count = content.read(&mut self.buffer)?;
            if count == 0 {
                file.set_len(length)?;
                return Ok(hasher.finalize().into());
            }

            let chunk = &self.buffer[..count];
            hasher.update(chunk);
            if chunk != &ZEROS[..count] {
                wait_for_space(|| {
                    file.seek(SeekFrom::Start(length))?;
                    file.write_all(chunk)
                })?;
            }
            length += count as u64;
        }
    }

    fn verify(&self) -> io::Result<()> {
        for (relative, (_, checksum)) in &self.files {
            let Some(expected) = checksum else { continue };
            let mut hasher = Sha256::new();
            File::open(self.root.join(relative))
                .and_then(|mut file| io::copy(&mut file, &mut hasher))
                .map_err(in_file(relative))?;

            let found: Checksum = hasher.finalize().into();
            if found != *expected {
                return Err(io::Error::other(format!(
                    "the copy of {relative:?} has a wrong checksum"
                )));
            }
        }
        Ok(())
    }

    /// Sets the metadata of children before their parents, whose modes may deny access.
    fn set_metadata(&self) -> io::Result<()> {
        let files = self.files.iter().map(|(path, (entry, _))| (path, entry));
        let directories = self.directories.iter().rev();
        let directories = directories.filter_map(|(path, entry)| Some((path, entry.as_ref()?)));

        let mut incomplete = 0_u64;
        for (relative, entry) in files.chain(directories) {
            let path = self.root.join(relative);
            if !wait_for_space(|| platform::set_metadata(&path, entry))
                .map_err(in_file(relative))?
            {
                incomplete += 1;
            }
        }
        if incomplete > 0 {
            report!(
                "warning: {incomplete} files did not keep their owner or extended attributes, \
                 which needs root and a file system that supports them"
            );
        }
        Ok(())
    }
}
