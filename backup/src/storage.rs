//! Places that hold the files of a repository, in
//! [restic's layout](https://restic.readthedocs.io/en/stable/100_references.html#repository-layout).
//!
//! To add one, implement [`Storage`] and register it in [`Location`].

mod directory;
mod lock;
mod s3;
mod sftp;
mod timeout;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use backup_core::lock::Access;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngCore as _;
use rustic_core::{
    BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend,
};

use self::lock::Lock;
use self::timeout::FailFast;

/// Directory with the locks and the reserve. restic ignores it.
const OWN_DIR: &str = "orlop";
/// File that is deleted when the storage is full: to free space, a new index must be written first.
const RESERVE: &str = "reserve";
/// Size of the reserve, in addition to that of the index.
const MIN_RESERVE_BYTES: u64 = 256 << 10;
/// Part of the name of a file that is being written.
const PARTIAL: &str = ".partial";
/// Start of the name of the empty file by which servers recognize that they use the same storage.
const MARK: &str = "mark-";

/// Credentials for a storage, by their names in a recovery file. Names that the storage does not know have no effect.
pub type Credentials = BTreeMap<String, String>;

/// Location of a repository, in restic's syntax: `DIRECTORY`, `sftp:[USER@]HOST:PATH` or `s3:ENDPOINT/BUCKET[/PREFIX]`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{text}")]
pub struct Location {
    text: String,
    kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// Deletes a file, if it exists.
    fn delete(&self, path: &str) -> Result<()>;
}

/// Adapter of a [`Storage`] for `rustic_core`, with the lock of this process.
pub(crate) struct Backend {
    location: String,
    storage: Arc<dyn Storage>,
    lock: Mutex<Option<Lock>>,
    /// First write that has failed. rustic_core reports only that one of its threads has stopped.
    write_error: Mutex<Option<String>>,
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
    result.map_err(|error| {
        RusticError::new(
            ErrorKind::Backend,
            format!("cannot {action} {path}: {error:#}"),
        )
    })
}

// === impl Location ===

impl Location {
    /// Returns whether it is a directory.
    pub fn is_directory(&self) -> bool {
        matches!(self.kind, Kind::Directory(_))
    }

    /// Returns the location in a form that has the same meaning on other hosts: without the aliases, the user and the
    /// port in this user's configuration of `ssh`.
    ///
    /// # Errors
    /// When it is a relative path, or `ssh` fails.
    pub fn for_servers(&self) -> Result<Self> {
        if let Kind::Sftp(address) = &self.kind {
            return format!("sftp:{}", address.resolved()?).parse();
        }
        ensure!(
            !self.is_directory() || self.text.starts_with('/'),
            "{self} is a relative path; name a directory of the servers, such as /mnt/backups"
        );
        Ok(self.clone())
    }

    /// Returns credentials with which other hosts can use the storage. They are the `known` ones, unless the environment
    /// has others for S3, or there is an `ssh_key`. For SFTP with neither, it creates a key, and installs it on the server.
    /// `report` tells the user which ones are taken.
    ///
    /// # Errors
    /// When there are none, or the user cannot log in to the SFTP server.
    pub fn credentials_for_servers(
        &self,
        known: Credentials,
        ssh_key: Option<&Path>,
        report: fn(&str),
    ) -> Result<Credentials> {
        match &self.kind {
            Kind::Sftp(_) if ssh_key.is_none() && known.contains_key(sftp::KEY) => Ok(known),
            Kind::Sftp(address) => address.grant_access(ssh_key, report),
            _ if ssh_key.is_some() => bail!("--ssh-key needs a repository on an SFTP server"),
            Kind::S3(_) => s3::credentials_for_servers(known, report),
            Kind::Directory(_) => Ok(Credentials::new()),
        }
    }

    /// Returns whether the storage can be used with these credentials alone, without those of this host.
    pub fn is_covered_by(&self, credentials: &Credentials) -> bool {
        match &self.kind {
            Kind::Directory(_) => true,
            Kind::Sftp(_) => credentials.contains_key(sftp::KEY),
            Kind::S3(_) => credentials.contains_key(s3::KEY_ID),
        }
    }

    /// Connects to the storage.
    pub(crate) fn open(&self, credentials: &Credentials) -> Result<Arc<Backend>> {
        let storage: Box<dyn Storage> = match &self.kind {
            Kind::Directory(path) => Box::new(directory::Directory(path.clone())),
            Kind::Sftp(address) => Box::new(sftp::Sftp::connect(address, credentials)?),
            Kind::S3(address) => Box::new(s3::S3::new(address, credentials)?),
        };
        Ok(Arc::new(Backend {
            location: self.text.clone(),
            storage: Arc::new(FailFast::new(storage)),
            lock: Mutex::default(),
            write_error: Mutex::default(),
        }))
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
        Ok(Self {
            text: text.to_owned(),
            kind,
        })
    }
}

// === impl Backend ===

impl Backend {
    /// Waits for the lock of a reader, and holds it until the backend is dropped.
    pub fn lock_for_reading(&self, report: fn(&str)) -> Result<()> {
        // Storage that is read-only or full can be read without a lock. A prune can then only make a read fail.
        if let Ok(lock) = Lock::announce(&self.storage, Access::Read) {
            *self.lock.lock() = lock.acquire(report)?;
        }
        Ok(())
    }

    /// Waits for the lock of the only writer, and holds it until the backend is dropped.
    pub fn lock_for_writing(&self, report: fn(&str)) -> Result<()> {
        let announce = || Lock::announce(&self.storage, Access::Write);
        let lock = announce()
            .or_else(|error| self.release_reserve().map_or(Err(error), |()| announce()))?;
        *self.lock.lock() = lock.acquire(report)?;
        Ok(())
    }

