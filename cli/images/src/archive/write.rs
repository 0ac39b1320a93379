//! Writes archives that are both an OCI image layout and a docker archive, and the files that commands write them to.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use image_repository::response::Chunks;
use image_repository::{Document, verified};
use indicatif::ProgressBar;
use oci::archive::{DockerImage, LAYOUT, NAME_ANNOTATION, REFERENCE_ANNOTATION, blob_path};
use oci::{Descriptor, Digest, ImageName, Manifest, media_type};
use tempfile::TempPath;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use crate::progress::Progress;
use crate::tree::{self, ImageTree, Source};

const BLOCK_BYTES: usize = 512;

/// Stdout or a file. A regular file gets its name only when it is complete.
pub struct Destination {
    writer: Box<dyn AsyncWrite + Unpin>,
    /// The temporary file, and its final path.
    rename: Option<(TempPath, PathBuf)>,
}

/// Archive that is being written.
pub struct ArchiveWriter {
    destination: Destination,
    written: BTreeSet<Digest>,
    index: Vec<Descriptor>,
    docker_images: Vec<DockerImage>,
}

// === impl Destination ===

impl Destination {
    /// Opens a file, or stdout if there is no path or it is `-`.
    pub async fn open(path: Option<&Path>) -> Result<Self> {
        let Some(path) = path.filter(|path| *path != Path::new("-")) else {
            ensure!(
                !std::io::stdout().is_terminal(),
                "cannot write an archive to a terminal; set -o, or redirect stdout"
            );
            return Ok(Self {
                writer: Box::new(tokio::io::stdout()),
                rename: None,
            });
        };
        let failed = || format!("cannot write {}", path.display());
        // A device, a pipe or a link, such as /dev/stdout, must not be replaced.
        if path
            .symlink_metadata()
            .is_ok_and(|metadata| !metadata.is_file())
        {
            let file = tokio::fs::File::create(path).await.with_context(failed)?;
            return Ok(Self {
                writer: Box::new(file),
                rename: None,
            });
        }
        let dir = path
            .parent()
            .filter(|dir| !dir.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let (file, temporary) = tempfile::NamedTempFile::new_in(dir)
            .with_context(failed)?
            .into_parts();
        Ok(Self {
            writer: Box::new(tokio::fs::File::from_std(file)),
            rename: Some((temporary, path.to_owned())),
        })
    }

    /// Writes all chunks.
    pub async fn write_chunks(&mut self, mut chunks: Chunks, bar: &ProgressBar) -> Result<()> {
        while let Some(chunk) = chunks.next().await.transpose()? {
            self.write(&chunk).await?;
            bar.inc(chunk.len() as u64);
        }
        Ok(())
    }

    /// Completes the file.
    pub async fn finish(mut self) -> Result<()> {
        self.writer
            .flush()
            .await
            .context("cannot write the archive")?;
        drop(self.writer);
        let Some((temporary, path)) = self.rename else {
            return Ok(());
        };
        let sync = std::fs::File::options()
            .write(true)
            .open(&temporary)
            .and_then(|file| file.sync_all());
        sync.and_then(|()| Ok(temporary.persist(&path)?))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.writer
            .write_all(bytes)
            .await
            .context("cannot write the archive")
    }
}

// === impl ArchiveWriter ===

impl ArchiveWriter {
    /// Returns an empty archive.
    pub fn new(destination: Destination) -> Self {
        Self {
            destination,
            written: BTreeSet::new(),
            index: Vec::new(),
            docker_images: Vec::new(),
        }
    }

    /// Adds an image or an index.
    pub async fn add(
        &mut self,
        source: &impl Source,
        root: Document,
        name: &ImageName,
        progress: &Progress,
    ) -> Result<()> {
        let tree = ImageTree::read(source, root).await?;
        for blob in tree.blobs() {
            if self.written.insert(blob.digest.clone()) {
                let bar =
                    progress.bar(&format!("{}: Saving", blob.digest.short()), Some(blob.size));
                let chunks = verified(source.content(&blob.digest).await?, blob);
                self.header(&blob_path(&blob.digest), blob.size).await?;
                self.destination.write_chunks(chunks, &bar).await?;
                self.padding(blob.size).await?;
            }
        }
        for Document {
            descriptor, bytes, ..
        } in tree.documents()
        {
            if self.written.insert(descriptor.digest.clone()) {
                self.file(&blob_path(&descriptor.digest), bytes).await?;
            }
        }
        let tagged = name.tag.as_ref().map(|_| {
            ImageName {
                digest: None,
                ..name.clone()
            }
            .to_string()
        });
        let mut entry = tree.root.descriptor.clone();
        entry.annotations.insert(
            NAME_ANNOTATION.to_owned(),
            tagged.clone().unwrap_or_else(|| name.to_string()),
        );
        entry.annotations.extend(
            name.tag
                .clone()
                .map(|tag| (REFERENCE_ANNOTATION.to_owned(), tag)),
        );
        if !self.index.contains(&entry) {
            self.index.push(entry);
        }
        if tree::images(source, &tree.root).await?.is_empty() {
            return Ok(());
        }
        // Docker's format has one platform for each name.
        let image = tree::single_image(source, &tree.root, None).await?.manifest;
        let Some(config) = image
            .config
            .filter(|config| media_type::is_config(&config.media_type))
        else {
            return Ok(());
        };
        let config = blob_path(&config.digest);
        let layers = image.layers.iter().map(|layer| blob_path(&layer.digest));
        match self
            .docker_images
            .iter_mut()
            .find(|known| known.config == config)
        {
            Some(known) => known.repo_tags.extend(tagged),
            None => self.docker_images.push(DockerImage {
                config,
                repo_tags: Vec::from_iter(tagged),
                layers: layers.collect(),
            }),
        }
        Ok(())
    }

    /// Writes the lists of images, and completes the file.
    pub async fn finish(mut self) -> Result<()> {
        let index = Manifest::index(std::mem::take(&mut self.index)).to_bytes();
        let manifest = serde_json::to_vec(&self.docker_images)?;
        self.file("index.json", &index).await?;
        self.file("manifest.json", &manifest).await?;
        self.file("oci-layout", LAYOUT.as_bytes()).await?;
        self.destination.write(&[0; 2 * BLOCK_BYTES]).await?;
        self.destination.finish().await
    }

    async fn file(&mut self, path: &str, bytes: &[u8]) -> Result<()> {
        self.header(path, bytes.len() as u64).await?;
        self.destination.write(bytes).await?;
        self.padding(bytes.len() as u64).await
    }

    async fn header(&mut self, path: &str, size: u64) -> Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_path(path)?;
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(size);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_cksum();
        self.destination.write(header.as_bytes()).await
    }

    async fn padding(&mut self, size: u64) -> Result<()> {
        let count = size.wrapping_neg() % BLOCK_BYTES as u64;
        self.destination
            .write(&[0; BLOCK_BYTES][..count as usize])
            .await
    }
}
