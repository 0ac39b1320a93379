//! Repository in a local directory.

use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::PathBuf;

use anyhow::Result;
use bytes::Bytes;
use hostfile::{Access, Durability};

use super::Storage;

/// Absolute path of a repository.
pub(super) struct Directory(pub PathBuf);

impl Storage for Directory {
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let entries = match fs::read_dir(self.0.join(directory)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut files = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = format!("{directory}/{name}");
            match entry.file_type()?.is_dir() {
                true => files.extend(self.list(&path)?),
                false => files.extend(self.size(&path)?.map(|size| (name, size))),
            }
        }
        Ok(files)
    }

    fn size(&self, path: &str) -> Result<Option<u64>> {
        match fs::metadata(self.0.join(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            metadata => Ok(Some(metadata?.len())),
        }
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let Some(range) = range else { return Ok(fs::read(self.0.join(path))?.into()) };
        let mut data = vec![0; (range.end - range.start) as usize];
        let mut file = File::open(self.0.join(path))?;
        file.seek(SeekFrom::Start(range.start))?;
        file.read_exact(&mut data)?;
        Ok(data.into())
    }

    fn write(&self, path: &str, data: Bytes) -> Result<()> {
        let path = self.0.join(path);
        let directory = path.parent().unwrap_or(&self.0);
        let missing = directory.ancestors().take_while(|it| !it.exists()).count();
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(directory)?;
        hostfile::write(&path, &data, Access::Owner, Durability::Synced)?;
        // Each directory that was created is an entry of its parent.
        Ok(directory.ancestors().skip(1).take(missing).try_for_each(hostfile::sync_dir)?)
    }

    fn delete(&self, path: &str) -> Result<()> {
        match fs::remove_file(self.0.join(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => Ok(result?),
        }
    }
}
