//! Writes a new layer on top of others, as overlayfs would.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use image_store::lower_layers::OPAQUE_ATTRIBUTE;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};

use crate::budget::{Budget, Meter};
use crate::error::{Context, LayerError};
use crate::layer::{Layer, Node};
use crate::owner::Owner;
use crate::stack::LayerStack;
use crate::tree::{Kind, Metadata, Time, Tree, lookup, parent};

/// Mode of the directories that are created for a destination.
pub(crate) const DIRECTORY_MODE: u32 = 0o755;
const SETGID: u32 = 0o2000;

/// Writer of a layer. Its paths are resolved: a symlink in one is an error.
pub(crate) struct LayerWriter<'a> {
    /// The lower layers, with what has been written.
    pub view: LayerStack,
    pub meter: &'a Meter<'a>,
    upper: Layer,
    /// Modification times of directories. They are set at the end, because new entries change them.
    times: BTreeMap<PathBuf, Time>,
}

/// Returns the meter for writing `target`, which does not exist yet.
pub(crate) fn meter_for<'a>(budget: &'a Budget, target: &Path) -> Result<Meter<'a>, LayerError> {
    Meter::writing(budget, parent(target))
}

fn file_name(path: &Path) -> Result<&OsStr, LayerError> {
    path.file_name()
        .ok_or_else(|| LayerError::invalid(path, "cannot replace the root directory"))
}

impl<'a> LayerWriter<'a> {
    /// Creates the directory `target` for a layer above `lower`.
    pub fn create(
        lower: &[PathBuf],
        target: &Path,
        meter: &'a Meter<'a>,
    ) -> Result<Self, LayerError> {
        let root = Path::new("");
        let metadata =
            lookup(&LayerStack::open(lower)?, root)?.ok_or(LayerError::NotFound(root.into()))?;
        std::fs::create_dir(target).context("create", root)?;
        let writer = LayerWriter::open(lower, target, meter)?;
        writer
            .upper
            .get(root)
            .and_then(|node| node.set_metadata(&metadata))
            .context("create", root)?;
        Ok(writer)
    }

    /// Writes into a directory that exists.
    pub fn open(
        lower: &[PathBuf],
        directory: &Path,
        meter: &'a Meter<'a>,
    ) -> Result<Self, LayerError> {
        let view = LayerStack::with_upper(lower, directory, None)?;
        Ok(LayerWriter {
            view,
            meter,
            upper: Layer::open(directory, None)?,
            times: BTreeMap::new(),
        })
    }

    /// Creates a directory and its parents, where they do not exist.
    pub fn create_directories(
        &mut self,
        path: &Path,
        owner: Option<Owner>,
    ) -> Result<(), LayerError> {
        let mut missing = Vec::new();
        let mut inherited_group = None;
        for ancestor in path.ancestors() {
            match lookup(&self.view, ancestor)? {
                Some(existing) if existing.is_dir() => {
                    inherited_group = (existing.mode & SETGID != 0).then_some(existing.gid);
                    break;
                }
                Some(_) => return Err(LayerError::invalid(ancestor, "not a directory")),
                None => missing.push(ancestor),
            }
        }
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let now = Time {
            seconds: now.as_secs() as i64,
            nanos: now.subsec_nanos(),
        };
        let Owner { uid, gid } = owner.unwrap_or(Owner {
            uid: 0,
            gid: inherited_group.unwrap_or(0),
        });
        let mode = if inherited_group.is_some() {
            DIRECTORY_MODE | SETGID
        } else {
            DIRECTORY_MODE
        };
        let metadata = Metadata {
            uid,
            gid,
            ..Metadata::directory(mode, now)
        };
        missing
            .into_iter()
            .rev()
            .try_for_each(|directory| self.write(directory, &metadata, &mut io::empty()))
    }

    /// Writes a file of any type in an existing directory. A directory is merged with an existing
    /// one; in all other cases, what is at `path` is replaced.
    pub fn write(
        &mut self,
        path: &Path,
        metadata: &Metadata,
        content: &mut dyn Read,
    ) -> Result<(), LayerError> {
        self.meter.entry(path)?;
        if metadata.kind == Kind::CharDevice(0, 0) {
            let detail =
                "a layer cannot contain the character device 0:0, which marks a deleted file";
            return Err(LayerError::invalid(path, detail));
        }
        if metadata.kind == Kind::Socket {
            return Ok(());
        }
        let node = if metadata.is_dir()
            && lookup(&self.view, path)?.is_some_and(|existing| existing.is_dir())
        {
            self.copy_up(path)?
        } else {
            self.replace(path, metadata, content)?
        };
        if metadata.is_dir() {
            self.set_time(path, metadata.mtime)?;
        }
        node.set_metadata(metadata)
            .context("set the metadata of", path)
    }

