//! Places that hold the files of a repository, in [restic's
//! layout](https://restic.readthedocs.io/en/stable/100_references.html#repository-layout).
//!
//! To add one, implement [`Storage`] and register it in [`Location`].

mod damage;
mod directory;
mod lock;
mod s3;
mod sftp;
mod timeout;
mod view;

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
use tracing::debug;

use self::lock::Lock;
use self::timeout::FailFast;
pub(crate) use self::view::View;

/// Code of the errors of a storage that fails, which say nothing about the state of its files.
pub(crate) const STORAGE_FAILED: &str = "storage";
/// Directory with the locks, the reserve and the records of damage. restic ignores it.
const OWN_DIR: &str = "orlop";
/// Name of the *reserve*: a file that only takes up space. Freeing space begins with writing a new
/// index, so on a full storage the reserve is deleted to make room for that index.
const RESERVE: &str = "reserve";
/// Size of the reserve, in addition to the size of the index.
const MIN_RESERVE_BYTES: u64 = 256 << 10;
/// Part of the name of a file that is being written.
const PARTIAL: &str = ".partial";
/// Start of the name of the empty file by which servers recognize that they use the same storage.
const MARK: &str = "mark-";

/// Credentials for a storage, by their names in a recovery file. Names that the storage does not
/// know have no effect.
pub type Credentials = BTreeMap<String, String>;

/// Location of a repository, in restic's syntax: `DIRECTORY`, `sftp:[USER@]HOST:PATH` or
/// `s3:ENDPOINT/BUCKET[/PREFIX]`.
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
    /// Returns the names and sizes of the files in a directory and its subdirectories; none if it
    /// does not exist.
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
    /// Error of the first failed write. It is kept here because rustic_core reports only that one
    /// of its threads has stopped.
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

fn to_rustic_result<T>(action: &str, path: &str, result: Result<T>) -> RusticResult<T> {
    result.map_err(|error| {
        RusticError::new(
            ErrorKind::Backend,
            format!("cannot {action} {path}: {error:#}"),
        )
        .attach_error_code(STORAGE_FAILED)
    })
}

// === impl Location ===

impl Location {
    /// Returns whether it is a directory.
    pub fn is_directory(&self) -> bool {
        matches!(self.kind, Kind::Directory(_))
    }

    /// Returns the location in a form that has the same meaning on other hosts: without the
    /// aliases, the user and the port in this user's configuration of `ssh`.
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

    /// Returns credentials with which other hosts can use the storage, and tells the user through
    /// `report` where they come from.
    ///
    /// Credentials for S3 in the environment, and an `ssh_key`, take precedence over the `known`
    /// credentials. If SFTP has neither a known key nor an `ssh_key`, a key is created and
    /// installed on the server.
    ///
    /// # Errors
    /// When there are no credentials, or the user cannot log in to the SFTP server.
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

