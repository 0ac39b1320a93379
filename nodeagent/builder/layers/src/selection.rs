//! Finds the files that one source of `COPY` or `ADD` names, and computes their checksum.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dockerfile_core::{IgnoreRules, Wildcard, has_wildcards};
use oci::Digest;
use sha2::{Digest as _, Sha256};

use crate::budget::{Budget, Meter};
use crate::error::{Context, LayerError};
use crate::memory::Held;
use crate::tree::{Kind, Metadata, Tree, clean, join, lookup, resolve};
use crate::walk::walk;

/// Source of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    /// Path relative to the root, also if it begins with `/` or `..`. Symlinks in it are followed.
    pub path: String,
    /// Whether `*`, `?` and `[` in `path` are wildcards.
    pub wildcards: bool,
    /// `--parents`: files keep the directories of `path`, from its `/./` on if it has one.
    pub parents: bool,
    /// `--exclude`: patterns relative to each directory that `path` names.
    pub excludes: Vec<String>,
}

/// The files of a [`Source`].
#[derive(Clone, Debug)]
pub struct Selection {
    pub(crate) matches: Vec<Match>,
    _memory: Arc<Held>,
}

/// File or directory that a source names.
#[derive(Clone, Debug)]
pub(crate) struct Match {
    /// Last component of the path before symlinks were followed.
    pub name: OsString,
    /// Resolved path.
    pub path: PathBuf,
    pub metadata: Metadata,
    /// Selected content of a directory, parents first.
    pub entries: Vec<Entry>,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// Path in the tree.
    pub path: PathBuf,
    pub metadata: Metadata,
    /// Whether this directory is only selected for something in it.
    pub is_implied: bool,
}

/// Decides about the paths below a [`Match`].
struct Filter {
    /// Pattern of `--parents`.
    include: Option<IgnoreRules>,
    /// Its leading components, up to one with `**`. A directory that differs from them need not be
    /// read.
    leading: Vec<Wildcard>,
    exclude: IgnoreRules,
}

impl Source {
    /// Returns the source for exactly this path.
    pub fn literal(path: impl Into<String>) -> Source {
        Source {
            path: path.into(),
            ..Source::default()
        }
    }
}

/// Finds the files of a source, without opening any. A path without wildcards must exist; a
/// wildcard may match nothing.
pub fn select(tree: &dyn Tree, source: &Source, budget: &Budget) -> Result<Selection, LayerError> {
    let meter = Meter::new(budget);
    let (base, pattern) = if source.parents {
        source.path.split_once("/./").unwrap_or(("", &source.path))
    } else {
        (source.path.as_str(), "")
    };
    if source.parents && !has_wildcards(&source.path) {
        existing(
            tree,
            &clean(Path::new(base)).join(clean(Path::new(pattern))),
        )?;
    }
    let filter = Filter::new(
        &clean(Path::new(pattern)).to_string_lossy(),
        &source.excludes,
    )?;
    let base = clean(Path::new(base));
    let paths = if source.wildcards {
        expand(tree, &base, &meter)?
    } else {
        vec![base]
    };
    let mut matches = Vec::new();
    for named in paths {
        let (path, metadata) = existing(tree, &named)?;
        account(&meter, &path, &metadata)?;
        let entries = if metadata.is_dir() {
            collect(tree, &path, &filter, &meter)?
        } else {
            Vec::new()
        };
        matches.push(Match {
            name: named.file_name().unwrap_or_default().to_owned(),
            path,
            metadata,
            entries,
        });
    }
    Ok(Selection {
        matches,
        _memory: Arc::new(meter.into_held()),
    })
}

fn existing(tree: &dyn Tree, path: &Path) -> Result<(PathBuf, Metadata), LayerError> {
    let resolved = resolve(tree, path)?;
    let metadata = lookup(tree, &resolved)?.ok_or_else(|| LayerError::NotFound(clean(path)))?;
    Ok((resolved, metadata))
}

fn held_bytes(path: &Path, metadata: &Metadata) -> usize {
    let xattrs: usize = metadata
        .xattrs
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    let target = if let Kind::Symlink(target) = &metadata.kind {
        target.as_os_str().len()
    } else {
        0
    };
    size_of::<Entry>() + path.as_os_str().len() + xattrs + target
}

