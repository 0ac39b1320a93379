//! The layers of `COPY`, `ADD` and `WORKDIR`, by the rules of BuildKit, and plain copies for
//! mounts.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use builder_core::Chmod;

use crate::archive;
use crate::budget::Budget;
use crate::error::{Context, LayerError};
use crate::owner::Owner;
use crate::selection::{Match, Selection};
use crate::stack::LayerStack;
use crate::tree::{Kind, Metadata, Tree, clean, lookup, parent, resolve};
use crate::writer::{DIRECTORY_MODE, LayerWriter, meter_for};

/// Files to copy.
#[derive(Clone, Copy)]
pub struct CopySource<'a> {
    /// Tree in which they were selected.
    pub tree: &'a dyn Tree,
    /// The files.
    pub selection: &'a Selection,
    /// Whether a tar archive that the source names is unpacked. `--chmod` does not apply to its
    /// files.
    pub unpack: bool,
}

/// Where and how files are copied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyOptions {
    /// Absolute path. It is a directory if it ends with `/`, if it is one already, or if the source
    /// is one.
    pub destination: String,
    /// `--chown`: `USER[:GROUP]`. Without it, files keep their owner, and created parents belong to
    /// root.
    pub chown: Option<String>,
    /// `--chmod`. An octal mode also applies to created parents.
    pub chmod: Option<Chmod>,
    /// `--link`: copies as if there were no lower layers. Names in `chown` are still looked up in
    /// them.
    pub link: bool,
}

/// Creates the directory `target` with the layer that a `COPY` or `ADD` puts on `lower` (lowest
/// first). After an error, the caller removes it.
///
/// Returns why a name in `--chown` was ignored, if one was.
pub fn copy(
    sources: &[CopySource],
    options: &CopyOptions,
    lower: &[PathBuf],
    target: &Path,
    budget: &Budget,
) -> Result<Option<String>, LayerError> {
    let stage = LayerStack::open(lower)?;
    let (owner, unknown) = options
        .chown
        .as_deref()
        .map(|text| Owner::parse(text, &stage))
        .transpose()?
        .unzip();
    drop(stage);
    let meter = meter_for(budget, target)?;
    let writer = LayerWriter::create(if options.link { &[] } else { lower }, target, &meter)?;
    let mut copier = Copier {
        writer,
        owner,
        chmod: options.chmod.as_ref(),
    };
    for source in sources {
        for found in &source.selection.matches {
            if !(source.unpack && copier.unpack(source.tree, found, &options.destination)?) {
                copier.copy(source.tree, found, &options.destination)?;
            }
        }
    }
    copier.writer.finish().map(|()| unknown.flatten())
}

/// Returns the destination of a copy with `--link`, with a final `/` if it is a directory in
/// `lower`.
///
/// `None` if the copy must ignore `--link`, as Docker does without the containerd image store: its
/// layer would replace a symlink on the way to the destination, such as `/bin`, or the mode or
/// owner of a directory, such as `/tmp`.
pub fn link_destination(
    destination: &str,
    lower: &[PathBuf],
) -> Result<Option<String>, LayerError> {
    let stage = LayerStack::open(lower)?;
    let path = clean(Path::new(destination));
    for ancestor in path
        .ancestors()
        .filter(|ancestor| !ancestor.as_os_str().is_empty())
    {
        let Some(Metadata {
            kind,
            mode,
            uid,
            gid,
            ..
        }) = lookup(&stage, ancestor)?
        else {
            continue;
        };
        if !matches!(
            (kind, mode, uid, gid),
            (Kind::File, ..) | (Kind::Directory, DIRECTORY_MODE, 0, 0)
        ) {
            return Ok(None);
        }
    }

    let is_directory = lookup(&stage, &path)?.is_some_and(|existing| existing.is_dir());
    let slash = if is_directory && !destination.ends_with('/') {
        "/"
    } else {
        ""
    };
    Ok(Some(format!("{destination}{slash}")))
}

/// Creates the directory `target` with the layer of a `WORKDIR`: `path` and its missing parents,
/// owned by `user` (`USER[:GROUP]`). Returns false, and creates nothing, if `lower` has the
/// directory.
pub fn create_directory(
    path: &str,
    user: Option<&str>,
    lower: &[PathBuf],
    target: &Path,
    budget: &Budget,
) -> Result<bool, LayerError> {
    let stage = LayerStack::open(lower)?;
    let path = resolve(&stage, Path::new(path))?;
    if lookup(&stage, &path)?.is_some_and(|existing| existing.is_dir()) {
        return Ok(false);
    }
    let owner = user
        .map(|text| Owner::parse(text, &stage))
        .transpose()?
        .map(|(owner, _)| owner);
    let meter = meter_for(budget, target)?;
    let mut writer = LayerWriter::create(lower, target, &meter)?;
    writer.create_directories(&path, owner)?;
    writer.finish().map(|()| true)
}

