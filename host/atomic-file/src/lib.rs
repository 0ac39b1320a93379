//! Atomic replacement of files: a reader sees the previous content or all of the next, never a part.
//!
//! The content is written to a temporary file with a unique, hidden name, which is then renamed. The temporary file is
//! removed after an error. It stays behind only if the process is killed: see [`remove_leftovers`].

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, PersistError};

/// Maximum number of characters of the target's name in the name of a temporary file, which must
/// fit into 255 bytes.
const MAX_NAME_CHARS: usize = 56;

/// Permissions of a file, set before its first byte is written. Windows uses the permissions of the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Only the owner: mode 0600.
    Owner,
    /// As for any other new file: mode 0666 without the bits of the umask.
    Umask,
}

/// Whether a file outlasts a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The file and its directory are synced to the disk before the call returns.
    Synced,
    /// Nothing waits for the disk. After a power failure, the file may have its previous content, or be empty or damaged.
    Unsynced,
}

/// File that replaces its target when it is committed. If it is dropped before that, the target stays as it is.
#[derive(Debug)]
pub struct AtomicFile {
    temporary: NamedTempFile,
    target: PathBuf,
}

/// Creates or replaces the file at `path`. A symbolic link there is replaced, not followed.
///
/// # Errors
/// If the directory does not exist, or the file cannot be written or synced.
pub fn write(
    path: &Path,
    content: &[u8],
    access: Access,
    durability: Durability,
) -> io::Result<()> {
    let mut file = AtomicFile::create(path, access)?;
    file.write_all(content)?;
    file.commit(durability)
}

/// Removes the temporary files that killed processes have left next to `target`. A write of `target` that is in progress
/// then fails.
pub fn remove_leftovers(target: &Path) {
    let prefix = temporary_prefix(target);
    // Errors are ignored: they only leave a file behind, and the next write reports a directory that cannot be used.
    for entry in std::fs::read_dir(parent(target))
        .into_iter()
        .flatten()
        .flatten()
    {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// Syncs the entries of a directory to the disk. Does nothing on Windows, which cannot sync a directory.
///
/// # Errors
/// If the directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    if cfg!(unix) {
        File::open(dir)?.sync_all()
    } else {
        Ok(())
    }
}

/// Takes the removal of a file or directory that does not exist for a success.
///
/// # Errors
/// Any other error of `outcome`.
pub fn ignore_not_found(outcome: io::Result<()>) -> io::Result<()> {
    if_exists(outcome).map(drop)
}

/// Returns the result of an operation on a file or directory; `None` if that does not exist.
///
/// # Errors
/// Any other error of `outcome`.
pub fn if_exists<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Returns the entries of a directory; none if it does not exist.
///
/// # Errors
/// When the directory cannot be read.
pub fn entries(dir: &Path) -> io::Result<Vec<std::fs::DirEntry>> {
    if_exists(std::fs::read_dir(dir))?
        .into_iter()
        .flatten()
        .collect()
}

// === impl AtomicFile ===

impl AtomicFile {
    /// Creates an empty temporary file next to `target`.
    ///
    /// # Errors
    /// If the directory does not exist or is not writable.
    pub fn create(target: &Path, access: Access) -> io::Result<Self> {
        Self::create_in(parent(target), target, access)
    }

    /// Creates an empty temporary file in `dir`, which must be on the file system of `target`.
    ///
    /// # Errors
    /// If `dir` does not exist or is not writable.
    pub fn create_in(dir: &Path, target: &Path, access: Access) -> io::Result<Self> {
        // Unlike `tempfile_in`, this does not add the random name to the message of an error.
        let temporary = tempfile::Builder::new()
            .prefix(&temporary_prefix(target))
            .make_in(dir, |path| create_new(path, access))?;
        Ok(Self {
            temporary,
            target: target.to_owned(),
        })
    }

    /// Returns the path of the temporary file, for example to verify the content before it is committed.
    pub fn temporary_path(&self) -> &Path {
        self.temporary.path()
    }

    /// Replaces the target.
    ///
    /// # Errors
    /// If the file cannot be synced or renamed. If only the sync of the directory fails, the target has been replaced.
    pub fn commit(self, durability: Durability) -> io::Result<()> {
        self.rename(durability, |file, target| file.persist(target))
    }

    /// Like [`commit`](Self::commit), but never replaces a file or a symbolic link.
    ///
    /// # Errors
    /// Also if the target exists.
    pub fn commit_new(self, durability: Durability) -> io::Result<()> {
        self.rename(durability, |file, target| file.persist_noclobber(target))
    }

    fn rename(
        self,
        durability: Durability,
        persist: fn(NamedTempFile, &Path) -> Result<File, PersistError>,
    ) -> io::Result<()> {
        if durability == Durability::Synced {
            self.temporary.as_file().sync_all()?;
        }
        persist(self.temporary, &self.target)?;
        match durability {
            Durability::Synced => sync_dir(parent(&self.target)),
            Durability::Unsynced => Ok(()),
        }
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.temporary.as_file_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.temporary.as_file_mut().flush()
    }
}

fn temporary_prefix(target: &Path) -> String {
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    format!(
        ".{}.partial-",
        name.chars().take(MAX_NAME_CHARS).collect::<String>()
    )
}

fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

#[cfg(unix)]
fn create_new(path: &Path, access: Access) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let mode = match access {
        Access::Owner => 0o600,
        Access::Umask => 0o666,
    };
    File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
}

#[cfg(not(unix))]
fn create_new(path: &Path, _access: Access) -> io::Result<File> {
    File::create_new(path)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn target_changes_only_with_the_commit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, b"first", Access::Umask, Durability::Unsynced).unwrap();
        let [mut committed, mut dropped] =
            [(); 2].map(|()| AtomicFile::create(&path, Access::Umask).unwrap());
        committed.write_all(b"second").unwrap();
        dropped.write_all(b"third").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");
        committed.commit(Durability::Synced).unwrap();
        drop(dropped);
        assert_eq!(fs::read(&path).unwrap(), b"second");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn failed_write_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        write(&path, b"a", Access::Owner, Durability::Synced).unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn new_file_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let [first, second] = [(); 2].map(|()| AtomicFile::create(&path, Access::Owner).unwrap());
        first.commit_new(Durability::Synced).unwrap();
        assert_eq!(
            second.commit_new(Durability::Synced).unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
    }

    #[test]
    fn only_leftovers_of_the_target_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["a", "a.b"]
            .map(|name| AtomicFile::create(&dir.path().join(name), Access::Owner).unwrap());
        remove_leftovers(&dir.path().join("a"));
        assert_eq!(
            files.map(|file| file.temporary_path().exists()),
            [false, true]
        );
    }

    #[test]
    fn bare_name_is_in_the_working_directory() {
        sync_dir(parent(Path::new("backup"))).unwrap();
    }

    #[cfg(unix)]
    #[test]
    fn mode_is_set_before_the_content() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "").unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let initial_mode =
            |access| mode(AtomicFile::create(&path, access).unwrap().temporary_path());
        assert_eq!(
            (initial_mode(Access::Owner), initial_mode(Access::Umask)),
            (0o600, mode(&path))
        );
    }
}
