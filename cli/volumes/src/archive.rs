//! Converts between directories and tar archives, with owners, modes, modification times, links
//! and extended attributes.
//!
//! Both are sequences of [`Entry`]: [`walk`] and [`read`] produce entries, and [`Packer`] and
//! [`extract()`] consume them. No archive is trusted, whether a user or a cluster has sent it.

mod extract;
mod platform;
mod read;
#[cfg(test)]
#[cfg(unix)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::path::{Path, PathBuf};

use filetime::FileTime;
use serde::{Deserialize, Serialize};
use tar::{EntryType, Header};

pub use extract::{extract, wait_for_space};
pub use platform::{create_private, set_metadata, sync};
pub use read::read;

/// Prefix of the names in the root of a volume that belong to Orlop, and are not transferred.
const RESERVED_PREFIX: &str = ".orlop-";
/// Prefix of the PAX records with extended attributes.
const XATTR_RECORD: &str = "SCHILY.xattr.";
const BLOCK_BYTES: u64 = 4096;
/// Capacity for which ext4 has one inode.
const BYTES_PER_INODE: u64 = 16 * 1024;

/// Function that gets each entry with its content.
pub type Visitor<'a> = dyn FnMut(&Entry, &mut dyn Read) -> io::Result<()> + 'a;

/// File of any type, without its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Relative path without `.` and `..`. It is empty for the root.
    pub path: PathBuf,
    /// Type of the file.
    pub kind: EntryType,
    /// Length of the content of a regular file, and otherwise 0.
    pub size: u64,
    /// Target of a symbolic link, or the `path` of the earlier entry that a hard link names.
    pub link: Option<PathBuf>,
    /// Permissions, with the setuid, setgid and sticky bits.
    pub mode: u32,
    /// User ID and group ID.
    pub owner: (u32, u32),
    /// Modification time in seconds since 1970.
    pub modified: u64,
    /// Extended attributes.
    pub attributes: Vec<(String, Vec<u8>)>,
}

/// Amount of data in a directory or archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Number of entries, without the root.
    pub files: u64,
    /// Total length of their contents.
    pub bytes: u64,
}

/// Writer of an archive. Only [`Self::finish`] marks the archive as complete.
pub struct Packer<'a> {
    /// Dropping the builder would write the end marker, also after an error.
    builder: ManuallyDrop<tar::Builder<&'a mut dyn Write>>,
}

/// Returns whether a path relative to the root of a volume belongs to Orlop.
pub fn is_reserved(path: &Path) -> bool {
    let bytes = path.as_os_str().as_encoded_bytes();
    bytes.starts_with(RESERVED_PREFIX.as_bytes())
}

/// Returns whether an extended attribute is transferred. The other attributes, such as SELinux
/// labels, have a meaning only on their host.
fn is_portable(attribute: &str) -> bool {
    ["user.", "system.posix_acl_", "security.capability"]
        .iter()
        .any(|prefix| attribute.starts_with(prefix))
}