    /// Runs `work` while no other process reads the repository. Returns `None` at once if one does.
    pub fn exclusively<T>(
        &self,
        report: fn(&str),
        work: impl FnOnce() -> Result<T>,
    ) -> Result<Option<T>> {
        if !self.storage.list("locks")?.is_empty() {
            bail!("restic has locked the repository; if it is not running, use `restic unlock`");
        }
        let Some(_lock) = Lock::announce(&self.storage, Access::Prune)?.acquire(report)? else {
            return Ok(None);
        };
        work().map(Some)
    }

    /// Fails if another process has removed the lock of this one.
    pub fn check_lock(&self) -> Result<()> {
        self.lock.lock().as_ref().map_or(Ok(()), Lock::check)
    }

    /// Returns the first write that has failed since [`Self::clear_write_error`].
    pub fn write_error(&self) -> Option<String> {
        self.write_error.lock().clone()
    }

    /// Forgets the writes that have failed.
    pub fn clear_write_error(&self) {
        *self.write_error.lock() = None;
    }

    /// Creates or enlarges the reserve.
    pub fn fill_reserve(&self) -> Result<()> {
        let index: u64 = self
            .storage
            .list(FileType::Index.dirname())?
            .iter()
            .map(|(_, size)| size)
            .sum();
        let needed = MIN_RESERVE_BYTES + index;
        if self
            .storage
            .list(OWN_DIR)?
            .iter()
            .any(|(name, size)| name == RESERVE && *size >= needed)
        {
            return Ok(());
        }
        // Random, so that a file system cannot compress it. Larger than needed, so that it is rarely written.
        let mut data = vec![0; usize::try_from(needed + needed / 2)?];
        rand::rng().fill_bytes(&mut data);
        self.release_reserve()?;
        self.storage
            .write(&format!("{OWN_DIR}/{RESERVE}"), data.into())
    }

    /// Deletes the reserve.
    pub fn release_reserve(&self) -> Result<()> {
        self.storage.delete(&format!("{OWN_DIR}/{RESERVE}"))
    }

    /// Writes, reads and deletes a file. It is empty, so that a full storage passes: a backup can free space there.
    pub fn probe(&self) -> Result<()> {
        let path = format!("{OWN_DIR}/probe-{:016x}", rand::random::<u64>());
        self.storage
            .write(&path, Bytes::new())
            .context("cannot write a file")?;
        let read = self.storage.read(&path, None).context("cannot read a file");
        self.storage.delete(&path).context("cannot delete a file")?;
        read.map(drop)
    }

    /// Deletes all marks, and writes the one with this ID.
    pub fn set_mark(&self, id: Option<u64>) -> Result<()> {
        for (name, _) in self
            .storage
            .list(OWN_DIR)?
            .iter()
            .filter(|(name, _)| name.starts_with(MARK))
        {
            self.storage.delete(&format!("{OWN_DIR}/{name}"))?;
        }
        id.map_or(Ok(()), |id| {
            self.storage
                .write(&format!("{OWN_DIR}/{MARK}{id}"), Bytes::new())
        })
    }

    /// Returns whether the storage has the mark with this ID.
    pub fn has_mark(&self, id: u64) -> Result<bool> {
        Ok(self
            .storage
            .size(&format!("{OWN_DIR}/{MARK}{id}"))?
            .is_some())
    }

    /// Deletes the incomplete packs of processes that were killed. Needs the lock of the writer.
    pub fn delete_partial_packs(&self) -> Result<()> {
        for (name, _) in self
            .storage
            .list("data")?
            .iter()
            .filter(|(name, _)| name.contains(PARTIAL))
        {
            let directory = name.trim_start_matches('.').get(..2).unwrap_or_default();
            self.storage.delete(&format!("data/{directory}/{name}"))?;
        }
        Ok(())
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        if kind == FileType::Config {
            let size = converted("read", "config", self.storage.size("config"))?;
            return Ok(size
                .map(|size| (Id::default(), size as u32))
                .into_iter()
                .collect());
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
        let path = path_of(kind, id);
        let offset = u64::from(offset);
        let data = self
            .storage
            .read(&path, Some(offset..offset + u64::from(length)))
            .and_then(|data| {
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
    fn write_bytes(
        &self,
        kind: FileType,
        id: &Id,
        _: bool,
        content: BytesList,
    ) -> RusticResult<()> {
        let path = path_of(kind, id);
        let written = self.storage.write(&path, content.slice().concat().into());
        if let Err(error) = &written {
            self.write_error.lock().get_or_insert_with(|| {
                format!("cannot write to repository {}: {error:#}", self.location)
            });
        }
        converted("write", &path, written)
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        let path = path_of(kind, id);
        converted(
            "delete",
            &path,
            self.check_lock().and_then(|()| self.storage.delete(&path)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_have_the_syntax_of_restic() {
        let valid = [
            "/mnt/a:b",
            "backups",
            "sftp:me@host:/srv",
            "sftp://me@host:2222//srv",
            "sftp://[::1]:22/a",
            "s3:host/bucket/a/b",
        ];
        for text in valid {
            assert!(text.parse::<Location>().is_ok(), "{text}");
        }
        let invalid = [
            "",
            "rest:http://host",
            "sftp:host",
            "sftp:-oProxyCommand=x:/",
            "sftp:me@-oProxyCommand:/",
            "sftp:$(id)@host:/",
            "sftp://host%0a/srv",
            "s3:host",
            "s3:https://a:b@host/bucket",
        ];
        for text in invalid {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}
