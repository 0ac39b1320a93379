//! One directory in the format of overlayfs.
//!
//! The kernel resolves each path without following a symlink, and a file is then only used through
//! its descriptor. So a process that changes the directory at the same time cannot redirect an
//! operation.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use cri::IdMapping;
use image_store::lower_layers::{self, DIRECTORY, OPAQUE_ATTRIBUTE};
use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, Timespec, Timestamps, Uid,
    XattrFlags,
};
use rustix::io::Errno;

use crate::error::{Context, LayerError};
use crate::tree::{Kind, Metadata, Time, Xattrs};

/// Extended attribute with the capabilities of a program.
const CAPABILITY: &str = "security.capability";

/// Attributes with which overlayfs refers to a file of a lower layer.
const REFERENCES: [&str; 2] = ["trusted.overlay.redirect", "trusted.overlay.metacopy"];

/// Maximum size of an attribute's value, and of all names of a file's attributes, in Linux.
const MAX_XATTR_BYTES: usize = 64 << 10;

/// Maximum size of all attributes of a file. Readers of archives limit the headers of an entry to 1
/// MiB.
const MAX_XATTRS_BYTES: usize = 256 << 10;

/// Maximum memory for the names in one directory.
const MAX_LISTING_BYTES: usize = 64 << 20;

/// Whether an extended attribute is an ACL. As with BuildKit, later steps see ACLs, but archives do
/// not have them.
pub(crate) fn is_acl(attribute: &OsStr) -> bool {
    attribute == "system.posix_acl_access" || attribute == "system.posix_acl_default"
}

/// Whether an extended attribute belongs into a layer. The others belong to overlayfs or to the
/// host's security module.
pub(crate) fn is_portable(attribute: &OsStr) -> bool {
    let name = attribute.as_bytes();
    attribute == CAPABILITY
        || is_acl(attribute)
        || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay."))
}

/// Adds a name to the memory that a listing takes, and fails if that is too much.
pub(crate) fn count_name(bytes: &mut usize, name: &OsStr) -> io::Result<()> {
    *bytes += name.len() + size_of::<OsString>();
    if *bytes > MAX_LISTING_BYTES {
        Err(io::Error::other("the directory has too many files"))
    } else {
        Ok(())
    }
}

/// Directory of a layer.
pub(crate) struct Layer {
    root: OwnedFd,
    /// User namespace of the processes that wrote the files, if their owners are ids of the host.
    mapping: Option<IdMapping>,
}

/// File in a [`Layer`], opened without access to its content.
pub(crate) struct Node {
    pub fd: OwnedFd,
    pub stat: Stat,
    mapping: Option<IdMapping>,
}

// === impl Layer ===

impl Layer {
    pub fn open(directory: &Path, mapping: Option<IdMapping>) -> Result<Layer, LayerError> {
        let root = rustix::fs::open(directory, DIRECTORY, Mode::empty());
        Ok(Layer {
            root: root.context("open the layer with", Path::new(""))?,
            mapping,
        })
    }

    /// Returns a file or a whiteout.
    pub fn find(&self, path: &Path) -> io::Result<Option<Node>> {
        let path = if path.as_os_str().is_empty() {
            Path::new(".")
        } else {
            path
        };
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let how = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        match rustix::fs::openat2(&self.root, path, flags, Mode::empty(), how) {
            Ok(fd) => Ok(Some(Node {
                stat: rustix::fs::fstat(&fd)?,
                fd,
                mapping: self.mapping,
            })),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns a file that must exist.
    pub fn get(&self, path: &Path) -> io::Result<Node> {
        self.find(path)?.ok_or_else(|| Errno::NOENT.into())
    }

    /// Returns the names in a directory, including whiteouts. None if it has disappeared.
    pub fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        let mut bytes = 0;
        let Some(node) = self.find(path)?.filter(Node::is_dir) else {
            return Ok(names);
        };
        for entry in std::fs::read_dir(node.path())? {
            let name = entry?.file_name();
            count_name(&mut bytes, &name)?;
            names.push(name);
        }
        Ok(names)
    }
}

// === impl Node ===

impl Node {
    /// Returns a path that leads to this file, also if it is a symlink, for calls that take no such
    /// descriptor.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.fd.as_raw_fd()))
    }