    fn replace(
        &mut self,
        path: &Path,
        metadata: &Metadata,
        content: &mut dyn Read,
    ) -> Result<Node, LayerError> {
        let directory = self.copy_up(parent(path))?;
        let name = file_name(path)?;
        let was_written = self.remove(&directory, path)?;
        let private = Mode::from_raw_mode(0o600);
        let special = |kind, major, minor| {
            rustix::fs::mknodat(
                &directory.fd,
                name,
                kind,
                private,
                rustix::fs::makedev(major, minor),
            )
        };
        match &metadata.kind {
            Kind::File => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file = rustix::fs::openat(&directory.fd, name, flags, private)
                    .context("create", path)?;
                self.meter
                    .copy(path, metadata.size, content, &mut File::from(file))?;
                Ok(())
            }
            Kind::Directory => rustix::fs::mkdirat(&directory.fd, name, private),
            Kind::Symlink(target) => rustix::fs::symlinkat(target, &directory.fd, name),
            Kind::Fifo => special(FileType::Fifo, 0, 0),
            Kind::Socket => special(FileType::Socket, 0, 0),
            Kind::CharDevice(major, minor) => special(FileType::CharacterDevice, *major, *minor),
            Kind::BlockDevice(major, minor) => special(FileType::BlockDevice, *major, *minor),
        }
        .context("create", path)?;
        let node = self.upper.get(path).context("create", path)?;
        if was_written && metadata.is_dir() {
            // The file that was here may have hidden a directory of a lower layer.
            node.set_xattr(OsStr::new(OPAQUE_ATTRIBUTE), b"y")
                .context("create", path)?;
        }
        Ok(node)
    }

    /// Makes `path` another name of `original`, which this writer has written. Lower layers are
    /// shared, so their files never get one.
    pub fn hard_link(&mut self, original: &Path, path: &Path) -> Result<(), LayerError> {
        self.meter.entry(path)?;
        if self
            .upper
            .find(original)
            .context("read", original)?
            .is_none_or(|node| node.is_dir())
        {
            let detail = format!(
                "it is a hard link to \"/{}\", which was not copied",
                original.display()
            );
            return Err(LayerError::invalid(path, detail));
        }
        if original == path {
            return Ok(());
        }
        let directory = self.copy_up(parent(path))?;
        self.remove(&directory, path)?;
        let from = self.upper.get(parent(original)).context("link", path)?;
        rustix::fs::linkat(
            &from.fd,
            file_name(original)?,
            &directory.fd,
            file_name(path)?,
            AtFlags::empty(),
        )
        .context("link", path)
    }

    /// Removes what this layer has at `path`, in `directory`. Returns whether there was something.
    fn remove(&mut self, directory: &Node, path: &Path) -> Result<bool, LayerError> {
        let name = file_name(path)?;
        self.view.invalidate(path);
        match rustix::fs::unlinkat(&directory.fd, name, AtFlags::empty()) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::NOENT) => Ok(false),
            Err(rustix::io::Errno::ISDIR) => {
                hostfs::remove_tree(&directory.path().join(name)).map(|()| true)
            }
            Err(error) => Err(error.into()),
        }
        .context("replace", path)
    }

    /// Returns a visible directory in this layer. If only lower layers have it, it is created with
    /// their metadata, because overlayfs shows the metadata of the topmost layer.
    pub fn copy_up(&mut self, path: &Path) -> Result<Node, LayerError> {
        if let Some(node) = self
            .upper
            .find(path)
            .context("read", path)?
            .filter(Node::is_dir)
        {
            return Ok(node);
        }
        let mut current = PathBuf::new();
        let mut directory = self.upper.get(&current).context("read", &current)?;
        for name in path {
            current.push(name);
            let metadata = lookup(&self.view, &current)?.filter(Metadata::is_dir);
            let metadata =
                metadata.ok_or_else(|| LayerError::invalid(&current, "not a directory"))?;
            if self
                .upper
                .find(&current)
                .context("read", &current)?
                .is_none()
            {
                self.view.invalidate(&current);
                rustix::fs::mkdirat(&directory.fd, name, Mode::empty())
                    .context("create", &current)?;
                self.upper
                    .get(&current)
                    .and_then(|node| node.set_metadata(&metadata))
                    .context("create", &current)?;
                directory
                    .set_mtime(directory.mtime())
                    .context("create", &current)?;
            }
            directory = self.upper.get(&current).context("read", &current)?;
        }
        Ok(directory)
    }

    /// Sets the time that a directory of this layer has at the end.
    pub fn set_time(&mut self, directory: &Path, time: Time) -> Result<(), LayerError> {
        self.times.insert(directory.to_owned(), time);
        self.meter.hold(directory.as_os_str().len())
    }

    /// Copies a file of `tree` to `path`, with the given metadata.
    pub fn copy(
        &mut self,
        tree: &dyn Tree,
        from: &Path,
        path: &Path,
        metadata: &Metadata,
    ) -> Result<(), LayerError> {
        if metadata.kind == Kind::File {
            self.write(path, metadata, &mut tree.open(from).context("open", from)?)
        } else {
            self.write(path, metadata, &mut io::empty())
        }
    }

    pub fn finish(self) -> Result<(), LayerError> {
        for (path, time) in &self.times {
            self.meter.progress(0)?;
            if let Some(node) = self
                .upper
                .find(path)
                .context("read", path)?
                .filter(Node::is_dir)
            {
                node.set_mtime(*time).context("set the time of", path)?;
            }
        }
        Ok(())
    }
}
