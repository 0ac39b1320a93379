//! Directory listings, which make the context of a build a Merkle tree.
//!
//! A large directory is split into parts at boundaries that depend on the content. So a change of one file changes a few
//! small listings on each level, whatever the size of the context.

use oci::Digest;
use serde::{Deserialize, Serialize};

/// Maximum size of an encoded [`Listing`].
pub const MAX_LISTING_BYTES: usize = 4 << 20;
/// Maximum nesting of [`Listing::Parts`] in one directory.
pub const MAX_LISTING_LEVELS: usize = 24;
/// Maximum number of files, directories and links in a context.
pub const MAX_CONTEXT_ENTRIES: usize = 500_000;
/// Maximum number of components of a path in a context.
pub const MAX_CONTEXT_DEPTH: usize = 128;
/// Maximum sum of the sizes of a context's files.
pub const MAX_CONTEXT_BYTES: u64 = 32 << 30;

const MAX_NAME_BYTES: usize = 255;
const MAX_TARGET_BYTES: usize = 4095;
const MAX_ITEMS: usize = 128;

/// Content of a directory, or of a part of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Listing {
    /// Entries, sorted by name.
    Entries(Vec<Entry>),
    /// Listings that together have the entries, in order.
    Parts(Vec<Digest>),
}

/// File, directory or symbolic link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// One component of a path.
    pub name: String,
    /// Permission bits, with setuid, setgid and sticky: at most `0o7777`.
    pub mode: u32,
    /// Time of the last modification, in seconds since 1970.
    pub mtime: i64,
    /// Type and content.
    pub kind: EntryKind,
}

/// Type and content of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum EntryKind {
    /// Regular file.
    File {
        /// Length in bytes.
        size: u64,
        /// Digest of the content.
        digest: Digest,
        /// Number that the hard links of one file share. `None` if it has only one name.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        link: Option<u64>,
    },
    /// Directory.
    Directory {
        /// Digest of its [`Listing`].
        listing: Digest,
    },
    /// Symbolic link.
    Symlink {
        /// Target, as stored in the link.
        target: String,
    },
}

/// Reason why a listing is not valid.
#[derive(Debug, thiserror::Error)]
pub enum ListingError {
    /// It is not the JSON of a listing.
    #[error("malformed directory listing")]
    Malformed(#[from] serde_json::Error),
    /// It has too many bytes or items, or no parts.
    #[error("a directory listing has an invalid size")]
    Size,
    /// The name, mode or link target of an entry is not possible on Linux.
    #[error("the name, mode or link target of {0:?} is not valid")]
    Entry(String),
    /// Entries are not sorted, or a name occurs twice.
    #[error("{0:?} is listed twice or out of order")]
    Order(String),
}

impl Entry {
    fn validate(&self) -> Result<(), ListingError> {
        let name = !matches!(self.name.as_str(), "" | "." | "..")
            && self.name.len() <= MAX_NAME_BYTES
            && !self.name.contains(['/', '\0']);
        let target = match &self.kind {
            EntryKind::Symlink { target } => {
                (1..=MAX_TARGET_BYTES).contains(&target.len()) && !target.contains('\0')
            }
            EntryKind::File { .. } | EntryKind::Directory { .. } => true,
        };
        if name && target && self.mode <= 0o7777 {
            Ok(())
        } else {
            Err(ListingError::Entry(
                self.name.chars().take(MAX_NAME_BYTES).collect(),
            ))
        }
    }
}

fn validate_entries(entries: &[Entry]) -> Result<(), ListingError> {
    entries.iter().try_for_each(Entry::validate)?;
    match entries.windows(2).find(|pair| pair[0].name >= pair[1].name) {
        Some(pair) => Err(ListingError::Order(pair[1].name.clone())),
        None => Ok(()),
    }
}

impl Listing {
    /// Parses and validates a listing. The order across parts is left to the caller.
    pub fn decode(bytes: &[u8]) -> Result<Self, ListingError> {
        if bytes.len() > MAX_LISTING_BYTES {
            return Err(ListingError::Size);
        }
        let listing = serde_json::from_slice(bytes)?;
        match &listing {
            Listing::Entries(entries) if entries.len() <= MAX_ITEMS => validate_entries(entries)?,
            Listing::Parts(parts) if (1..=MAX_ITEMS).contains(&parts.len()) => {}
            _ => return Err(ListingError::Size),
        }
        Ok(listing)
    }
}

/// Encodes the entries of a directory, given in any order, and returns the digest of its listing. `store` gets each
/// listing that the node may ask for.
pub fn encode_directory(
    mut entries: Vec<Entry>,
    mut store: impl FnMut(Digest, Vec<u8>),
) -> Result<Digest, ListingError> {
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    validate_entries(&entries)?;
    let mut listings: Vec<_> = split(entries, |entry| Digest::of(entry.name.as_bytes()))
        .into_iter()
        .map(Listing::Entries)
        .collect();
    loop {
        let mut digests = Vec::new();
        for listing in &listings {
            let bytes = serde_json::to_vec(listing)?;
            let digest = Digest::of(&bytes);
            store(digest.clone(), bytes);
            digests.push(digest);
        }
        if let [root] = digests.as_slice() {
            return Ok(root.clone());
        }
        listings = split(digests, Digest::clone)
            .into_iter()
            .map(Listing::Parts)
            .collect();
    }
}

/// Splits items into at least one group. One item in 32 ends a group. All groups but the last have at least two items.
fn split<T>(items: Vec<T>, hash: impl Fn(&T) -> Digest) -> Vec<Vec<T>> {
    let mut groups = Vec::new();
    let mut group = Vec::new();
    for item in items {
        let boundary = hash(&item).hex() < "08";
        group.push(item);
        if (boundary && group.len() > 1) || group.len() == MAX_ITEMS {
            groups.push(std::mem::take(&mut group));
        }
    }
    if !group.is_empty() || groups.is_empty() {
        groups.push(group);
    }
    groups
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn file(name: &str) -> Entry {
        let kind = EntryKind::File {
            size: 0,
            digest: Digest::of(b""),
            link: None,
        };
        Entry {
            name: name.to_owned(),
            mode: 0o644,
            mtime: 1,
            kind,
        }
    }

    #[test]
    fn a_change_in_a_large_directory_changes_few_bytes() {
        let encode = |entries| {
            let mut listings = BTreeMap::new();
            encode_directory(entries, |digest, bytes| {
                drop(listings.insert(digest, bytes))
            })
            .unwrap();
            listings
        };
        let mut entries: Vec<_> = (0..10_000)
            .map(|number| file(&format!("file-{number}")))
            .collect();
        let before = encode(entries.clone());
        entries[77].mtime = 2;
        entries.push(file("another"));
        let mut changed = encode(entries);
        changed.retain(|digest, _| !before.contains_key(digest));
        assert!(changed.values().all(|bytes| Listing::decode(bytes).is_ok()));
        assert!((1..50_000).contains(&changed.values().map(Vec::len).sum::<usize>()));
    }

    #[test]
    fn invalid_names_are_refused() {
        for names in [
            &[".."][..],
            &["."],
            &[""],
            &["a/b"],
            &["a\0"],
            &["a", "a"],
            &["b", "a"],
        ] {
            let listing = Listing::Entries(names.iter().map(|name| file(name)).collect());
            assert!(
                Listing::decode(&serde_json::to_vec(&listing).unwrap()).is_err(),
                "{names:?}"
            );
        }
    }
}
