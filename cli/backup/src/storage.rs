//! Places that hold the files of a repository, in
//! [restic's layout](https://restic.readthedocs.io/en/stable/100_references.html#repository-layout).
//!
//! To add one, implement [`Storage`] and register it in [`Location`].

mod directory;
mod s3;
mod sftp;

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};

/// Location of a repository, in restic's syntax: `DIRECTORY`, `sftp:[USER@]HOST:PATH` or `s3:ENDPOINT/BUCKET[/PREFIX]`.
#[derive(Clone, Debug)]
pub struct Location {
    text: String,
    kind: Kind,
}

#[derive(Clone, Debug)]
enum Kind {
    Directory(PathBuf),
    Sftp(sftp::Address),
    S3(s3::Address),
}

/// Files of a repository. Paths are relative to it.
trait Storage: Send + Sync {
    /// Returns the names and sizes of the files in a directory and its subdirectories; none if it does not exist.
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>>;
    /// Returns the size of a file; `None` if it does not exist.
    fn size(&self, path: &str) -> Result<Option<u64>>;
    /// Reads a part of a file, or all of it.
    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes>;
    /// Writes a file atomically and durably, and creates its directories.
    fn write(&self, path: &str, data: Bytes) -> Result<()>;
    /// Deletes a file.
    fn delete(&self, path: &str) -> Result<()>;
}

/// Adapter of a [`Storage`] for `rustic_core`.
struct Backend {
    location: String,
    storage: Box<dyn Storage>,
}

fn path_of(kind: FileType, id: &Id) -> String {
    let id = id.to_hex();
    match kind {
        FileType::Config => "config".to_owned(),
        FileType::Pack => format!("data/{}/{}", &id[..2], id.as_str()),
        _ => format!("{}/{}", kind.dirname(), id.as_str()),
    }
}

fn converted<T>(action: &str, path: &str, result: Result<T>) -> RusticResult<T> {
    result.map_err(|error| RusticError::new(ErrorKind::Backend, format!("cannot {action} {path}: {error:#}")))
}

// === impl Location ===

impl Location {
    /// Connects to the storage.
    pub(crate) fn open(&self) -> Result<Arc<dyn WriteBackend>> {
        let storage: Box<dyn Storage> = match &self.kind {
            Kind::Directory(path) => Box::new(directory::Directory(path.clone())),
            Kind::Sftp(address) => Box::new(sftp::Sftp::connect(address)?),
            Kind::S3(address) => Box::new(s3::S3::new(address)?),
        };
        Ok(Arc::new(Backend { location: self.text.clone(), storage }))
    }
}

impl FromStr for Location {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let kind = match text.split_once(':') {
            Some(("sftp", address)) => Kind::Sftp(address.parse()?),
            Some(("s3", address)) => Kind::S3(address.parse()?),
            Some((scheme, _)) if !scheme.contains('/') => {
                bail!("expected a directory, sftp:[USER@]HOST:PATH or s3:ENDPOINT/BUCKET[/PREFIX]")
            }
            _ => Kind::Directory(std::path::absolute(text).context("invalid directory")?),
        };
        Ok(Self { text: text.to_owned(), kind })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

// === impl Backend ===

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        if kind == FileType::Config {
            let size = converted("read", "config", self.storage.size("config"))?;
            return Ok(size.map(|size| (Id::default(), size as u32)).into_iter().collect());
        }
        let files = converted("list", kind.dirname(), self.storage.list(kind.dirname()))?;
        // Other names are those of incomplete files.
        Ok(files
            .iter()
            .filter_map(|(name, size)| Some((name.parse().ok()?, u32::try_from(*size).ok()?)))
            .collect())
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let path = path_of(kind, id);
        converted("read", &path, self.storage.read(&path, None))
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        _: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        let (path, offset) = (path_of(kind, id), u64::from(offset));
        let data = self.storage.read(&path, Some(offset..offset + u64::from(length))).and_then(|data| {
            ensure!(data.len() == length as usize, "the file is truncated");
            Ok(data)
        });
        converted("read", &path, data)
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        path_of(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let path = path_of(kind, id);
        converted("write", &path, self.storage.write(&path, content.slice().concat().into()))
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        let path = path_of(kind, id);
        converted("delete", &path, self.storage.delete(&path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_have_the_syntax_of_restic() {
        let valid =
            ["/mnt/a:b", "backups", "sftp:me@host:/srv", "sftp://me@host:2222//srv", "s3:host/bucket/a/b"];
        for text in valid {
            assert!(text.parse::<Location>().is_ok(), "{text}");
        }
        let invalid = [
            "",
            "rest:http://host",
            "sftp:host",
            "sftp:-oProxyCommand=x:/",
            "s3:host",
            "s3:https://a:b@host/bucket",
        ];
        for text in invalid {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}
