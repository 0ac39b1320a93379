//! Unpacks an image layer into a directory that can be a `lowerdir` of overlayfs.
//!
//! Archives are not trusted: the kernel resolves all paths with the directory as root, so symlinks
//! and `..` cannot lead out of it. Unpacking ends before the disk is full: see
//! [`crate::disk_space`].

mod budget;
pub mod headers;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use sha2::{Digest, Sha256};

use self::budget::Budget;
use self::headers::{Recording, RecordingReader};
use crate::lower_layers::{self, DIRECTORY, OPAQUE_ATTRIBUTE};
use crate::zstd;

/// Beginning of the name of an entry that deletes a file.
pub const WHITEOUT: &str = ".wh.";
/// Name of the entry that deletes what lower layers have in a directory.
pub const OPAQUE: &str = ".wh..wh..opq";

/// Position of the device numbers in a POSIX or GNU tar header.
const DEVICE_MAJOR: Range<usize> = 329..337;
const DEVICE_MINOR: Range<usize> = 337..345;

/// Maximum number of bytes after the last entry.
const MAX_PADDING_BYTES: u64 = 16 << 20;

/// Maximum number of attempts to resolve a path.
const MAX_RESOLVE_ATTEMPTS: usize = 64;

/// Reader that hashes all data it reads.
struct DigestReader<R> {
    inner: R,
    hash: Sha256,
}

impl<R: Read> Read for DigestReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.hash.update(&buffer[..n]);
        Ok(n)
    }
}

/// Unpacks a tar archive (plain, gzip or zstd). Returns the digest of the uncompressed archive (the
/// layer's diff id).
pub fn unpack(source: impl Read, root: &Path) -> io::Result<String> {
    unpack_onto(source, root, &[])
}

/// Like [`unpack`], for a layer above the layers in `lower`, which are topmost first.
pub fn unpack_onto(source: impl Read, root: &Path, lower: &[PathBuf]) -> io::Result<String> {
    let mut source = BufReader::with_capacity(128 * 1024, source);
    let head = source.fill_buf()?;
    let plain: Box<dyn Read + '_> = if head.starts_with(&[0x1f, 0x8b]) {
        Box::new(flate2::bufread::MultiGzDecoder::new(source))
    } else if head.starts_with(zstd::MAGIC) {
        Box::new(zstd::ZstdReader::new(source)?)
    } else {
        Box::new(source)
    };
    let mut digest_reader = DigestReader {
        inner: BufReader::with_capacity(128 * 1024, plain),
        hash: Sha256::new(),
    };
    let mut writer = LayerWriter::open(root, lower)?;
    {
        let recording = Recording::new(Some(Vec::new()));
        let mut archive = tar::Archive::new(RecordingReader {
            inner: &mut digest_reader,
            recording: &recording,
        });
        for entry in archive.entries()? {
            let mut entry = entry?;
            let headers = recording.take().unwrap_or_default();
            let path = entry.path()?.into_owned();
            let written = writer.write_entry(&mut entry, &path, &headers);
            // Entries of any type can have content.
            written
                .and_then(|()| writer.budget.copy(&mut entry, &mut io::sink()))
                .map_err(|error| {
                    io::Error::new(
                        error.kind(),
                        format!("{:.500}: {error}", path.to_string_lossy()),
                    )
                })?;
            recording.replace(Some(Vec::new()));
        }
    }
    writer.finish()?;
    // The digest includes padding after the last entry.
    if io::copy(
        &mut digest_reader.by_ref().take(MAX_PADDING_BYTES),
        &mut io::sink(),
    )? == MAX_PADDING_BYTES
    {
        return Err(invalid_entry("too much data follows the last entry"));
    }
    Ok(format!(
        "sha256:{}",
        hex::encode(digest_reader.hash.finalize())
    ))
}

/// Mode, owner and modification time of an entry. Blank fields count as 0, because some tools leave
/// out fields that are not relevant.
struct EntryMetadata {
    mode: u32,
    uid: u32,
    gid: u32,
    /// Modification time as Unix time in seconds.
    mtime: i64,
}

