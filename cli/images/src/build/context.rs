//! Snapshot of the contexts of a build, as Merkle trees. Only what is in it is ever sent, and links are never followed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use build_protocol::{
    Entry, EntryKind, MAX_CHUNK_BYTES, MAX_CONTEXT_BYTES, MAX_CONTEXT_DEPTH, MAX_CONTEXT_ENTRIES,
    encode_directory,
};
use builder_core::{ContextPath, directory_entry};
use bytes::Bytes;
use dockerfile_core::{IgnoreRules, Wildcard};
use oci::Digest;
use sha2::{Digest as _, Sha256};

use crate::file_mode::mode_and_inode;
use crate::recovery_file;

/// What to do about a file that cannot be sent.
const ADVICE: &str = "add it to .dockerignore";
const WRITE_FAILED: &str =
    "cannot copy the context to a temporary file; set TMPDIR to another directory";

/// Directory of a context, and which of its files a build needs.
pub struct Root {
    /// Name of an additional context. Empty for the main one.
    pub name: String,
    pub path: PathBuf,
    pub rules: IgnoreRules,
    /// Patterns of the paths that steps read. One without components matches all.
    pub patterns: Vec<Pattern>,
    /// Whether Git has written the files, so that their modes depend on the umask.
    pub is_checkout: bool,
}

/// Components of a path, each as a name and as a wildcard if it is a valid one.
#[derive(Default)]
pub struct Pattern(Vec<(String, Option<Wildcard>)>);

/// Copy of the files that steps read and `.dockerignore` does not exclude.
pub struct Context {
    /// Digest of the listing of the main context.
    pub root: Digest,
    /// Digest of a listing with the additional contexts, if there are any.
    pub directories: Option<Digest>,
    /// All listings and files. It has no name, so it is removed also if the process is killed.
    copy: File,
    /// Number of bytes of `copy` that are in use.
    end: u64,
    /// Positions in `copy`.
    contents: BTreeMap<Digest, Range<u64>>,
    /// Numbers of the files that have several names, by device and inode.
    links: BTreeMap<(u64, u64), u64>,
    /// Whether a step names a symbolic link, or a path through one.
    follows_link: bool,
    /// Number of files, directories and links.
    pub entries: usize,
    /// Sum of the sizes of the files.
    pub bytes: u64,
    /// Sockets, pipes and devices, which are left out.
    pub skipped: Vec<String>,
    /// All files, directories and links, in a fixed order.
    pub summaries: Vec<Summary>,
}

/// Entry of a context without its time.
pub struct Summary {
    /// Path in the context. That in an additional context begins with its name and two slashes.
    pub path: String,
    /// Permission bits.
    pub mode: u32,
    /// Whether it is a symbolic link.
    pub is_link: bool,
    /// Digest of a file, or target of a link. Empty for a directory.
    pub content: String,
}

/// Reader of a listing or a file, in the chunks of the protocol.
pub struct ContentReader<'a> {
    copy: &'a File,
    left: Range<u64>,
}

#[cfg(unix)]
fn has_several_names(metadata: &Metadata) -> bool {
    std::os::unix::fs::MetadataExt::nlink(metadata) > 1
}

#[cfg(not(unix))]
fn has_several_names(_: &Metadata) -> bool {
    false
}

/// Returns a file without a name. Unless the user has chosen a directory, `/var/tmp` comes first: `/tmp` is often in memory.
fn temporary_file() -> io::Result<File> {
    let has_default = cfg!(target_os = "linux") && std::env::var_os("TMPDIR").is_none();
    if has_default && let Ok(file) = tempfile::tempfile_in("/var/tmp") {
        return Ok(file);
    }
    tempfile::tempfile()
}

// === impl Pattern ===

impl Pattern {
    /// Compiles the pattern of a path.
    pub fn new(path: &ContextPath) -> Self {
        // Error ignored: the name may refer to a mount, which has no wildcards. Otherwise the node reports it.
        let component = |name: &str| (name.to_owned(), Wildcard::new(name).ok());
        Self(path.pattern.split_terminator('/').map(component).collect())
    }

    /// Returns whether a path is a match, is below one, or may lead to one.
    fn overlaps(&self, path: &str) -> bool {
        let mut pairs = self.0.iter().zip(path.split('/'));
        pairs.all(|((text, wildcard), name)| {
            text == name
                || wildcard
                    .as_ref()
                    .is_some_and(|wildcard| wildcard.matches(name))
        })
    }
}

// === impl Root ===

impl Root {
    /// Returns the permission bits that an entry gets in the context.
    fn mode(&self, metadata: &Metadata) -> u32 {
        match mode_and_inode(metadata).0 {
            _ if metadata.is_symlink() => 0o777,
            mode if !self.is_checkout => mode,
            mode if mode & 0o100 == 0 => 0o644,
            _ => 0o755,
        }
    }
}

// === impl Context ===

