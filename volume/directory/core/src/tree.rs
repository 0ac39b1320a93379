//! Descriptions of files, without their bytes.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Entries by their paths, such as `conf.d/site.conf`. The directory itself has the empty path.
/// Each directory comes before its content.
pub type Tree = BTreeMap<String, Entry>;

/// User ID and group ID.
pub type Owner = (u32, u32);

/// File, directory or link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Type and content.
    pub content: Content,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub owner: Owner,
    /// Time of the last modification, in nanoseconds since 1970.
    pub mtime: i64,
}

/// Type and content of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Content {
    /// Directory.
    Directory,
    /// Regular file.
    File {
        /// Number of bytes.
        size: u64,
        /// SHA-256 in hexadecimal digits.
        digest: String,
    },
    /// Symbolic link with its target.
    Link(String),
    /// Socket, pipe or device.
    Special,
}

/// Returns the paths of the directories around a path, outermost first.
pub fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    let root = (!path.is_empty()).then_some("");
    let inner = path.match_indices('/').map(|(end, _)| &path[..end]);
    root.into_iter().chain(inner)
}

/// Returns whether a path is `directory`, or lies inside of it.
pub fn is_within(path: &str, directory: &str) -> bool {
    path == directory || ancestors(path).any(|ancestor| ancestor == directory)
}

/// Returns whether a path can be a key of a [`Tree`]. Such a path cannot leave the directory.
pub fn is_valid_path(path: &str) -> bool {
    path.is_empty() || path.split('/').all(|part| !["", ".", ".."].contains(&part))
}

// === impl Entry ===

impl Entry {
    /// Returns whether the entry is a directory.
    pub fn is_directory(&self) -> bool {
        self.content == Content::Directory
    }

    /// Returns the number of bytes, if the entry is a regular file.
    pub fn size(&self) -> Option<u64> {
        match self.content {
            Content::File { size, .. } => Some(size),
            _ => None,
        }
    }
}

// === impl Content ===

impl Content {
    /// Copies the bytes of a file, and returns their description.
    ///
    /// # Errors
    /// If reading or writing fails.
    pub fn copy(input: &mut dyn Read, output: &mut dyn Write) -> io::Result<Self> {
        let mut hash = Sha256::new();
        let mut size = 0;
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = match input.read(&mut buffer) {
                Ok(0) => break,
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            hash.update(&buffer[..length]);
            output.write_all(&buffer[..length])?;
            size += length as u64;
        }

        let digest = format!("{:x}", hash.finalize());
        Ok(Self::File { size, digest })
    }
}