impl EntryMetadata {
    fn from_header(header: &tar::Header) -> io::Result<EntryMetadata> {
        let fields = header.as_old();
        // A truncated id could be root's id, and the highest id means "unchanged".
        let id = |number: u64| {
            u32::try_from(number)
                .ok()
                .filter(|id| *id != u32::MAX)
                .ok_or_else(|| invalid_entry("invalid owner"))
        };
        Ok(EntryMetadata {
            mode: or_zero_if_blank(&fields.mode, || header.mode())? & 0o7777,
            uid: id(or_zero_if_blank(&fields.uid, || header.uid())?)?,
            gid: id(or_zero_if_blank(&fields.gid, || header.gid())?)?,
            mtime: or_zero_if_blank(&fields.mtime, || header.mtime())? as i64,
        })
    }

    fn owner(&self) -> (Option<Uid>, Option<Gid>) {
        (
            Some(Uid::from_raw_unchecked(self.uid)),
            Some(Gid::from_raw_unchecked(self.gid)),
        )
    }
}

fn or_zero_if_blank<T: Default>(
    field: &[u8],
    read: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let is_blank = field.iter().all(|byte| matches!(byte, b' ' | 0));
    if is_blank { Ok(T::default()) } else { read() }
}

/// Writes archive entries below a root directory.
struct LayerWriter {
    root: OwnedFd,
    /// This layer and those below it, topmost first.
    layers: Vec<PathBuf>,
    /// Directory of the last entry. Cached, because the next entry is often in the same directory.
    last: Option<(PathBuf, OwnedFd)>,
    /// Modification times of directories. They are set at the end, because new entries change them.
    times: BTreeMap<PathBuf, i64>,
    budget: Budget,
}

fn invalid_entry(detail: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, detail)
}

/// Splits a path into normalized parent directory and name. `None` for the root. Rejects `..`.
fn split_path(path: &Path) -> io::Result<Option<(PathBuf, OsString)>> {
    let mut parts: Vec<&OsStr> = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(part) => parts.push(part),
            Component::CurDir | Component::RootDir => {}
            Component::ParentDir => return Err(invalid_entry("path contains '..'")),
            Component::Prefix(_) => return Err(invalid_entry("path has a prefix")),
        }
    }
    Ok(parts
        .pop()
        .map(|name| (parts.iter().collect(), name.to_owned())))
}

/// Makes a path relative to the root, and removes `.` and `..` without looking at files.
pub fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => {
                cleaned.pop();
            }
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    cleaned
}

/// Maximum number of missing directories and dangling symlinks in the path of one entry. Limits the
/// recursion.
const MAX_MISSING_PARENTS: usize = 200;

impl LayerWriter {
    fn open(root: &Path, lower: &[PathBuf]) -> io::Result<LayerWriter> {
        let layers = [&[root.to_owned()], lower].concat();
        let root = rustix::fs::open(root, DIRECTORY, Mode::empty())?;
        inherit_metadata(&root, lower.first().map(rustix::fs::stat).transpose()?)?;
        Ok(LayerWriter {
            budget: Budget::new(root.try_clone()?),
            root,
            layers,
            last: None,
            times: BTreeMap::new(),
        })
    }

    /// Opens a directory below the root. Creates missing ones.
    fn dir(&mut self, path: &Path) -> io::Result<OwnedFd> {
        if let Some((last, fd)) = &self.last
            && last == path
        {
            return fd.try_clone();
        }
        let mut left = MAX_MISSING_PARENTS;
        let fd = self.create_dir(path, &mut left)?;
        self.last = Some((path.to_owned(), fd.try_clone()?));
        Ok(fd)
    }