impl Context {
    /// Copies and hashes the files of the contexts. Blocks.
    pub fn scan(mut roots: Vec<Root>) -> Result<Self> {
        let context = Self::read(&roots)?;
        if !context.follows_link {
            return Ok(context);
        }

        // A link can lead to any other file.
        drop(context);
        roots
            .iter_mut()
            .for_each(|root| root.patterns = vec![Pattern::default()]);
        Self::read(&roots)
    }

    /// Opens the listing or file with a digest.
    pub fn open(&self, digest: &Digest) -> Result<ContentReader<'_>> {
        let found = self.contents.get(digest).cloned();
        let left = found
            .with_context(|| format!("the node asks for {digest}, which is not in the context"))?;
        Ok(ContentReader {
            copy: &self.copy,
            left,
        })
    }

    fn read(roots: &[Root]) -> Result<Self> {
        let mut context = Self {
            root: Digest::of(b""),
            directories: None,
            copy: temporary_file().context(WRITE_FAILED)?,
            end: 0,
            contents: BTreeMap::new(),
            links: BTreeMap::new(),
            follows_link: false,
            entries: 0,
            bytes: 0,
            skipped: Vec::new(),
            summaries: Vec::new(),
        };

        let mut directories = Vec::new();
        for root in roots {
            context.links.clear();
            let entries = context.scan_directory(root, &root.path, "")?;
            let listing = context.add_listing(entries)?;
            if root.name.is_empty() {
                context.root = listing;
            } else {
                let kind = EntryKind::Directory { listing };
                directories.push(Entry {
                    name: directory_entry(&root.name),
                    mode: 0o755,
                    mtime: 0,
                    kind,
                });
            }
        }

        if !directories.is_empty() {
            context.directories = Some(context.add_listing(directories)?);
        }
        Ok(context)
    }

    /// Returns the entries of a directory. `prefix` is its path in the context, with a slash unless it is the root.
    fn scan_directory(&mut self, root: &Root, dir: &Path, prefix: &str) -> Result<Vec<Entry>> {
        // All entries are read first, so that a deep tree does not need a file descriptor for each level.
        let listed = fs::read_dir(dir)
            .and_then(|listed| listed.map(|entry| Ok(entry?.file_name())).collect());
        let names: BTreeSet<_> =
            listed.with_context(|| format!("cannot read {}", dir.display()))?;
        let depth = prefix.matches('/').count() + 1;
        let mut entries = Vec::new();
        for name in names {
            let path = dir.join(&name);
            let relative = format!("{prefix}{}", name.to_string_lossy());
            let patterns = root
                .patterns
                .iter()
                .filter(|pattern| pattern.overlaps(&relative));
            let Some(pattern_depth) = patterns.map(|pattern| pattern.0.len()).max() else {
                continue;
            };
            let is_excluded = root.rules.is_excluded(&relative);
            if is_excluded && root.rules.can_skip(&relative) {
                continue;
            }

            let metadata = match path.symlink_metadata() {
                // It was deleted after the directory was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                found => found.with_context(|| format!("cannot read {}", path.display()))?,
            };
            let kind = if metadata.is_dir() {
                ensure!(
                    depth < MAX_CONTEXT_DEPTH,
                    "{relative} is nested too deeply; {ADVICE}"
                );
                let children = self.scan_directory(root, &path, &format!("{relative}/"))?;
                if is_excluded && children.is_empty() {
                    continue;
                }
                EntryKind::Directory {
                    listing: self.add_listing(children)?,
                }
            } else if is_excluded {
                continue;
            } else if metadata.is_symlink() {
                self.follows_link |= depth <= pattern_depth;
                EntryKind::Symlink {
                    target: link_target(&path)?,
                }
            } else if metadata.is_file() {
                self.add_file(&path, &relative, &metadata)?
            } else {
                self.skipped.push(relative);
                continue;
            };

            self.entries += 1;
            ensure!(
                self.entries <= MAX_CONTEXT_ENTRIES,
                "the context has more than {MAX_CONTEXT_ENTRIES} files; exclude some in .dockerignore"
            );
            let Ok(name) = name.into_string() else {
                bail!("the name of {relative} is not UTF-8; rename it, or {ADVICE}")
            };
            let mode = root.mode(&metadata);
            let content = match &kind {
                EntryKind::File { digest, .. } => digest.to_string(),
                EntryKind::Symlink { target } => target.clone(),
                EntryKind::Directory { .. } => String::new(),
            };
            let path = if root.name.is_empty() {
                relative
            } else {
                format!("{}//{relative}", root.name)
            };
            self.summaries.push(Summary {
                path,
                mode,
                is_link: metadata.is_symlink(),
                content,
            });
            let mtime = metadata
                .modified()
                .ok()
                .and_then(|time| jiff::Timestamp::try_from(time).ok());
            entries.push(Entry {
                name,
                mode,
                mtime: mtime.map_or(0, jiff::Timestamp::as_second),
                kind,
            });
        }
        Ok(entries)
    }

    fn add_listing(&mut self, entries: Vec<Entry>) -> Result<Digest> {
        let mut listings = Vec::new();
        let digest = encode_directory(entries, |_, bytes| listings.push(bytes))?;
        for bytes in listings {
            self.add_content(&mut bytes.as_slice())?;
        }
        Ok(digest)
    }

    fn add_file(&mut self, path: &Path, relative: &str, metadata: &Metadata) -> Result<EntryKind> {
        let shown = path.display();
        self.bytes = self.bytes.saturating_add(metadata.len());
        ensure!(
            self.bytes <= MAX_CONTEXT_BYTES,
            "with {shown}, the context has more than {} GiB; exclude files in .dockerignore",
            MAX_CONTEXT_BYTES >> 30
        );

        // Another inode means that the path may have become a link.
        let inode = mode_and_inode(metadata).1;
        let file = File::open(path).with_context(|| format!("cannot read {shown}"))?;
        ensure!(
            mode_and_inode(&file.metadata()?).1 == inode,
            "{shown} was replaced while it was read; build again, or {ADVICE}"
        );
        let mut reader = BufReader::with_capacity(1 << 16, file.take(MAX_CONTEXT_BYTES));
        recovery_file::refuse(
            path,
            reader
                .fill_buf()
                .with_context(|| format!("cannot read {shown}"))?,
        )?;
        let (digest, size) = self
            .add_content(&mut reader)
            .with_context(|| format!("cannot read {shown}"))?;

        // Unlike an inode, a hash of the first name is the same in each checkout.
        let number = || {
            Sha256::digest(relative)
                .iter()
                .fold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        let link =
            has_several_names(metadata).then(|| *self.links.entry(inode).or_insert_with(number));
        Ok(EntryKind::File { size, digest, link })
    }

    /// Copies a content, and returns the digest and the size of what was copied.
    fn add_content(&mut self, input: &mut dyn BufRead) -> Result<(Digest, u64)> {
        let start = self
            .copy
            .seek(SeekFrom::Start(self.end))
            .context(WRITE_FAILED)?;
        let mut hash = Sha256::new();
        let mut size = 0;
        while let chunk @ [_, ..] = input.fill_buf()? {
            hash.update(chunk);
            self.copy.write_all(chunk).context(WRITE_FAILED)?;
            let length = chunk.len();
            input.consume(length);
            size += length as u64;
        }

        // The next content overwrites one that was already there.
        let digest = Digest::from_hash(hash.finalize().into());
        let position = self
            .contents
            .entry(digest.clone())
            .or_insert(start..start + size);
        self.end = self.end.max(position.end);
        Ok((digest, size))
    }
}