/// Counts a selected file, so that too much is refused before any content is fetched.
fn account(meter: &Meter, path: &Path, metadata: &Metadata) -> Result<(), LayerError> {
    meter.hold(held_bytes(path, metadata))?;
    // Hard links share their content, which is counted when it is copied.
    meter.content(if metadata.inode.is_some() {
        0
    } else {
        metadata.size
    })
}

/// Returns the paths that match a pattern. As in BuildKit, symlinks are only followed before the
/// first wildcard.
fn expand(tree: &dyn Tree, pattern: &Path, meter: &Meter) -> Result<Vec<PathBuf>, LayerError> {
    let components: Vec<_> = pattern
        .iter()
        .map(|component| component.to_string_lossy())
        .collect();
    let Some(first) = components
        .iter()
        .position(|component| has_wildcards(component))
    else {
        return Ok(vec![pattern.to_owned()]);
    };
    let wildcards = components[first..]
        .iter()
        .map(|component| Wildcard::new(component));
    let wildcards = wildcards.collect::<Result<Vec<_>, _>>();
    let wildcards = wildcards
        .map_err(|error| LayerError::option("source", &pattern.to_string_lossy(), error))?;
    let (root, metadata) = existing(tree, &pattern.iter().take(first).collect::<PathBuf>())?;
    let mut paths = Vec::new();
    let depth = root.iter().count();
    let visit = |path: &Path| {
        let index = path.iter().count() - depth - 1;
        if !wildcards[index].matches(path.file_name().unwrap_or_default().as_bytes()) {
            return Ok(false);
        }
        let Some(metadata) = lookup(tree, path)? else {
            return Ok(false);
        };
        if index + 1 < wildcards.len() {
            return Ok(metadata.is_dir());
        }
        meter.hold(path.as_os_str().len())?;
        paths.push(path.to_owned());
        Ok(false)
    };
    if metadata.is_dir() {
        walk(&root, meter, |path| tree.read_dir(path), visit)?;
    }
    Ok(paths)
}

/// Returns the selected content of a directory.
fn collect(
    tree: &dyn Tree,
    root: &Path,
    filter: &Filter,
    meter: &Meter,
) -> Result<Vec<Entry>, LayerError> {
    let mut entries = Vec::new();
    // The parents of the current path that are not selected yet.
    let mut pending: Vec<Entry> = Vec::new();
    let visit = |path: &Path| {
        let relative = path.strip_prefix(root).unwrap_or(path);
        if filter.can_skip(relative) {
            return Ok(false);
        }
        let Some(metadata) = lookup(tree, path)?.filter(|entry| entry.kind != Kind::Socket) else {
            return Ok(false);
        };
        pending.retain(|parent| path.starts_with(&parent.path));
        let is_dir = metadata.is_dir();
        let is_selected = filter.selects(relative);
        if is_selected || is_dir {
            account(meter, path, &metadata)?;
            pending.push(Entry {
                path: path.to_owned(),
                metadata,
                is_implied: !is_selected,
            });
        }
        if is_selected {
            entries.append(&mut pending);
        }
        Ok(is_dir)
    };
    walk(root, meter, |path| tree.read_dir(path), visit)?;
    Ok(entries)
}

// === impl Filter ===

impl Filter {
    fn new(pattern: &str, excludes: &[String]) -> Result<Filter, LayerError> {
        // After `./`, a leading `!` is part of the name.
        let include = (!pattern.is_empty())
            .then(|| IgnoreRules::new([format!("./{pattern}")]))
            .transpose();
        let leading = pattern
            .split_terminator('/')
            .take_while(|component| !component.contains("**"));
        Ok(Filter {
            include: include.map_err(|error| LayerError::option("source", pattern, error))?,
            leading: leading
                .map_while(|component| Wildcard::new(component).ok())
                .collect(),
            exclude: IgnoreRules::new(excludes)
                .map_err(|error| LayerError::option("--exclude", &excludes.join(" "), error))?,
        })
    }

    fn selects(&self, path: &Path) -> bool {
        let path = path.as_os_str().as_bytes();
        self.include
            .as_ref()
            .is_none_or(|rules| rules.is_excluded(path))
            && !self.exclude.is_excluded(path)
    }

    /// Whether neither a path nor anything below it is selected.
    fn can_skip(&self, path: &Path) -> bool {
        self.leading
            .iter()
            .zip(path)
            .any(|(wildcard, name)| !wildcard.matches(name.as_bytes()))
            || self.exclude.can_skip(path.as_os_str().as_bytes())
    }
}