    fn create_dir(&self, path: &Path, left: &mut usize) -> io::Result<OwnedFd> {
        match self.resolve(path, OFlags::RDONLY | OFlags::DIRECTORY) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => return other,
        }
        let (parent_path, name) =
            split_path(path)?.ok_or_else(|| invalid_entry("no such directory"))?;
        *left = left
            .checked_sub(1)
            .ok_or_else(|| invalid_entry("too many missing parent directories"))?;
        let parent = self.create_dir(&parent_path, left)?;
        let lower = lower_layers::find(&self.layers, path)?.map(|(_, stat)| stat);
        match rustix::fs::mkdirat(&parent, &name, Mode::from_raw_mode(0o755)) {
            Ok(()) => inherit_metadata(
                &rustix::fs::openat(&parent, &name, DIRECTORY, Mode::empty())?,
                lower,
            )?,
            // A symlink to a directory in a lower layer. Create the directory in this layer too, so
            // that overlayfs merges both.
            Err(rustix::io::Errno::EXIST) => {
                let target = rustix::fs::readlinkat(&parent, &name, Vec::new())?;
                // An absolute target replaces the parent, and `..` does not leave the root.
                let target = clean(&parent_path.join(OsStr::from_bytes(target.to_bytes())));
                return self.create_dir(&target, left);
            }
            Err(error) => return Err(error.into()),
        }
        self.resolve(path, OFlags::RDONLY | OFlags::DIRECTORY)
    }

    fn resolve(&self, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() {
            Path::new(".")
        } else {
            path
        };
        let how = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let open = |_| {
            rustix::fs::openat2(
                &self.root,
                path,
                flags | OFlags::CLOEXEC,
                Mode::empty(),
                how,
            )
        };
        // The kernel gives up at `..` if anything on the host was renamed or mounted meanwhile.
        let outcome = (0..MAX_RESOLVE_ATTEMPTS)
            .map(open)
            .find(|attempt| !matches!(attempt, Err(rustix::io::Errno::AGAIN)));
        Ok(outcome.unwrap_or(Err(rustix::io::Errno::AGAIN))?)
    }

    fn write_entry<R: Read>(
        &mut self,
        entry: &mut tar::Entry<'_, R>,
        path: &Path,
        headers: &[u8],
    ) -> io::Result<()> {
        use tar::EntryType::*;
        self.budget.add_entry(headers.len())?;
        let kind = entry.header().entry_type();
        if kind == XGlobalHeader {
            return Ok(());
        }
        let Some((parent_path, name)) = split_path(path)? else {
            return self.set_root_metadata(entry);
        };
        let parent = self.dir(&parent_path)?;
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT.as_bytes()) {
            return create_whiteout(&parent, &name, OsStr::from_bytes(hidden));
        }
        let metadata = EntryMetadata::from_header(entry.header())?;
        let replaces_whiteout = kind == Directory
            && rustix::fs::statat(&parent, &name, AtFlags::SYMLINK_NOFOLLOW)
                .is_ok_and(|stat| lower_layers::is_whiteout(&stat));
        if kind != Directory || !is_dir(&parent, &name)? {
            self.remove_existing(&parent, &name)?;
        }
        match kind {
            Directory => match rustix::fs::mkdirat(&parent, &name, Mode::from_raw_mode(0o700)) {
                Ok(()) if replaces_whiteout => make_opaque(&parent, &name)?,
                Ok(()) | Err(rustix::io::Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            },
            Symlink => {
                rustix::fs::symlinkat(link_target(entry)?, &parent, &name)?;
                self.last = None;
            }
            Link => return self.hard_link(&link_target(entry)?, &parent, &name),
            Char | Block | Fifo => {
                create_special_file(entry.header(), &parent, &name, metadata.mode)?
            }
            Regular | Continuous | GNUSparse => {
                let flags = OFlags::WRONLY
                    | OFlags::CREATE
                    | OFlags::EXCL
                    | OFlags::NOFOLLOW
                    | OFlags::CLOEXEC;
                let fd = rustix::fs::openat(&parent, &name, flags, Mode::from_raw_mode(0o600))?;
                self.budget.copy(entry, &mut std::fs::File::from(fd))?;
            }
            other => return Err(invalid_entry(&format!("unsupported entry type {other:?}"))),
        }
        self.set_metadata(headers, &parent, &name, kind, &metadata)?;
        if kind == Directory {
            let path = parent_path.join(&name);
            self.budget.add_directory(&path)?;
            self.times.insert(path, metadata.mtime);
        }
        Ok(())
    }

    /// Removes a file or directory that an earlier entry of the same layer has created.
    fn remove_existing(&mut self, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
            Ok(()) => self.last = None,
            Err(rustix::io::Errno::NOENT) => {}
            Err(rustix::io::Errno::ISDIR) => {
                self.last = None;
                let parent = PathBuf::from(format!("/proc/self/fd/{}", parent.as_raw_fd()));
                hostfs::remove_tree(&parent.join(name))?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn hard_link(&self, target: &Path, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        let (dir, file) = split_path(target)?.ok_or_else(|| invalid_entry("link to the root"))?;
        let dir = match lower_layers::find(&self.layers, &dir.join(&file))? {
            Some((dir, _)) => dir,
            // The path may contain symlinks of this layer.
            None => self.resolve(&dir, OFlags::PATH | OFlags::DIRECTORY)?,
        };
        // Without AT_SYMLINK_FOLLOW, a hard link to a symlink links to the symlink itself.
        rustix::fs::linkat(&dir, &file, parent, name, AtFlags::empty())?;
        Ok(())
    }

    fn set_metadata(
        &self,
        headers: &[u8],
        parent: &OwnedFd,
        name: &OsStr,
        kind: tar::EntryType,
        metadata: &EntryMetadata,
    ) -> io::Result<()> {
        let (user, group) = metadata.owner();
        rustix::fs::chownat(parent, name, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
        let link = kind == tar::EntryType::Symlink;
        if !link {
            // Set the mode after the owner, because chown clears setuid bits.
            rustix::fs::chmodat(
                parent,
                name,
                Mode::from_raw_mode(metadata.mode),
                AtFlags::empty(),
            )?;
        }
        for (attribute, value) in headers::attributes(headers) {
            set_attribute(parent, name, OsStr::from_bytes(attribute), value)?;
        }
        if kind != tar::EntryType::Directory {
            rustix::fs::utimensat(
                parent,
                name,
                &times(metadata.mtime),
                AtFlags::SYMLINK_NOFOLLOW,
            )?;
        }
        Ok(())
    }

    fn set_root_metadata<R: Read>(&self, entry: &mut tar::Entry<'_, R>) -> io::Result<()> {
        let metadata = EntryMetadata::from_header(entry.header())?;
        rustix::fs::fchmod(&self.root, Mode::from_raw_mode(metadata.mode))?;
        let (user, group) = metadata.owner();
        Ok(rustix::fs::fchown(&self.root, user, group)?)
    }

    fn finish(self) -> io::Result<()> {
        // Set the times of the directories last, in reverse order.
        for (path, seconds) in self.times.iter().rev() {
            match self.resolve(path, OFlags::RDONLY | OFlags::DIRECTORY) {
                Ok(dir) => rustix::fs::futimens(&dir, &times(*seconds))?,
                // A later entry has replaced the directory.
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                    ) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Copies mode and owner from a lower layer to a directory that has no entry of its own, as
/// containerd does: overlayfs shows only the metadata of the topmost layer.
fn inherit_metadata(dir: &OwnedFd, lower: Option<rustix::fs::Stat>) -> io::Result<()> {
    let lower = lower.filter(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory);
    if let Some(stat) = &lower {
        std::os::unix::fs::fchown(dir, Some(stat.st_uid), Some(stat.st_gid))?;
    }
    Ok(rustix::fs::fchmod(
        dir,
        Mode::from_raw_mode(lower.map_or(0o755, |stat| stat.st_mode)),
    )?)
}

fn link_target<R: Read>(entry: &tar::Entry<'_, R>) -> io::Result<PathBuf> {
    Ok(entry
        .link_name()?
        .ok_or_else(|| invalid_entry("link without target"))?
        .into_owned())
}

/// Hides the content that a directory has in lower layers.
fn make_opaque(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    let dir = rustix::fs::openat(parent, name, DIRECTORY, Mode::empty())?;
    Ok(rustix::fs::fsetxattr(
        dir,
        OPAQUE_ATTRIBUTE,
        b"y",
        XattrFlags::empty(),
    )?)
}

fn times(seconds: i64) -> Timestamps {
    let time = Timespec {
        tv_sec: seconds,
        tv_nsec: 0,
    };
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

fn is_dir(parent: &OwnedFd, name: &OsStr) -> io::Result<bool> {
    match rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(FileType::from_raw_mode(stat.st_mode) == FileType::Directory),
        Err(rustix::io::Errno::NOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn create_whiteout(parent: &OwnedFd, name: &OsStr, hidden: &OsStr) -> io::Result<()> {
    if name == OPAQUE {
        return make_opaque(parent, OsStr::new("."));
    }
    // Other names that start with `.wh..wh.` are metadata of the tool that created the archive.
    if hidden.is_empty()
        || hidden.as_bytes().starts_with(WHITEOUT.as_bytes())
        || hidden == "."
        || hidden == ".."
    {
        return Ok(());
    }
    match rustix::fs::mknodat(parent, hidden, FileType::CharacterDevice, Mode::empty(), 0) {
        Err(rustix::io::Errno::EXIST) if is_dir(parent, hidden)? => make_opaque(parent, hidden),
        // The layer itself has an entry with this name, which takes precedence.
        Ok(()) | Err(rustix::io::Errno::EXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn create_special_file(
    header: &tar::Header,
    parent: &OwnedFd,
    name: &OsStr,
    mode: u32,
) -> io::Result<()> {
    let device = || -> io::Result<_> {
        let major = or_zero_if_blank(&header.as_bytes()[DEVICE_MAJOR], || header.device_major())?;
        let minor = or_zero_if_blank(&header.as_bytes()[DEVICE_MINOR], || header.device_minor())?;
        Ok(rustix::fs::makedev(major.unwrap_or(0), minor.unwrap_or(0)))
    };
    let (file_type, device) = match header.entry_type() {
        // Some archives have no device numbers for a FIFO.
        tar::EntryType::Fifo => (FileType::Fifo, 0),
        tar::EntryType::Char => (FileType::CharacterDevice, device()?),
        _ => (FileType::BlockDevice, device()?),
    };
    Ok(rustix::fs::mknodat(
        parent,
        name,
        file_type,
        Mode::from_raw_mode(mode),
        device,
    )?)
}

/// Sets an extended attribute. Ignores those with which overlayfs could be made to show other
/// files.
fn set_attribute(
    parent: &OwnedFd,
    name: &OsStr,
    attribute: &OsStr,
    value: &[u8],
) -> io::Result<()> {
    if attribute.as_bytes().starts_with(b"trusted.")
        || attribute.as_bytes().starts_with(b"user.overlay.")
    {
        return Ok(());
    }
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = rustix::fs::openat(parent, name, flags, Mode::empty())?;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    match rustix::fs::setxattr(path.as_str(), attribute, value, XattrFlags::empty()) {
        // The file system does not support the attribute, or symlinks cannot have it.
        Ok(()) | Err(rustix::io::Errno::NOTSUP | rustix::io::Errno::PERM) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Opens a regular file in an unpacked archive. Symlinks cannot lead out of `root`.
pub fn open_inside(root: &Path, path: &Path) -> io::Result<std::fs::File> {
    let dir = rustix::fs::openat(
        CWD,
        root,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    let how = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let open = |flags| {
        rustix::fs::openat2(&dir, path, flags | OFlags::CLOEXEC, Mode::empty(), how)
            .map(std::fs::File::from)
    };
    // A FIFO would block, and a device belongs to the host.
    if !open(OFlags::PATH)?.metadata()?.is_file() {
        return Err(invalid_entry("not a regular file"));
    }
    Ok(open(OFlags::RDONLY)?)
}
