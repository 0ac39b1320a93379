//! Repository in a local directory.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use anyhow::Result;
use atomic_file::{Access, Durability, if_exists};
use bytes::Bytes;

use super::Storage;
use super::timeout::{TIMEOUT, transfer_time};

/// Absolute path of a repository.
pub(super) struct Directory(pub PathBuf);

enum EntryKind {
    File { size: u64 },
    Directory,
}

/// Returns the entries of a directory with their names. A missing directory has no entries.
fn entries(directory: &Path) -> io::Result<Vec<(String, EntryKind)>> {
    let Some(listing) = if_exists(fs::read_dir(directory))? else {
        return Ok(Vec::new());
    };

    let mut entries = Vec::new();
    for entry in listing {
        let entry = entry?;
        let Some(metadata) = if_exists(fs::metadata(entry.path()))? else {
            continue;
        };
        let kind = if entry.file_type()?.is_dir() {
            EntryKind::Directory
        } else {
            EntryKind::File {
                size: metadata.len(),
            }
        };
        entries.push((entry.file_name().to_string_lossy().into_owned(), kind));
    }
    Ok(entries)
}

// === impl Directory ===

impl Directory {
    /// Runs `work` on another thread, because a call to a network file system can block forever.
    /// `bytes` is the amount of data that `work` transfers, and extends the time limit.
    fn with_timeout<T: Send + 'static>(
        &self,
        path: &str,
        bytes: u64,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let path = self.0.join(path);
        let (sender, receiver) = mpsc::channel();
        std::thread::Builder::new().spawn(move || sender.send(work(&path)))?;

        match receiver.recv_timeout(TIMEOUT + transfer_time(bytes)) {
            Ok(result) => Ok(result?),
            Err(_) => Err(io::Error::from(ErrorKind::TimedOut).into()),
        }
    }
}

impl Storage for Directory {
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for (name, kind) in self.with_timeout(directory, 0, entries)? {
            match kind {
                EntryKind::File { size } => files.push((name, size)),
                EntryKind::Directory => files.extend(self.list(&format!("{directory}/{name}"))?),
            }
        }
        Ok(files)
    }

    fn size(&self, path: &str) -> Result<Option<u64>> {
        let metadata = self.with_timeout(path, 0, |path| if_exists(fs::metadata(path)))?;
        Ok(metadata.map(|metadata| metadata.len()))
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let Some(Range { start, end }) = range else {
            let bytes = self.size(path)?.unwrap_or(0);
            return self.with_timeout(path, bytes, |path| fs::read(path).map(Bytes::from));
        };
        self.with_timeout(path, end - start, move |path| {
            let mut data = vec![0; (end - start) as usize];
            let mut file = File::open(path)?;
            file.seek(SeekFrom::Start(start))?;
            file.read_exact(&mut data)?;
            Ok(Bytes::from(data))
        })
    }

    fn write(&self, path: &str, data: Bytes) -> Result<()> {
        self.with_timeout(path, data.len() as u64, move |path| {
            let directory = path.parent().unwrap_or(path);
            let missing_count = directory
                .ancestors()
                .take_while(|ancestor| !ancestor.exists())
                .count();
            let mut builder = DirBuilder::new();
            #[cfg(unix)]
            std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
            builder.recursive(true).create(directory)?;

            atomic_file::write(path, &data, Access::Owner, Durability::Synced)?;
            // A new directory is durable only after its parent was synced.
            directory
                .ancestors()
                .skip(1)
                .take(missing_count)
                .try_for_each(atomic_file::sync_dir)
        })
    }

    fn delete(&self, path: &str) -> Result<()> {
        self.with_timeout(path, 0, |path| if_exists(fs::remove_file(path)))?;
        Ok(())
    }
}