/// Copies the one file or directory of a selection to `target`, which must not exist, with all
/// metadata.
///
/// Other types than these two are refused: `target` gets mounted, and a device or FIFO would be one
/// of the host.
pub fn extract(
    tree: &dyn Tree,
    selection: &Selection,
    target: &Path,
    budget: &Budget,
) -> Result<(), LayerError> {
    let ([found], Some(name)) = (&selection.matches[..], target.file_name()) else {
        return Err(LayerError::invalid(
            Path::new(""),
            "a mount needs exactly one source and one target",
        ));
    };
    let meter = meter_for(budget, target)?;
    match found.metadata.kind {
        Kind::File => {
            let mut writer = LayerWriter::open(&[], parent(target), &meter)?;
            writer.copy(tree, &found.path, Path::new(name), &found.metadata)
        }
        Kind::Directory => {
            let mut copier = Copier {
                writer: LayerWriter::create(&[], target, &meter)?,
                owner: None,
                chmod: None,
            };
            copier.copy_entries(tree, found, Path::new(""))?;
            copier
                .writer
                .write(Path::new(""), &found.metadata, &mut io::empty())?;
            copier.writer.finish()
        }
        _ => Err(LayerError::invalid(
            &found.path,
            "only a regular file or a directory can be mounted",
        )),
    }
}

struct Copier<'a> {
    writer: LayerWriter<'a>,
    owner: Option<Owner>,
    chmod: Option<&'a Chmod>,
}

impl Copier<'_> {
    /// Unpacks a file into the directory `destination`. Returns false if it is no archive.
    fn unpack(
        &mut self,
        tree: &dyn Tree,
        found: &Match,
        destination: &str,
    ) -> Result<bool, LayerError> {
        if found.metadata.kind != Kind::File {
            return Ok(false);
        }
        let content = tree
            .open(&found.path)
            .and_then(|file| archive::detect(file, self.writer.meter));
        let Some(content) = content.context("unpack", &found.path)? else {
            return Ok(false);
        };
        let root = resolve(&self.writer.view, Path::new(destination))?;
        self.writer.create_directories(&root, self.owner)?;
        archive::unpack(content, &found.path, &root, self.owner, &mut self.writer).map(|()| true)
    }

    fn copy(
        &mut self,
        tree: &dyn Tree,
        found: &Match,
        destination: &str,
    ) -> Result<(), LayerError> {
        let mut path = resolve(&self.writer.view, Path::new(destination))?;
        let is_directory = found.metadata.is_dir()
            || destination.ends_with('/')
            || destination.ends_with("/.")
            || lookup(&self.writer.view, &path)?.is_some_and(|existing| existing.is_dir());
        let directory = if is_directory { &path } else { parent(&path) };
        // As in Docker 26 and buildah, `--chmod` does not apply to parents: with 644, nobody could
        // enter them.
        self.writer.create_directories(directory, self.owner)?;
        if found.metadata.is_dir() {
            // Only the content of a directory is copied. Of its metadata, the destination gets the
            // time.
            self.writer.copy_up(&path)?;
            self.writer.set_time(&path, found.metadata.mtime)?;
            return self.copy_entries(tree, found, &path);
        }
        if is_directory {
            path.push(&found.name);
        }
        self.check_replacement(&path, &found.metadata)?;
        let metadata = self.adjust(&found.metadata);
        self.writer.copy(tree, &found.path, &path, &metadata)
    }

    fn copy_entries(
        &mut self,
        tree: &dyn Tree,
        found: &Match,
        destination: &Path,
    ) -> Result<(), LayerError> {
        let mut links: BTreeMap<(u64, u64), PathBuf> = BTreeMap::new();
        for entry in &found.entries {
            let path = found.place(entry, destination);
            let exists = self.check_replacement(&path, &entry.metadata)?;
            if entry.is_implied && exists {
                self.writer
                    .copy_up(&path)?
                    .set_mode(entry.metadata.mode)
                    .context("set the mode of", &path)?;
            } else if let Some(original) = entry.metadata.inode.and_then(|inode| links.get(&inode))
            {
                self.writer.hard_link(original, &path)?;
            } else {
                let metadata = self.adjust(&entry.metadata);
                self.writer.copy(tree, &entry.path, &path, &metadata)?;
                if let Some(inode) = entry.metadata.inode {
                    self.writer.meter.hold(path.as_os_str().len())?;
                    links.insert(inode, path);
                }
            }
        }
        Ok(())
    }

    /// Returns whether there is a file at `path`. Fails if only one of it and its replacement is a
    /// directory.
    fn check_replacement(&self, path: &Path, replacement: &Metadata) -> Result<bool, LayerError> {
        match lookup(&self.writer.view, path)? {
            Some(existing) if existing.is_dir() && !replacement.is_dir() => Err(
                LayerError::invalid(path, "cannot replace a directory with a file"),
            ),
            Some(existing) if !existing.is_dir() && replacement.is_dir() => Err(
                LayerError::invalid(path, "cannot copy a directory to a file or symlink"),
            ),
            existing => Ok(existing.is_some()),
        }
    }

    /// Applies `--chown` and `--chmod`.
    fn adjust(&self, metadata: &Metadata) -> Metadata {
        let Owner { uid, gid } = self.owner.unwrap_or(Owner {
            uid: metadata.uid,
            gid: metadata.gid,
        });
        let mode = self.chmod.map_or(metadata.mode, |chmod| {
            chmod.apply(metadata.mode, metadata.is_dir())
        });
        Metadata {
            uid,
            gid,
            mode,
            ..metadata.clone()
        }
    }
}
