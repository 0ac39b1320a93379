//! The context of a build as a Merkle tree. Only what is in this tree is ever sent, and links are never followed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use build_protocol::{
    Entry, EntryKind, MAX_CHUNK_BYTES, MAX_CONTEXT_BYTES, MAX_CONTEXT_DEPTH, MAX_CONTEXT_ENTRIES,
    encode_directory,
};
use bytes::Bytes;
use dockerfile_core::IgnoreRules;
use oci::Digest;
use sha2::{Digest as _, Sha256};

/// What to do about a file that cannot be sent.
const ADVICE: &str = "add it to .dockerignore";

/// The files of a context that `.dockerignore` does not exclude.
pub struct Context {
    root: Digest,
    contents: BTreeMap<Digest, Content>,
    /// Numbers of the files that have several names, by device and inode.
    links: BTreeMap<(u64, u64), u64>,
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
    /// Path in the context.
    pub path: String,
    /// Permission bits.
    pub mode: u32,
    /// Whether it is a symbolic link.
    pub is_link: bool,
    /// Digest of a file, or target of a link. Empty for a directory.
    pub content: String,
}

enum Content {
    Listing(Bytes),
    File(PathBuf, Identity),
}

/// What tells that a path still is the same file: device, inode and size.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Identity {
    inode: (u64, u64),
    size: u64,
}

/// Reader of a listing or a file, in the chunks of the protocol.
pub struct ContentReader<'a> {
    input: Box<dyn io::Read + 'a>,
    path: &'a Path,
    digest: &'a Digest,
    hash: Sha256,
    left: u64,
}

/// Returns the permission bits, and the device with the inode.
#[cfg(unix)]
fn mode_and_inode(metadata: &Metadata) -> (u32, (u64, u64)) {
    use std::os::unix::fs::MetadataExt as _;
    (metadata.mode() & 0o7777, (metadata.dev(), metadata.ino()))
}

/// Returns the mode that Docker uses on Windows, and no inode.
#[cfg(not(unix))]
fn mode_and_inode(metadata: &Metadata) -> (u32, (u64, u64)) {
    (if metadata.permissions().readonly() { 0o555 } else { 0o755 }, (0, 0))
}

#[cfg(unix)]
fn has_several_names(metadata: &Metadata) -> bool {
    std::os::unix::fs::MetadataExt::nlink(metadata) > 1
}

#[cfg(not(unix))]
fn has_several_names(_: &Metadata) -> bool {
    false
}

fn changed(path: &Path) -> anyhow::Error {
    anyhow::anyhow!("{} has changed during the build; build again, or {ADVICE}", path.display())
}

/// Opens a file, unless it was replaced, for example by a link.
fn open(path: &Path, expected: Identity) -> Result<File> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(changed(path)),
        opened => opened.with_context(|| format!("cannot read {}", path.display()))?,
    };
    if Identity::of(&file.metadata()?) == expected { Ok(file) } else { Err(changed(path)) }
}

impl Identity {
    fn of(metadata: &Metadata) -> Self {
        Self { inode: mode_and_inode(metadata).1, size: metadata.len() }
    }
}

// === impl Context ===

impl Context {
    /// Reads and hashes a directory. Blocks.
    pub fn scan(root: &Path, rules: &IgnoreRules) -> Result<Self> {
        let mut context = Self {
            root: Digest::of(b""),
            contents: BTreeMap::new(),
            links: BTreeMap::new(),
            entries: 0,
            bytes: 0,
            skipped: Vec::new(),
            summaries: Vec::new(),
        };
        let entries = context.scan_directory(root, "", rules)?;
        context.root = context.add_listing(entries)?;
        Ok(context)
    }

    /// Returns the digest of the root directory's listing.
    pub fn root(&self) -> &Digest {
        &self.root
    }

