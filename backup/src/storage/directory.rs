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

/// Returns the names in a directory, with the sizes of those that are files.
fn entries(directory: &Path) -> io::Result<Vec<(String, Option<u64>)>> {
    let mut entries = Vec::new();
    for entry in if_exists(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        let Some(metadata) = if_exists(fs::metadata(entry.path()))? else {
            continue;
        };
        let size = (!entry.file_type()?.is_dir()).then_some(metadata.len());
        entries.push((entry.file_name().to_string_lossy().into_owned(), size));
    }
    Ok(entries)
}

// === impl Directory ===

impl Directory {
    /// Runs `work`, which transfers `bytes`, on another thread: a call to a network file system can block forever.
    fn in_time<T: Send + 'static>(
        &self,
        path: &str,
        bytes: u64,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let path = self.0.join(path);
        let (sender, receiver) = mpsc::channel();
        std::thread::Builder::new().spawn(move || sender.send(work(&path)))?;

        let result = receiver.recv_timeout(TIMEOUT + transfer_time(bytes));
        Ok(result.map_err(|_| io::Error::from(ErrorKind::TimedOut))??)
    }
}

impl Storage for Directory {
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for (name, size) in self.in_time(directory, 0, entries)? {
            match size {
                Some(size) => files.push((name, size)),
                None => files.extend(self.list(&format!("{directory}/{name}"))?),
            }
        }
        Ok(files)
    }

    fn size(&self, path: &str) -> Result<Option<u64>> {
        Ok(self
            .in_time(path, 0, |path| if_exists(fs::metadata(path)))?
            .map(|metadata| metadata.len()))
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let Some(Range { start, end }) = range else {
            let bytes = self.size(path)?.unwrap_or(0);
            return self.in_time(path, bytes, |path| fs::read(path).map(Bytes::from));
        };
        self.in_time(path, end - start, move |path| {
            let mut data = vec![0; (end - start) as usize];
            let mut file = File::open(path)?;
            file.seek(SeekFrom::Start(start))?;
            file.read_exact(&mut data)?;
            Ok(Bytes::from(data))
        })
    }

    fn write(&self, path: &str, data: Bytes) -> Result<()> {
        self.in_time(path, data.len() as u64, move |path| {
            let directory = path.parent().unwrap_or(path);
            let missing = directory.ancestors().take_while(|it| !it.exists()).count();
            let mut builder = DirBuilder::new();
            #[cfg(unix)]
            std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
            builder.recursive(true).create(directory)?;
            atomic_file::write(path, &data, Access::Owner, Durability::Synced)?;
            // Each directory that was created is an entry of its parent.
            directory
                .ancestors()
                .skip(1)
                .take(missing)
                .try_for_each(atomic_file::sync_dir)
        })
    }

    fn delete(&self, path: &str) -> Result<()> {
        self.in_time(path, 0, |path| if_exists(fs::remove_file(path)).map(drop))
    }
}
