//! Context of a build: the tree of the client's listings. The contents of files are fetched when a
//! step needs them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use build_protocol::{
    Entry, EntryKind, Listing, ListingError, MAX_CONTEXT_BYTES, MAX_CONTEXT_DEPTH,
    MAX_CONTEXT_ENTRIES, MAX_LISTING_BYTES, MAX_LISTING_LEVELS,
};
use layers::{Metadata, Time, Tree};
use oci::Digest;

use crate::cache::{Kind, Lease};
use crate::error::{BuildError, Cannot, Result};
use crate::transfer::Transfer;

/// Maximum size of all different listings of a context, which are held in memory.
const MAX_LISTINGS_BYTES: u64 = 128 << 20;
const READ: &str = "read the context";

/// Names and attributes of all files of a context.
pub struct ContextTree {
    /// The entries of a directory are adjacent, and sorted.
    nodes: Arc<Vec<Node>>,
    /// Position of the root directory in `nodes`.
    root: usize,
    /// Directory with the contents.
    store: PathBuf,
}

struct Node {
    entry: Arc<Entry>,
    children: Range<usize>,
}

/// Listing whose entries are shared by all directories that refer to it.
enum SharedListing {
    Entries(Vec<Arc<Entry>>),
    Parts(Vec<Digest>),
}

#[derive(Default)]
struct Listings {
    all: BTreeMap<Digest, SharedListing>,
    bytes: u64,
}

fn limit(count: usize, max: usize, unit: &str) -> Result<()> {
    if count > max {
        let message =
            format!("the context has more than {max} {unit}; exclude some with .dockerignore");
        return Err(BuildError::new(message));
    }
    Ok(())
}

// === impl Listings ===

impl Listings {
    /// Reads listings from the cache. Returns the others that they refer to.
    fn read(&mut self, lease: &Lease, digests: BTreeSet<Digest>) -> Result<BTreeSet<Digest>> {
        let mut next = BTreeSet::new();
        for digest in digests {
            let mut bytes = Vec::new();
            let file =
                File::open(lease.directory(Kind::Context).join(digest.hex())).cannot(READ)?;
            file.take(MAX_LISTING_BYTES as u64 + 1)
                .read_to_end(&mut bytes)
                .cannot(READ)?;
            self.bytes += bytes.len() as u64;
            limit(
                self.bytes as usize,
                MAX_LISTINGS_BYTES as usize,
                "bytes of names and attributes",
            )?;
            let listing = match Listing::decode(&bytes).cannot(READ)? {
                Listing::Entries(entries) => {
                    next.extend(entries.iter().filter_map(|entry| match &entry.kind {
                        EntryKind::Directory { listing } => Some(listing.clone()),
                        EntryKind::File { .. } | EntryKind::Symlink { .. } => None,
                    }));
                    SharedListing::Entries(entries.into_iter().map(Arc::new).collect())
                }
                Listing::Parts(parts) => {
                    next.extend(parts.iter().cloned());
                    SharedListing::Parts(parts)
                }
            };
            self.all.insert(digest, listing);
        }
        next.retain(|digest| !self.all.contains_key(digest));
        limit(
            self.all.len() + next.len(),
            MAX_CONTEXT_ENTRIES,
            "directories",
        )?;
        Ok(next)
    }

    /// Returns the nodes of the tree. A listing counts each time that it is referred to.
    fn expand(&self, root: Digest) -> Result<Vec<Node>> {
        let kind = EntryKind::Directory { listing: root };
        let root = Arc::new(Entry {
            name: String::new(),
            mode: 0o755,
            mtime: 0,
            kind,
        });
        let mut nodes = vec![Node {
            entry: root,
            children: 0..0,
        }];
        let mut level = 0..1;
        let mut depth = 0;
        let mut visits = 0;
        let mut bytes = 0u64;
        while !level.is_empty() {
            limit(depth, MAX_CONTEXT_DEPTH, "nested directories")?;
            for index in level.clone() {
                match &Arc::clone(&nodes[index].entry).kind {
                    EntryKind::Directory { listing } => {
                        nodes[index].children = self.append(listing, &mut nodes, &mut visits)?;
                    }
                    EntryKind::File { size, .. } => bytes = bytes.saturating_add(*size),
                    EntryKind::Symlink { .. } => {}
                }
            }
            (level, depth) = (level.end..nodes.len(), depth + 1);
        }
        limit(
            bytes.div_ceil(1 << 30) as usize,
            (MAX_CONTEXT_BYTES >> 30) as usize,
            "GiB of files",
        )?;
        Ok(nodes)
    }

