//! Snapshots of images. Each has a file for every blob, named by its digest, and a list of the tags
//! and manifests.

use std::collections::BTreeMap;
use std::io::{Cursor, Read, Write};

use anyhow::{Context as _, Result};
use backup_core::image::Selected;
use backup_core::manifest::ImageBackup;
use bytes::Bytes;
use jiff::Timestamp;
use oci::{Descriptor, Digest, ImageName};
use registry_core::image::ImageStatus;
use rustic_core::repofile::Node;
use transfer::{Entry, FileType};

use super::{Archived, Files, Repository, from_rustic};

/// File with the tags and manifests. It sorts after all digests.
const CONTENT_FILE: &str = "image.json";

/// Image in a backup.
pub(crate) struct StoredImage<'a> {
    repository: &'a Repository,
    /// Its tags, manifests and blobs.
    pub content: ImageStatus,
    files: BTreeMap<String, Node>,
}

/// Returns the directory of an image in its snapshot.
pub(super) fn image_path(name: &ImageName) -> String {
    format!("/images/{}/{}", name.namespace, name.object_name())
}

// === impl Repository ===

impl Repository {
    /// Writes an image as a snapshot.
    ///
    /// `open` returns a reader that fails unless the blob matches its digest. The reader must not
    /// do anything before its first read, because blobs that the previous snapshot contains are not
    /// read.
    pub(crate) fn write_image(
        &self,
        Selected { name, content }: &Selected,
        time: Timestamp,
        open: impl Fn(Descriptor) -> Box<dyn Read + Send> + Send + Sync + 'static,
    ) -> Result<Archived> {
        let json = Bytes::from(serde_json::to_vec(content)?);
        let blobs: Vec<_> = content
            .blobs
            .iter()
            .map(|(digest, blob)| Descriptor::new("", digest.clone(), blob.size))
            .collect();

        let file = |name: &str, size| Entry {
            path: name.as_bytes().to_vec(),
            mode: FileType::RegularFile.as_raw_mode() | 0o600,
            size,
            ..Entry::default()
        };
        let mut entries = vec![Entry {
            mode: FileType::Directory.as_raw_mode() | 0o700,
            ..Entry::default()
        }];
        entries.extend(blobs.iter().map(|blob| file(blob.digest.hex(), blob.size)));

        // A file is read again only if its metadata has changed, and a moved tag does not change
        // the size. A non-zero hash of the content therefore serves as the inode number.
        let inode = u64::from_str_radix(&Digest::of(&json).hex()[..16], 16)? | 1;
        entries.push(Entry {
            inode,
            ..file(CONTENT_FILE, json.len() as u64)
        });

        // Entry 0 is the directory. The blobs follow, and the content file is last.
        let open = move |entry: usize| match entry.checked_sub(1).and_then(|index| blobs.get(index))
        {
            Some(blob) => open(blob.clone()),
            None => Box::new(Cursor::new(json.clone())),
        };
        let files = Files {
            entries,
            open: Box::new(open),
        };
        self.archive(&image_path(name), None, time, files)
    }

    /// Opens the data of an image.
    pub(crate) fn read_image(
        &self,
        name: &ImageName,
        data: &ImageBackup,
    ) -> Result<StoredImage<'_>> {
        let root = self.node(data.tree.parse().map_err(from_rustic)?, &image_path(name))?;
        let files = self
            .read_tree(root.subtree.context("it is not a directory")?)?
            .into_iter()
            .map(|node| (node.name.clone(), node))
            .collect();
        let mut image = StoredImage {
            repository: self,
            content: ImageStatus::default(),
            files,
        };

        let mut json = Vec::new();
        image.dump(CONTENT_FILE, &mut json)?;
        image.content = serde_json::from_slice(&json)?;
        Ok(image)
    }
}

// === impl StoredImage ===

impl StoredImage<'_> {
    /// Writes the content of a blob or a manifest.
    pub fn read_blob(&self, digest: &Digest, output: &mut dyn Write) -> Result<()> {
        self.dump(digest.hex(), output)
    }

    fn dump(&self, name: &str, output: &mut dyn Write) -> Result<()> {
        let node = self
            .files
            .get(name)
            .with_context(|| format!("the backup has no file {name}"))?;
        self.repository.dump(node, output)
    }
}
