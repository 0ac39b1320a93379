//! Reads and sets the state of single files.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufReader, ErrorKind, Read as _, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::Path;
use std::time::{Duration, Instant};

use directory_core::{Content, Entry, ancestors, is_valid_path};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps};
use serde::de::DeserializeOwned;

const NANOSECONDS: i64 = 1_000_000_000;
const SPACE_TIMEOUT: Duration = Duration::from_secs(20);
const SPACE_INTERVAL: Duration = Duration::from_millis(200);

/// Writer that [waits for space](wait_for_space).
pub(crate) struct WaitingWriter<W>(pub W);

/// Discards what is written to it, and fails after its deadline.
struct Sink(Option<Instant>);

/// Turns the error for a missing file into `None`.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the metadata of a path, without following a link.
pub(crate) fn metadata(path: &Path) -> io::Result<Option<Metadata>> {
    if_exists(path.symlink_metadata())
}

/// Adds the path of a file to its error.
pub(crate) fn at(path: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("./{path}: {error}"))
}

/// Opens a file for reading. A pipe in its place does not block.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Repeats a write while the volume is full, for a limited time. A node gives space to a thin
/// volume in steps, and an upload can be faster than that.
pub(crate) fn wait_for_space<T>(mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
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

/// Decodes a JSON file of at most `limit` bytes.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path, limit: u64) -> io::Result<T> {
    Ok(serde_json::from_reader(BufReader::new(
        open(path)?.take(limit),
    ))?)
}

/// Returns whether all ancestors of a path below `root` are directories, and not links.
pub(crate) fn is_reachable(root: &Path, path: &str) -> io::Result<bool> {
    if !is_valid_path(path) {
        return Err(io::Error::other("the path leaves its directory"));
    }
    for ancestor in ancestors(path) {
        if !metadata(&root.join(ancestor))?.is_some_and(|found| found.is_dir()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Describes a live file. It is not read if it has the size and the time of `known`.
pub(crate) fn observe(
    root: &Path,
    path: &str,
    known: Option<&Entry>,
    deadline: Option<Instant>,
) -> io::Result<Option<Entry>> {
    if !is_reachable(root, path)? {
        return Ok(None);
    }
    let file = root.join(path);
    let Some(found) = metadata(&file)? else {
        return Ok(None);
    };

    let mtime = found
        .mtime()
        .saturating_mul(NANOSECONDS)
        .saturating_add(found.mtime_nsec());
    let content = if found.is_dir() {
        Content::Directory
    } else if found.is_symlink() {
        Content::Link(file.read_link()?.to_string_lossy().into_owned())
    } else if !found.is_file() {
        Content::Special
    } else if let Some(known) = known
        && known.size() == Some(found.len())
        && known.mtime == mtime
    {
        known.content.clone()
    } else {
        Content::copy(&mut open(&file)?.take(found.len()), &mut Sink(deadline))?
    };
    Ok(Some(Entry {
        content,
        mode: found.mode() & 0o7777,
        owner: (found.uid(), found.gid()),
        mtime,
    }))
}

/// Gives a file the owner and the mode of an entry.
pub(crate) fn set_permissions(path: &Path, entry: &Entry) -> io::Result<()> {
    // A new owner clears the setuid bit, so the mode comes second.
    lchown(path, Some(entry.owner.0), Some(entry.owner.1))?;
    if path.is_symlink() {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(entry.mode))
}

/// Gives a file the time of an entry.
pub(crate) fn set_time(path: &Path, entry: &Entry) -> io::Result<()> {
    let time = Timespec {
        tv_sec: entry.mtime.div_euclid(NANOSECONDS),
        tv_nsec: entry.mtime.rem_euclid(NANOSECONDS),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

// === impl WaitingWriter ===

impl<W: Write> Write for WaitingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        wait_for_space(|| self.0.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

// === impl Sink ===

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.is_some_and(|deadline| Instant::now() > deadline) {
            return Err(ErrorKind::TimedOut.into());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