// === impl Match ===

impl Match {
    /// Returns the path of an entry if this match is copied to `destination`.
    pub fn place(&self, entry: &Entry, destination: &Path) -> PathBuf {
        join(
            destination,
            entry.path.strip_prefix(&self.path).unwrap_or(&entry.path),
        )
    }
}

// === impl Selection ===

impl Selection {
    /// Returns the regular files that a copy reads, with their paths in the tree.
    pub fn files(&self) -> impl Iterator<Item = (&Path, &Metadata)> {
        let all = self.matches.iter().flat_map(|found| {
            let entries = found
                .entries
                .iter()
                .map(|entry| (entry.path.as_path(), &entry.metadata));
            [(found.path.as_path(), &found.metadata)]
                .into_iter()
                .chain(entries)
        });
        all.filter(|(_, metadata)| metadata.kind == Kind::File)
    }

    /// Returns a checksum of names, types, modes, attributes, links and content, for a cache key.
    /// It does not depend on times, and on owners only `with_owner`. Files are only opened if
    /// `tree` does not know their digest.
    pub fn checksum(
        &self,
        tree: &dyn Tree,
        with_owner: bool,
        budget: &Budget,
    ) -> Result<Digest, LayerError> {
        let meter = Meter::new(budget);
        let mut checksum = Checksum {
            tree,
            with_owner,
            meter,
            hash: Sha256::new(),
            links: BTreeMap::new(),
        };
        for found in &self.matches {
            checksum.links.clear();
            checksum.number(found.entries.len() as u64);
            checksum.file(Path::new(&found.name), &found.path, &found.metadata)?;
            for entry in &found.entries {
                checksum.number(entry.is_implied.into());
                checksum.file(
                    &found.place(entry, Path::new("")),
                    &entry.path,
                    &entry.metadata,
                )?;
            }
        }
        Ok(Digest::from_hash(checksum.hash.finalize().into()))
    }
}

/// Hash of files. Every field of variable size has its length before it.
struct Checksum<'a> {
    tree: &'a dyn Tree,
    with_owner: bool,
    meter: Meter<'a>,
    hash: Sha256,
    /// First name of each file with several.
    links: BTreeMap<(u64, u64), PathBuf>,
}

impl Checksum<'_> {
    fn number(&mut self, number: u64) {
        self.hash.update(number.to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.hash.update(bytes);
    }

    fn file(&mut self, name: &Path, path: &Path, metadata: &Metadata) -> Result<(), LayerError> {
        self.meter.progress(0)?;
        self.bytes(name.as_os_str().as_bytes());
        let (uid, gid) = if self.with_owner {
            (metadata.uid, metadata.gid)
        } else {
            (0, 0)
        };
        for number in [metadata.mode, uid, gid, metadata.xattrs.len() as u32] {
            self.number(number.into());
        }
        for (name, value) in &metadata.xattrs {
            self.bytes(name.as_bytes());
            self.bytes(value);
        }
        if let Some(inode) = metadata.inode {
            if let Some(first) = self.links.get(&inode) {
                self.bytes(&[b"link ", first.as_os_str().as_bytes()].concat());
                return Ok(());
            }
            self.links.insert(inode, name.to_owned());
        }
        let content = match &metadata.kind {
            Kind::File => format!("file {}", self.digest(path, metadata.size)?).into_bytes(),
            Kind::Directory => "directory".into(),
            Kind::Symlink(target) => [b"symlink ", target.as_os_str().as_bytes()].concat(),
            Kind::Fifo => "fifo".into(),
            Kind::Socket => "socket".into(),
            Kind::CharDevice(major, minor) => format!("char {major}:{minor}").into_bytes(),
            Kind::BlockDevice(major, minor) => format!("block {major}:{minor}").into_bytes(),
        };
        self.bytes(&content);
        Ok(())
    }

    fn digest(&self, path: &Path, size: u64) -> Result<Digest, LayerError> {
        if let Some(digest) = self.tree.content_digest(path) {
            return Ok(digest);
        }
        let mut hash = Sha256::new();
        self.meter.copy(
            path,
            size,
            &mut self.tree.open(path).context("open", path)?,
            &mut hash,
        )?;
        Ok(Digest::from_hash(hash.finalize().into()))
    }
}