/// Returns a function that adds a path to the message of an error.
pub fn in_file(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

/// Visits a directory and everything in it, parents first. Symbolic links are not followed.
/// Sockets, reserved names and files that are deleted meanwhile are left out.
///
/// # Errors
/// If a file cannot be read, or `visit` fails.
pub fn walk(root: &Path, visit: &mut Visitor<'_>) -> io::Result<()> {
    let root = root.canonicalize().map_err(in_file(root))?;
    let mut first_names = BTreeMap::<_, PathBuf>::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(relative) = pending.pop() {
        let path = root.join(&relative);
        let mut open = || -> io::Result<_> {
            let metadata = path.symlink_metadata()?;
            let mut entry = Entry::new(&path, &relative, &metadata)?;
            if metadata.is_dir() {
                for child in fs::read_dir(&path)? {
                    let child = relative.join(child?.file_name());
                    if !is_reserved(&child) {
                        pending.push(child);
                    }
                }
            }

            let content = entry.open(&path)?;
            if let Some(inode) = platform::shared_inode(&metadata) {
                let first = first_names.entry(inode).or_insert_with(|| relative.clone());
                if *first != relative {
                    entry.kind = EntryType::Link;
                    entry.size = 0;
                    entry.link = Some(first.clone());
                }
            }
            Ok((entry, content, platform::is_socket(&metadata)))
        };

        match open() {
            Ok((entry, mut content, false)) => visit(&entry, &mut content)?,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(in_file(&path)(error)),
        }
    }
    Ok(())
}

/// Writes a directory as an archive.
///
/// # Errors
/// If a file cannot be read, or the archive cannot be written.
pub fn pack(root: &Path, output: &mut dyn Write) -> io::Result<()> {
    let mut packer = Packer::new(output);
    walk(root, &mut |entry, content| packer.write(entry, content))?;
    packer.finish()
}

// === impl Entry ===

impl Entry {
    /// Describes the file at `path`, which has the name `relative` in an archive.
    ///
    /// # Errors
    /// If its link or its attributes cannot be read.
    pub fn new(path: &Path, relative: &Path, metadata: &Metadata) -> io::Result<Self> {
        let mut header = Header::new_gnu();
        header.set_metadata(metadata);
        let link = if metadata.is_symlink() {
            Some(path.read_link()?)
        } else {
            None
        };
        let modified = FileTime::from_last_modification_time(metadata).unix_seconds();

        Ok(Self {
            path: relative.to_owned(),
            size: if metadata.is_file() {
                metadata.len()
            } else {
                0
            },
            link,
            modified: modified.max(0).unsigned_abs(),
            attributes: platform::attributes(path)?,
            ..Self::from_header(&header)?
        })
    }

    /// Returns an entry with the type, mode, owner and time of a header.
    fn from_header(header: &Header) -> io::Result<Self> {
        let id = |number: u64| u32::try_from(number).map_err(io::Error::other);
        Ok(Self {
            path: PathBuf::new(),
            kind: header.entry_type(),
            size: 0,
            link: None,
            mode: header.mode()? & 0o7777,
            owner: (id(header.uid()?)?, id(header.gid()?)?),
            modified: header.mtime()?,
            attributes: Vec::new(),
        })
    }

    /// Returns whether this is the directory that has all other entries.
    pub fn is_root(&self) -> bool {
        self.path.as_os_str().is_empty()
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn Read>> {
        if self.kind.is_file() {
            Ok(Box::new(File::open(path)?))
        } else {
            Ok(Box::new(io::empty()))
        }
    }
}

// === impl Summary ===

impl Summary {
    /// Counts an entry.
    pub fn add(&mut self, entry: &Entry) {
        self.files += u64::from(!entry.is_root());
        self.bytes = self.bytes.saturating_add(entry.size);
    }

    /// Returns the capacity that has enough blocks and inodes for these files.
    pub fn space(self) -> u64 {
        let padding = self.files.saturating_mul(BLOCK_BYTES);
        let for_inodes = self.files.saturating_mul(BYTES_PER_INODE);
        self.bytes.saturating_add(padding).max(for_inodes)
    }
}

impl std::fmt::Display for Summary {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let size = api_typed::size::human_size(self.bytes);
        let noun = if self.files == 1 { "file" } else { "files" };
        write!(formatter, "{} {noun}, {size}", self.files)
    }
}

// === impl Packer ===

impl<'a> Packer<'a> {
    /// Begins an archive.
    pub fn new(output: &'a mut dyn Write) -> Self {
        Self {
            builder: ManuallyDrop::new(tar::Builder::new(output)),
        }
    }

    /// Adds the file `relative` of the directory `root`. A directory is added without its files.
    ///
    /// # Errors
    /// If the file cannot be read, or the archive cannot be written.
    pub fn append(&mut self, root: &Path, relative: &Path) -> io::Result<()> {
        let path = root.join(relative);
        let metadata = path.symlink_metadata().map_err(in_file(&path))?;
        let entry = Entry::new(&path, relative, &metadata).map_err(in_file(&path))?;
        let mut content = entry.open(&path).map_err(in_file(&path))?;
        self.write(&entry, &mut content)
    }

    /// Adds an entry.
    ///
    /// # Errors
    /// If the content is shorter than the entry says, or the archive cannot be written.
    pub fn write(&mut self, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
        let mut records = Vec::new();
        for (name, value) in &entry.attributes {
            records.push((format!("{XATTR_RECORD}{name}"), value.as_slice()));
        }
        self.builder
            .append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), *value)))?;

        let mut header = Header::new_gnu();
        header.set_entry_type(entry.kind);
        header.set_size(entry.size);
        header.set_mode(entry.mode);
        header.set_uid(entry.owner.0.into());
        header.set_gid(entry.owner.1.into());
        header.set_mtime(entry.modified);
        let path = if entry.is_root() {
            Path::new("./")
        } else if entry.path.to_str().is_none() {
            self.write_long_name(&entry.path)?;
            Path::new("long-name")
        } else {
            entry.path.as_path()
        };

        // `append_link` handles long targets, but normalizes short targets.
        if let Some(target) = &entry.link
            && header
                .set_link_name_literal(target.as_os_str().as_encoded_bytes())
                .is_err()
        {
            return self.builder.append_link(&mut header, path, target);
        }

        let mut content = content.take(entry.size);
        self.builder.append_data(&mut header, path, &mut content)?;
        if content.limit() > 0 {
            return Err(io::Error::other(format!(
                "{path:?} shrank while it was read"
            )));
        }
        Ok(())
    }

    /// Writes the name of the next entry. The crate `tar` cannot shorten every name that is not
    /// UTF-8, which it does for the entry's own header.
    fn write_long_name(&mut self, path: &Path) -> io::Result<()> {
        let name = [path.as_os_str().as_encoded_bytes(), &[0]].concat();
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::GNULongName);
        header.set_size(name.len() as u64);
        self.builder
            .append_data(&mut header, "@LongLink", name.as_slice())
    }

    /// Ends the archive.
    ///
    /// # Errors
    /// If the archive cannot be written.
    pub fn finish(mut self) -> io::Result<()> {
        self.builder.finish()
    }
}