fn link_target(path: &Path) -> Result<String> {
    let target = path
        .read_link()
        .with_context(|| format!("cannot read {}", path.display()))?;
    let target = target
        .to_str()
        .with_context(|| format!("the target of {} is not UTF-8; {ADVICE}", path.display()))?;
    Ok(target.replace(std::path::MAIN_SEPARATOR, "/"))
}

// === impl ContentReader ===

impl ContentReader<'_> {
    /// Returns the next chunk, and whether it is the last.
    pub fn next_chunk(&mut self) -> Result<(Bytes, bool)> {
        let mut chunk =
            vec![0; (self.left.end - self.left.start).min(MAX_CHUNK_BYTES as u64) as usize];
        // Builds that share the context also share the position in its file.
        self.copy.seek(SeekFrom::Start(self.left.start))?;
        self.copy
            .read_exact(&mut chunk)
            .context("cannot read the copy of the context")?;
        self.left.start += chunk.len() as u64;
        Ok((chunk.into(), self.left.is_empty()))
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_hard_links_share_a_number_which_is_the_same_in_another_directory() {
        let numbers = |first: &str, second: &str| {
            let dir = tempfile::tempdir().unwrap();
            for name in [first, "c", "d"] {
                fs::write(dir.path().join(name), "same").unwrap();
            }
            fs::hard_link(dir.path().join(first), dir.path().join(second)).unwrap();
            fs::hard_link(dir.path().join("c"), dir.path().join("e")).unwrap();
            let root = Root {
                name: String::new(),
                path: dir.path().to_owned(),
                rules: IgnoreRules::default(),
                patterns: vec![Pattern::default()],
                is_checkout: false,
            };
            let entries = Context::read(&[])
                .unwrap()
                .scan_directory(&root, dir.path(), "")
                .unwrap();
            Vec::from_iter(entries.into_iter().map(|entry| match entry.kind {
                EntryKind::File { link, .. } => link,
                kind => panic!("{kind:?}"),
            }))
        };
        let found = numbers("a", "b");
        let a = found[0];
        let c = found[2];
        assert!(a.is_some() && c.is_some() && a != c);
        assert_eq!(found, [a, a, c, None, c]);
        assert_eq!(numbers("b", "a"), found);
    }
}