    pub fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }

    pub fn is_dir(&self) -> bool {
        self.file_type() == FileType::Directory
    }

    pub fn is_whiteout(&self) -> bool {
        lower_layers::is_whiteout(&self.stat)
    }

    /// Whether this is a directory that hides the same directory in lower layers.
    pub fn is_opaque(&self) -> io::Result<bool> {
        Ok(self.is_dir()
            && self
                .xattr(OsStr::new(OPAQUE_ATTRIBUTE))?
                .is_some_and(|value| value == b"y"))
    }

    /// Returns the number of names that the file has.
    #[allow(clippy::useless_conversion, reason = "the field has 32 bits on arm64")]
    pub fn links(&self) -> u64 {
        u64::from(self.stat.st_nlink).max(1)
    }

    pub fn mtime(&self) -> Time {
        Time {
            seconds: self.stat.st_mtime,
            nanos: self.stat.st_mtime_nsec as u32,
        }
    }

    /// Opens a regular file. A FIFO would block, and a device belongs to the host.
    pub fn open(&self) -> io::Result<File> {
        if self.file_type() != FileType::RegularFile {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "not a regular file",
            ));
        }
        File::open(self.path())
    }

    /// Returns the metadata as an image has it: with the ids of the pod, and only portable
    /// attributes.
    pub fn metadata(&self) -> io::Result<Metadata> {
        let stat = &self.stat;
        let major = rustix::fs::major(stat.st_rdev);
        let minor = rustix::fs::minor(stat.st_rdev);
        let kind = match self.file_type() {
            FileType::RegularFile => Kind::File,
            FileType::Directory => Kind::Directory,
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(&self.fd, "", Vec::new())?;
                Kind::Symlink(OsString::from_vec(target.into_bytes()).into())
            }
            FileType::Fifo => Kind::Fifo,
            FileType::CharacterDevice => Kind::CharDevice(major, minor),
            FileType::BlockDevice => Kind::BlockDevice(major, minor),
            FileType::Socket | FileType::Unknown => Kind::Socket,
        };
        Ok(Metadata {
            mode: stat.st_mode & 0o7777,
            uid: self.id_in_pod(stat.st_uid),
            gid: self.id_in_pod(stat.st_gid),
            size: if kind == Kind::File {
                stat.st_size as u64
            } else {
                0
            },
            mtime: self.mtime(),
            xattrs: self.portable_xattrs()?,
            inode: (kind != Kind::Directory && stat.st_nlink > 1)
                .then_some((stat.st_dev, stat.st_ino)),
            kind,
        })
    }

    /// Ids outside of the mapping stay: the runtime creates mount points as root of the host.
    fn id_in_pod(&self, id: u32) -> u32 {
        self.mapping
            .filter(|mapping| mapping.contains_host(id))
            .map_or(id, |mapping| id - mapping.host_id)
    }

    fn portable_xattrs(&self) -> io::Result<Xattrs> {
        let mut xattrs = Xattrs::new();
        let mut bytes = 0;
        for name in self.xattr_names()? {
            if REFERENCES.iter().any(|reference| name == *reference) {
                return Err(io::Error::other(
                    "overlayfs has stored it as a reference to a lower layer, which is not supported; \
                     set the kernel parameters overlay.redirect_dir=N and overlay.metacopy=N on the node",
                ));
            }
            if !is_portable(&name) {
                continue;
            }
            let Some(mut value) = self.xattr(&name)? else {
                continue;
            };
            if name == CAPABILITY {
                self.convert_capability(&mut value);
            } else if is_acl(&name) {
                self.convert_acl(&mut value);
            }
            bytes += name.len() + value.len();
            if bytes > MAX_XATTRS_BYTES {
                return Err(io::Error::other("its extended attributes are too large"));
            }
            xattrs.insert(name, value);
        }
        Ok(xattrs)
    }

    /// In a user namespace, the kernel stores revision 3, which ends with the host's id of the
    /// namespace's root and has no effect in other namespaces. Revision 2 is the same without that
    /// id. See capabilities(7).
    fn convert_capability(&self, value: &mut Vec<u8>) {
        const REVISION: usize = 3;
        const REVISION_2_BYTES: usize = 20;
        let Some(Ok(root)) = value.get(REVISION_2_BYTES..).map(<[u8; 4]>::try_from) else {
            return;
        };
        let root = self.id_in_pod(u32::from_le_bytes(root));
        value.truncate(REVISION_2_BYTES);
        if root == 0 {
            value[REVISION] = 2;
        } else {
            value.extend(root.to_le_bytes());
        }
    }

    /// An ACL has a version of 4 bytes, and entries of 8 that end with an id. Entries without a
    /// user or group have the id -1, which no mapping contains.
    fn convert_acl(&self, value: &mut [u8]) {
        let (words, _) = value.as_chunks_mut::<4>();
        for id in words.iter_mut().skip(2).step_by(2) {
            *id = self.id_in_pod(u32::from_le_bytes(*id)).to_le_bytes();
        }
    }

    pub fn xattr_names(&self) -> io::Result<Vec<OsString>> {
        let path = self.path();
        let list = read_sized(|buffer| rustix::fs::listxattr(&path, buffer))?.unwrap_or_default();
        let names = list
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty());
        Ok(names
            .map(|name| OsStr::from_bytes(name).to_owned())
            .collect())
    }

    fn xattr(&self, name: &OsStr) -> io::Result<Option<Vec<u8>>> {
        let path = self.path();
        read_sized(|buffer| rustix::fs::getxattr(&path, name, buffer))
    }

    pub fn set_xattr(&self, name: &OsStr, value: &[u8]) -> io::Result<()> {
        Ok(rustix::fs::setxattr(
            self.path(),
            name,
            value,
            XattrFlags::empty(),
        )?)
    }

    /// Sets owner, mode, portable attributes and time.
    pub fn set_metadata(&self, metadata: &Metadata) -> io::Result<()> {
        // A change of the owner clears setuid bits and capabilities, so it comes first.
        let user = Uid::from_raw_unchecked(metadata.uid);
        let group = Gid::from_raw_unchecked(metadata.gid);
        rustix::fs::chownat(&self.fd, "", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
        // Other types cannot have attributes of users, and capabilities mean nothing for them.
        if matches!(
            self.file_type(),
            FileType::RegularFile | FileType::Directory
        ) {
            for (name, value) in metadata.xattrs.iter().filter(|(name, _)| is_portable(name)) {
                self.set_xattr(name, value)?;
            }
        }
        // An ACL changes the mode, which `--chmod` may have chosen.
        if self.file_type() != FileType::Symlink {
            self.set_mode(metadata.mode)?;
        }
        self.set_mtime(metadata.mtime)
    }

    pub fn set_mode(&self, mode: u32) -> io::Result<()> {
        Ok(rustix::fs::chmod(
            self.path(),
            Mode::from_raw_mode(mode & 0o7777),
        )?)
    }

    pub fn set_mtime(&self, time: Time) -> io::Result<()> {
        let time = Timespec {
            tv_sec: time.seconds,
            tv_nsec: time.nanos.min(999_999_999).into(),
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        Ok(rustix::fs::utimensat(
            CWD,
            self.path(),
            &times,
            AtFlags::empty(),
        )?)
    }
}

/// Calls `read` with a small buffer, and with the largest one if that is too small. `None` if there
/// is no such data.
fn read_sized(read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> io::Result<Option<Vec<u8>>> {
    for size in [256, MAX_XATTR_BYTES] {
        let mut buffer = vec![0; size];
        match read(&mut buffer) {
            Ok(length) => return Ok(Some(buffer[..length].to_vec())),
            Err(Errno::RANGE) => {}
            Err(Errno::NODATA | Errno::NOTSUP) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
    }
    Err(Errno::RANGE.into())
}
