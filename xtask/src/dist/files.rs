//! Files of packages, and reproducible tar archives of them.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::write::GzEncoder;

/// File, directory or symlink in a package.
pub struct Entry {
    /// Path without a leading `/`.
    pub path: String,
    mode: u32,
    content: Content,
}

enum Content {
    File(Vec<u8>),
    Directory,
    Link(String),
}

// === impl Entry ===

impl Entry {
    /// Returns a file.
    pub fn file(path: impl Into<String>, mode: u32, content: impl Into<Vec<u8>>) -> Self {
        Self {
            path: path.into(),
            mode,
            content: Content::File(content.into()),
        }
    }

    /// Returns a directory. Only empty directories, and those with special permissions, have to be listed.
    pub fn directory(path: impl Into<String>, mode: u32) -> Self {
        Self {
            path: path.into(),
            mode,
            content: Content::Directory,
        }
    }

    /// Returns a symlink.
    pub fn link(path: impl Into<String>, target: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            mode: 0o777,
            content: Content::Link(target.into()),
        }
    }

    /// Returns a copy of a file of this host.
    pub fn copy(source: &Path, path: impl Into<String>) -> Result<Self> {
        let content = fs::read(source).with_context(|| format!("reading {}", source.display()))?;
        Ok(Self::file(path, 0o644, content))
    }

    /// Returns copies of all files below a folder of this host.
    pub fn copy_folder(source: &Path, path: &str) -> Result<Vec<Self>> {
        let names =
            fs::read_dir(source).with_context(|| format!("reading {}", source.display()))?;
        let names = names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let names: BTreeSet<String> = names.collect::<Result<_>>()?;
        let mut entries = Vec::new();
        for name in names {
            let source = source.join(&name);
            let path = format!("{path}/{name}");
            if source.is_dir() {
                entries.extend(Self::copy_folder(&source, &path)?);
            } else {
                entries.push(Self::copy(&source, path)?);
            }
        }
        Ok(entries)
    }

    /// Returns the size of the content in bytes.
    pub fn size(&self) -> u64 {
        match &self.content {
            Content::File(content) => content.len() as u64,
            Content::Directory | Content::Link(_) => 0,
        }
    }
}

/// Returns a tar archive with the entries and their parent directories, sorted by path. All belong to root.
pub fn tar(entries: &[Entry], time: u64) -> Result<Vec<u8>> {
    let mut parents = BTreeSet::new();
    for entry in entries {
        parents.extend(
            entry
                .path
                .match_indices('/')
                .map(|(at, _)| &entry.path[..at]),
        );
    }
    let parents = parents
        .into_iter()
        .filter(|parent| !entries.iter().any(|entry| entry.path == *parent));
    let parents: Vec<Entry> = parents
        .map(|parent| Entry::directory(parent, 0o755))
        .collect();
    let mut sorted: Vec<&Entry> = entries.iter().chain(&parents).collect();
    sorted.sort_by(|a, b| a.path.cmp(&b.path));

    let mut archive = tar::Builder::new(Vec::new());
    for entry in sorted {
        let mut header = tar::Header::new_gnu();
        header.set_mode(entry.mode);
        header.set_mtime(time);
        header.set_uid(0);
        header.set_gid(0);
        header.set_username("root")?;
        header.set_groupname("root")?;
        header.set_size(entry.size());
        match &entry.content {
            Content::File(content) => {
                archive.append_data(&mut header, &entry.path, content.as_slice())?
            }
            Content::Directory => {
                header.set_entry_type(tar::EntryType::Directory);
                archive.append_data(&mut header, format!("{}/", entry.path), std::io::empty())?;
            }
            Content::Link(target) => {
                header.set_entry_type(tar::EntryType::Symlink);
                archive.append_link(&mut header, &entry.path, target)?;
            }
        }
    }
    Ok(archive.into_inner()?)
}

/// Compresses data with gzip, without a time and a file name.
pub fn gzip(content: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(6));
    encoder.write_all(content)?;
    Ok(encoder.finish()?)
}