    /// Opens the listing or file with a digest.
    pub fn open(&self, digest: &Digest) -> Result<ContentReader<'_>> {
        let found = self.contents.get_key_value(digest);
        let (digest, content) =
            found.with_context(|| format!("the node asks for {digest}, which is not in the context"))?;
        let (input, path, left): (Box<dyn io::Read>, _, _) = match content {
            Content::Listing(bytes) => (Box::new(&bytes[..]), Path::new(""), bytes.len() as u64),
            Content::File(path, identity) => {
                (Box::new(open(path, *identity)?), path.as_path(), identity.size)
            }
        };
        Ok(ContentReader { input, path, digest, hash: Sha256::new(), left })
    }

    /// Returns the entries of a directory. `prefix` is its path in the context, with a slash unless it is the root.
    fn scan_directory(&mut self, dir: &Path, prefix: &str, rules: &IgnoreRules) -> Result<Vec<Entry>> {
        // All entries are read first, so that a deep tree does not need a file descriptor for each level.
        let listed = fs::read_dir(dir).and_then(|listed| listed.map(|it| Ok(it?.file_name())).collect());
        let names: BTreeSet<_> = listed.with_context(|| format!("cannot read {}", dir.display()))?;
        let mut entries = Vec::new();
        for name in names {
            let path = dir.join(&name);
            let relative = format!("{prefix}{}", name.to_string_lossy());
            let is_excluded = rules.is_excluded(&relative);
            if is_excluded && rules.can_skip(&relative) {
                continue;
            }
            let metadata =
                path.symlink_metadata().with_context(|| format!("cannot read {}", path.display()))?;
            let kind = if metadata.is_dir() {
                ensure!(
                    prefix.matches('/').count() + 1 < MAX_CONTEXT_DEPTH,
                    "{relative} is nested too deeply; {ADVICE}"
                );
                let children = self.scan_directory(&path, &format!("{relative}/"), rules)?;
                if is_excluded && children.is_empty() {
                    continue;
                }
                EntryKind::Directory { listing: self.add_listing(children)? }
            } else if is_excluded {
                continue;
            } else if metadata.is_symlink() {
                EntryKind::Symlink { target: link_target(&path)? }
            } else if metadata.is_file() {
                self.add_file(path, &relative, &metadata)?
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
            let mode = if metadata.is_symlink() { 0o777 } else { mode_and_inode(&metadata).0 };
            let content = match &kind {
                EntryKind::File { digest, .. } => digest.to_string(),
                EntryKind::Symlink { target } => target.clone(),
                EntryKind::Directory { .. } => String::new(),
            };
            self.summaries.push(Summary { path: relative, mode, is_link: metadata.is_symlink(), content });
            let mtime = metadata.modified().ok().and_then(|time| jiff::Timestamp::try_from(time).ok());
            entries.push(Entry { name, mode, mtime: mtime.map_or(0, jiff::Timestamp::as_second), kind });
        }
        Ok(entries)
    }

    fn add_listing(&mut self, entries: Vec<Entry>) -> Result<Digest> {
        Ok(encode_directory(entries, |digest, bytes| {
            self.contents.insert(digest, Content::Listing(bytes.into()));
        })?)
    }

    fn add_file(&mut self, path: PathBuf, relative: &str, metadata: &Metadata) -> Result<EntryKind> {
        let identity = Identity::of(metadata);
        self.bytes = self.bytes.saturating_add(identity.size);
        ensure!(
            self.bytes <= MAX_CONTEXT_BYTES,
            "with {}, the context has more than {} GiB; exclude files in .dockerignore",
            path.display(),
            MAX_CONTEXT_BYTES >> 30
        );
        let file = open(&path, identity)?;
        let mut hash = Sha256::new();
        let mut reader = io::BufReader::with_capacity(1 << 16, (&file).take(identity.size + 1));
        let size =
            io::copy(&mut reader, &mut hash).with_context(|| format!("cannot read {}", path.display()))?;
        if size != identity.size || file.metadata()?.modified().ok() != metadata.modified().ok() {
            return Err(changed(&path));
        }
        let digest = Digest::from_hash(hash.finalize().into());
        self.contents.entry(digest.clone()).or_insert(Content::File(path, identity));
        // Unlike an inode, a hash of the first name is the same in each checkout.
        let number =
            || Sha256::digest(relative).iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let link =
            has_several_names(metadata).then(|| *self.links.entry(identity.inode).or_insert_with(number));
        Ok(EntryKind::File { size, digest, link })
    }
}

fn link_target(path: &Path) -> Result<String> {
    let target = path.read_link().with_context(|| format!("cannot read {}", path.display()))?;
    let target = target
        .to_str()
        .with_context(|| format!("the target of {} is not UTF-8; {ADVICE}", path.display()))?;
    Ok(target.replace(std::path::MAIN_SEPARATOR, "/"))
}

// === impl ContentReader ===

impl ContentReader<'_> {
    /// Returns the next chunk, and whether it is the last. Instead of the last, fails if the content has changed.
    pub fn next_chunk(&mut self) -> Result<(Bytes, bool)> {
        let mut chunk = vec![0; self.left.min(MAX_CHUNK_BYTES as u64) as usize];
        match self.input.read_exact(&mut chunk) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(changed(self.path)),
            read => read.with_context(|| format!("cannot read {}", self.path.display()))?,
        }
        self.hash.update(&chunk);
        self.left -= chunk.len() as u64;
        if self.left == 0 && Digest::from_hash(self.hash.finalize_reset().into()) != *self.digest {
            return Err(changed(self.path));
        }
        Ok((chunk.into(), self.left == 0))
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
            let rules = IgnoreRules::default();
            let mut context = Context::scan(dir.path(), &rules).unwrap();
            let entries = context.scan_directory(dir.path(), "", &rules).unwrap();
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