    /// Appends the entries of a directory, and returns their positions.
    fn append(
        &self,
        listing: &Digest,
        nodes: &mut Vec<Node>,
        visits: &mut usize,
    ) -> Result<Range<usize>> {
        let start = nodes.len();
        let mut pending = vec![(listing, 0)];
        while let Some((digest, level)) = pending.pop() {
            *visits += 1;
            limit(*visits, MAX_CONTEXT_ENTRIES, "directories")?;
            match self.all.get(digest) {
                Some(SharedListing::Entries(entries)) => {
                    if let (Some(last), Some(first)) = (nodes[start..].last(), entries.first())
                        && last.entry.name >= first.name
                    {
                        return Err(ListingError::Order(first.name.clone())).cannot(READ);
                    }
                    nodes.extend(entries.iter().map(|entry| Node {
                        entry: Arc::clone(entry),
                        children: 0..0,
                    }));
                    limit(
                        nodes.len() - 1,
                        MAX_CONTEXT_ENTRIES,
                        "files and directories",
                    )?;
                }
                Some(SharedListing::Parts(parts)) if level < MAX_LISTING_LEVELS => {
                    pending.extend(parts.iter().rev().map(|part| (part, level + 1)));
                }
                _ => return Err(ListingError::Size).cannot(READ),
            }
        }
        Ok(start..nodes.len())
    }
}

// === impl ContextTree ===

impl ContextTree {
    /// Fetches the listings that the cache lacks, with one round trip for each level.
    pub async fn load(lease: &Arc<Lease>, transfer: &Transfer, root: Digest) -> Result<Self> {
        let mut listings = Listings::default();
        let mut level = BTreeSet::from([root.clone()]);
        let mut depth = 0;
        while !level.is_empty() {
            depth += 1;
            limit(
                depth / MAX_LISTING_LEVELS,
                MAX_CONTEXT_DEPTH,
                "nested directories",
            )?;
            let wanted = level
                .iter()
                .map(|digest| (digest.clone(), MAX_LISTING_BYTES as u64))
                .collect();
            transfer
                .fetch(wanted, MAX_LISTINGS_BYTES - listings.bytes, None)
                .await?;
            let read = move |lease: &Lease| Ok((listings.read(lease, level)?, listings));
            (level, listings) = lease.blocking(read).await?;
        }
        let nodes = lease.blocking(move |_| listings.expand(root)).await?;
        Ok(Self {
            nodes: Arc::new(nodes),
            root: 0,
            store: lease.directory(Kind::Context),
        })
    }

    /// Returns a directory in the root as a tree of its own, which no symlink can leave.
    pub fn subtree(&self, name: &str) -> Option<Self> {
        let root = self.nodes[self.root]
            .children
            .clone()
            .find(|index| self.nodes[*index].entry.name == name)?;
        Some(Self {
            nodes: Arc::clone(&self.nodes),
            root,
            store: self.store.clone(),
        })
    }

    fn node(&self, path: &Path) -> Option<&Node> {
        path.iter()
            .try_fold(self.nodes.get(self.root)?, |parent, name| {
                let children = &self.nodes[parent.children.clone()];
                let name = name.to_str()?;
                children.get(
                    children
                        .binary_search_by(|node| node.entry.name.as_str().cmp(name))
                        .ok()?,
                )
            })
    }
}

impl Tree for ContextTree {
    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        Ok(self.node(path).map(|Node { entry, .. }| {
            let mtime = Time {
                seconds: entry.mtime,
                nanos: 0,
            };
            match &entry.kind {
                EntryKind::File { size, link, .. } => Metadata {
                    inode: link.map(|link| (0, link)),
                    ..Metadata::file(entry.mode, *size, mtime)
                },
                EntryKind::Directory { .. } => Metadata::directory(entry.mode, mtime),
                EntryKind::Symlink { target } => Metadata::symlink(target.into(), mtime),
            }
        }))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let children = self
            .node(path)
            .ok_or(io::ErrorKind::NotFound)?
            .children
            .clone();
        Ok(self.nodes[children]
            .iter()
            .map(|node| node.entry.name.as_str().into())
            .collect())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn Read + '_>> {
        let Some(EntryKind::File { size, digest, .. }) =
            self.node(path).map(|node| &node.entry.kind)
        else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let file = File::open(self.store.join(digest.hex()))?;
        // Otherwise a part of the content could be cached under the digest of all of it.
        if file.metadata()?.len() != *size {
            return Err(io::Error::other(
                "the client has listed it with a wrong size",
            ));
        }
        Ok(Box::new(file))
    }

    fn content_digest(&self, path: &Path) -> Option<Digest> {
        match &self.node(path)?.entry.kind {
            EntryKind::File { digest, .. } => Some(digest.clone()),
            EntryKind::Directory { .. } | EntryKind::Symlink { .. } => None,
        }
    }
}