    /// Returns whether these credentials suffice for the storage, without any credentials of this
    /// host.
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
        // Storage that is read-only or full can be read without a lock. A prune can then only make
        // a read fail.
        match Lock::announce(&self.storage, Access::Read) {
            Ok(lock) => *self.lock.lock() = lock.acquire(report)?,
            Err(error) => debug!(?error, "reading the repository without a lock"),
        }
        Ok(())
    }

    /// Waits for the lock of the only writer, and holds it until the backend is dropped.
    pub fn lock_for_writing(&self, report: fn(&str)) -> Result<()> {
        let lock = match Lock::announce(&self.storage, Access::Write) {
            Ok(lock) => lock,
            Err(lock_error) => {
                debug!(error = ?lock_error, "the storage may be full; deleting the reserve");
                if let Err(error) = self.release_reserve() {
                    debug!(%error, "cannot delete the reserve; giving up");
                    return Err(lock_error);
                }
                Lock::announce(&self.storage, Access::Write)?
            }
        };
        *self.lock.lock() = lock.acquire(report)?;
        Ok(())
    }

    /// Runs `work` while no other process reads the repository. Returns `None`, without running
    /// `work`, if a process is reading.
    pub fn exclusively<T>(
        &self,
        report: fn(&str),
        work: impl FnOnce() -> Result<T>,
    ) -> Result<Option<T>> {
        // restic keeps its own locks in this directory.
        if !self.storage.list("locks")?.is_empty() {
            bail!("restic has locked the repository; if it is not running, use `restic unlock`");
        }
        let Some(_lock) = Lock::announce(&self.storage, Access::Prune)?.acquire(report)? else {
            return Ok(None);
        };
        work().map(Some)
    }

    /// Fails if another process has removed the lock of this process.
    pub fn check_lock(&self) -> Result<()> {
        match self.lock.lock().as_ref() {
            Some(lock) => lock.check(),
            None => Ok(()),
        }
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
        let index_files = self.storage.list(FileType::Index.dirname())?;
        let index_bytes: u64 = index_files.iter().map(|(_, size)| size).sum();
        let needed = MIN_RESERVE_BYTES + index_bytes;
        let files = self.storage.list(OWN_DIR)?;
        if files
            .iter()
            .any(|(name, size)| name == RESERVE && *size >= needed)
        {
            return Ok(());
        }

        // The content is random, so that a file system cannot compress it. The reserve is larger
        // than needed, so that it rarely has to grow.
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

    /// Writes, reads and deletes a file. It is empty, so that a full storage passes: a backup can
    /// free space there.
    pub fn probe(&self) -> Result<()> {
        let path = format!("{OWN_DIR}/probe-{:016x}", rand::random::<u64>());
        self.storage
            .write(&path, Bytes::new())
            .context("cannot write a file")?;
        let read = self.storage.read(&path, None).context("cannot read a file");
        self.storage.delete(&path).context("cannot delete a file")?;
        read?;
        Ok(())
    }

    /// Deletes all marks, and writes a new mark if `id` is set.
    pub fn set_mark(&self, id: Option<u64>) -> Result<()> {
        for (name, _) in self.storage.list(OWN_DIR)? {
            if name.starts_with(MARK) {
                self.storage.delete(&format!("{OWN_DIR}/{name}"))?;
            }
        }
        if let Some(id) = id {
            self.storage
                .write(&format!("{OWN_DIR}/{MARK}{id}"), Bytes::new())?;
        }
        Ok(())
    }

    /// Returns whether the storage has the mark with this ID.
    pub fn has_mark(&self, id: u64) -> Result<bool> {
        let size = self.storage.size(&format!("{OWN_DIR}/{MARK}{id}"))?;
        Ok(size.is_some())
    }

    /// Deletes the incomplete packs of processes that were killed. Needs the lock of the writer.
    pub fn delete_partial_packs(&self) -> Result<()> {
        for (name, _) in self.storage.list("data")? {
            if !name.contains(PARTIAL) {
                continue;
            }
            // A pack is in the directory named after the first two digits of its ID.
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
            let size = to_rustic_result("read", "config", self.storage.size("config"))?;
            return match size {
                Some(size) => Ok(vec![(Id::default(), size as u32)]),
                None => Ok(Vec::new()),
            };
        }

        let files = to_rustic_result("list", kind.dirname(), self.storage.list(kind.dirname()))?;
        let mut listing = Vec::new();
        for (name, size) in files {
            match (name.parse(), u32::try_from(size)) {
                (Ok(id), Ok(size)) => listing.push((id, size)),
                _ => debug!(%name, size, "skipping an incomplete or unknown file"),
            }
        }
        Ok(listing)
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let path = path_of(kind, id);
        to_rustic_result("read", &path, self.storage.read(&path, None))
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
        let data = self.read_unless_lost(&path, Some(offset..offset + u64::from(length)));
        to_rustic_result("read", &path, data)?.ok_or_else(|| {
            let message = format!("{path} is missing, truncated or unreadable");
            RusticError::new(ErrorKind::Backend, message)
        })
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
        to_rustic_result("write", &path, written)
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        let path = path_of(kind, id);
        to_rustic_result(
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
