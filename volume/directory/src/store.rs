//! The places of the live files and of the versions on a volume.
//!
//! Small values are the targets of symbolic links. A link is replaced atomically, and needs no free
//! block, so a rollback also works on a full volume.

use std::ffi::OsString;
use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use directory_core::{ANY_VERSION, Change, FILES, Layout, NO_VERSION};

use crate::files::{self, if_exists};

/// File of a version with its changes.
pub(crate) const CHANGES: &str = "changes.json";
/// File of a version with its record.
pub(crate) const RECORD: &str = "record.json";
/// Link of a version to the ID of its parent. It exists once the version is complete.
pub(crate) const PARENT: &str = "parent";
/// Maximum size of [`CHANGES`] that a node reads.
pub(crate) const MAX_CHANGES_BYTES: u64 = 64 << 20;

const VERSIONS: &str = ".orlop-versions";
/// Link to the ID of the version that the live files have.
const POSITION: &str = "position";
/// Suffix of [`POSITION`] while the changes of that version are being applied or reverted.
const PARTIAL: &str = ".partial";
/// Directory that becomes [`FILES`].
const NESTING: &str = ".orlop-nesting";
/// Maximum number of listings in one attempt to nest. A tenant can make the root never get empty.
const MAX_NESTING_ROUNDS: usize = 20;
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Volume of a project directory.
pub struct Store {
    root: PathBuf,
    layout: Layout,
}

/// Version that the live files have.
pub(crate) struct Position {
    pub id: String,
    /// Whether some files may be in the state of its parent.
    pub is_partial: bool,
}

/// Replaces a link.
pub(crate) fn write_link(path: &Path, value: &str) -> io::Result<()> {
    let temporary = path.with_extension("next");
    if_exists(fs::remove_file(&temporary))?;
    // The prefix makes the link dangle, so that no web server can reach a version through it.
    symlink(format!("={value}"), &temporary)?;
    fs::rename(temporary, path)
}

fn read_link(path: &Path) -> io::Result<Option<String>> {
    let target = if_exists(path.read_link())?;
    Ok(target.map(|target| target.to_string_lossy().trim_start_matches('=').to_owned()))
}

/// Returns the slots for the file before and after a change, in the directory of its version.
pub(crate) fn slots(version: &Path, position: usize) -> [PathBuf; 2] {
    ["before", "after"].map(|side| version.join(format!("{position}.{side}")))
}

// === impl Store ===

impl Store {
    /// Returns the store of the volume that is mounted at `root`.
    pub fn new(root: &Path, layout: Layout) -> Self {
        Self {
            root: root.to_owned(),
            layout,
        }
    }

    /// Returns whether [`switch`](crate::switch()) has nothing to do. Opens no file, so the caller
    /// need not be confined.
    ///
    /// # Errors
    /// If the volume cannot be read.
    pub fn is_at(&self, id: &str) -> io::Result<bool> {
        let position = self.position()?;
        let is_wanted = id == ANY_VERSION || id == position.id;
        Ok(is_wanted && !position.is_partial && !self.must_nest()?)
    }

    /// Returns the directory with the live files. On an empty volume, it does not exist yet.
    pub(crate) fn live(&self) -> io::Result<PathBuf> {
        if self.layout == Layout::Flat || (self.must_nest()? && !self.loose_files()?.is_empty()) {
            return Ok(self.root.clone());
        }
        Ok(self.root.join(FILES))
    }

    /// Creates [`FILES`], and moves the files at the root into it. Such files come from the backup
    /// of a volume with another layout.
    pub(crate) fn nest(&self) -> io::Result<()> {
        if !self.must_nest()? {
            return Ok(());
        }
        let nesting = self.root.join(NESTING);
        fs::create_dir_all(&nesting)?;
        if !nesting.symlink_metadata()?.is_dir() {
            return Err(io::Error::other(format!(
                "{NESTING} is not a directory; delete it"
            )));
        }
        for _ in 0..MAX_NESTING_ROUNDS {
            for name in self.loose_files()? {
                fs::rename(self.root.join(&name), nesting.join(&name))?;
            }
        }
        if !self.loose_files()?.is_empty() {
            return Err(io::Error::other(format!(
                "not all files have moved into {FILES} yet"
            )));
        }

        let root = self.root.metadata()?;
        lchown(&nesting, Some(root.uid()), Some(root.gid()))?;
        fs::set_permissions(&nesting, root.permissions())?;
        fs::rename(nesting, self.root.join(FILES))
    }

    fn must_nest(&self) -> io::Result<bool> {
        Ok(self.layout == Layout::Nested && files::metadata(&self.root.join(FILES))?.is_none())
    }

    /// Returns a bounded number of the names at the root that belong to a service.
    fn loose_files(&self) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.root)?.take(10_000) {
            let name = entry?.file_name();
            if name != "lost+found" && !name.as_encoded_bytes().starts_with(b".orlop-") {
                names.push(name);
            }
        }
        Ok(names)
    }

    pub(crate) fn versions(&self) -> PathBuf {
        self.root.join(VERSIONS)
    }

    /// Returns the directory of a version.
    pub(crate) fn version(&self, id: &str) -> io::Result<PathBuf> {
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(io::Error::other("the ID of a version is invalid"));
        }
        Ok(self.versions().join(id))
    }

    /// Creates a directory of the store, unless it exists.
    pub(crate) fn create_directory(&self, path: &Path) -> io::Result<()> {
        // Under the Pod Security level `restricted`, uploads run as the user of the service, which
        // can change. Only the flat layout needs modes to keep other users out.
        let mode = match self.layout {
            Layout::Nested => 0o777,
            Layout::Flat => 0o700,
        };
        match fs::create_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
            result => result?,
        }

        // A service that walks its whole directory must not fail here.
        if rustix::process::geteuid().is_root() {
            let root = self.root.metadata()?;
            lchown(path, Some(root.uid()), Some(root.gid()))?;
        }
        fs::set_permissions(path, Permissions::from_mode(mode))
    }

    /// Returns the parent of a version, or `None` if the version is missing or incomplete.
    pub(crate) fn parent(&self, id: &str) -> io::Result<Option<String>> {
        read_link(&self.version(id)?.join(PARENT))
    }

    pub(crate) fn changes(&self, id: &str, limit: u64) -> io::Result<Vec<Change>> {
        files::read_json(&self.version(id)?.join(CHANGES), limit)
    }

    pub(crate) fn position(&self) -> io::Result<Position> {
        let text = read_link(&self.versions().join(POSITION))?;
        let text = text.as_deref().unwrap_or(NO_VERSION);
        Ok(Position {
            id: text.trim_end_matches(PARTIAL).to_owned(),
            is_partial: text.ends_with(PARTIAL),
        })
    }

    /// Sets the position durably.
    pub(crate) fn set_position(&self, id: &str, is_partial: bool) -> io::Result<()> {
        let suffix = if is_partial { PARTIAL } else { "" };
        write_link(&self.versions().join(POSITION), &format!("{id}{suffix}"))?;
        files::open(&self.versions())?.sync_all()
    }

    /// Makes all earlier writes to the volume durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(files::open(&self.versions())?)?)
    }

    /// Excludes other switches for as long as the result exists.
    pub(crate) fn lock(&self) -> io::Result<File> {
        self.create_directory(&self.versions())?;
        let directory = files::open(&self.versions())?;
        let started = Instant::now();
        while started.elapsed() < LOCK_TIMEOUT {
            match directory.try_lock() {
                Ok(()) => return Ok(directory),
                Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(20)),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::other(
            "the files are still being switched for another pod",
        ))
    }
}
