//! All manifests and blobs of an image, and the selection of its platforms.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use image_repository::response::{self, Chunks};
use image_repository::{Document, Repository, verified};
use oci::{Descriptor, Digest, Manifest, Platform, Reference, media_type};
use serde_json::Value;

/// Maximum number of manifests of an image.
const MAX_MANIFESTS: usize = 512;
/// Maximum nesting of indexes.
const MAX_DEPTH: usize = 8;

/// Place from which images are read.
pub trait Source {
    /// Reads a manifest or an index, and verifies its digest.
    async fn document(&self, digest: &Digest) -> Result<Document>;

    /// Returns the content of a blob, which is not verified.
    async fn content(&self, digest: &Digest) -> Result<Chunks>;

    /// Returns whether a manifest of an index was left out. Archives may have only some platforms of their indexes.
    async fn lacks(&self, _manifest: &Digest) -> bool {
        false
    }

    /// Returns the repository of the cluster from which blobs can be mounted.
    fn mount_from(&self) -> Option<&str> {
        None
    }
}

/// An image or an index, with all manifests that it refers to.
pub struct ImageTree {
    /// The manifest or index that the name of the image selects.
    pub root: Document,
    /// The other manifests and indexes. Each comes after those that it refers to.
    pub children: Vec<Document>,
}

/// Reads the configuration of an image.
pub async fn configuration(source: &impl Source, image: &Document) -> Result<Value> {
    let digest = &image.descriptor.digest;
    let config = image
        .manifest
        .config
        .as_ref()
        .filter(|config| media_type::is_config(&config.media_type));
    let config = config.with_context(|| format!("{digest} is not a container image"))?;
    let bytes = response::collect(verified(source.content(&config.digest).await?, config)).await?;
    // Error ignored: the next line returns one that names the image.
    let config = serde_json::from_slice(&bytes).ok().filter(Value::is_object);
    config.with_context(|| format!("the configuration of {digest} is invalid"))
}

/// Returns the container images of a manifest or an index, each with its platform. Attestations are left out.
pub async fn images(source: &impl Source, root: &Document) -> Result<Vec<(Platform, Descriptor)>> {
    let mut images = Vec::new();
    let mut pending = vec![root.descriptor.clone()];
    let mut seen = BTreeSet::new();
    while let Some(mut entry) = pending.pop() {
        if !seen.insert(entry.digest.clone()) {
            continue;
        }
        ensure!(
            seen.len() <= MAX_MANIFESTS,
            "the image has more than {MAX_MANIFESTS} manifests"
        );
        if entry.platform.is_none() || media_type::is_index(&entry.media_type) {
            let is_root = entry.digest == root.descriptor.digest;
            let document = if is_root {
                root.clone()
            } else {
                source.document(&entry.digest).await?
            };
            pending.extend(document.manifest.manifests.iter().rev().cloned());
            let config = document.manifest.config.as_ref();
            if !config.is_some_and(|config| media_type::is_config(&config.media_type)) {
                continue;
            }
            // Error ignored: a configuration without a platform does not describe a container image.
            entry.platform = serde_json::from_value(configuration(source, &document).await?).ok();
        }
        let platform = entry
            .platform
            .as_ref()
            .and_then(|platform| platform.to_string().parse::<Platform>().ok());
        images.extend(
            platform
                .filter(|platform| platform.os != "unknown")
                .map(|platform| (platform, entry)),
        );
    }
    Ok(images)
}

/// Returns the manifest for one platform, or an index of those for several. Without platforms, returns `root`.
pub async fn select(
    source: &impl Source,
    root: Document,
    platforms: &[Platform],
) -> Result<Document> {
    if platforms.is_empty() {
        return Ok(root);
    }
    let images = images(source, &root).await?;
    let mut selected = Vec::new();
    for platform in platforms {
        let Some((_, image)) = images.iter().find(|(found, _)| found == platform) else {
            bail!(
                "the image is not available for {platform}; its platforms are: {}",
                platform_list(&images)
            );
        };
        if !selected.contains(image) {
            selected.push(image.clone());
        }
    }
    match selected.as_slice() {
        [image] if image.digest == root.descriptor.digest => Ok(root),
        [image] => source.document(&image.digest).await,
        _ => Ok(Document::encode(Manifest::index(selected))),
    }
}

/// Returns the image for a platform. The default is Linux on this host's architecture, or else the first image.
pub async fn single_image(
    source: &impl Source,
    root: &Document,
    platform: Option<&Platform>,
) -> Result<Document> {
    if platform.is_some() || !root.manifest.is_index() {
        return select(source, root.clone(), &Vec::from_iter(platform.cloned())).await;
    }
    let images = images(source, root).await?;
    let own = Platform::host();
    let image = images
        .iter()
        .find(|(platform, _)| *platform == own)
        .or(images.first());
    source
        .document(&image.context("the index has no container images")?.1.digest)
        .await
}

/// Returns the platforms of images, for a message.
pub fn platform_list(images: &[(Platform, Descriptor)]) -> String {
    let names: BTreeSet<String> = images
        .iter()
        .map(|(platform, _)| platform.to_string())
        .collect();
    if names.is_empty() {
        "none".to_owned()
    } else {
        Vec::from_iter(names).join(", ")
    }
}

/// Reads the manifests of an index into `children`. Returns the index without those that the source lacks.
async fn read_children(
    source: &impl Source,
    index: Document,
    children: &mut Vec<Document>,
    depth: usize,
) -> Result<Document> {
    ensure!(
        depth <= MAX_DEPTH,
        "the indexes of the image are nested too deeply"
    );
    let mut entries = Vec::new();
    for entry in &index.manifest.manifests {
        if children
            .iter()
            .any(|known| known.descriptor.digest == entry.digest)
        {
            entries.push(entry.clone());
        } else if !source.lacks(&entry.digest).await {
            ensure!(
                children.len() < MAX_MANIFESTS,
                "the image has more than {MAX_MANIFESTS} manifests"
            );
            let child = source.document(&entry.digest).await?;
            let child = Box::pin(read_children(source, child, children, depth + 1)).await?;
            let Descriptor { digest, size, .. } = child.descriptor.clone();
            entries.push(Descriptor {
                digest,
                size,
                ..entry.clone()
            });
            children.push(child);
        }
    }
    if entries == index.manifest.manifests {
        return Ok(index);
    }
    ensure!(
        !entries.is_empty(),
        "no image of the index {} is complete",
        index.descriptor.digest
    );
    let mut manifest = index.manifest;
    manifest.manifests = entries;
    Ok(Document::encode(manifest))
}

// === impl ImageTree ===

impl ImageTree {
    /// Reads all manifests below `root`.
    pub async fn read(source: &impl Source, root: Document) -> Result<Self> {
        let mut children = Vec::new();
        let root = read_children(source, root, &mut children, 0).await?;
        Ok(Self { root, children })
    }

    /// Returns all manifests and indexes, the root last.
    pub fn documents(&self) -> impl Iterator<Item = &Document> {
        self.children.iter().chain([&self.root])
    }

    /// Returns the configurations and layers, each once. Layers that must not be distributed are left out.
    pub fn blobs(&self) -> Vec<&Descriptor> {
        let mut seen = BTreeSet::new();
        let blobs = self
            .documents()
            .flat_map(|document| document.manifest.blobs());
        blobs
            .filter(|blob| {
                !media_type::is_non_distributable(&blob.media_type) && seen.insert(&blob.digest)
            })
            .collect()
    }
}

// === impl Repository ===

impl Source for Repository {
    async fn document(&self, digest: &Digest) -> Result<Document> {
        self.manifest(&Reference::Digest(digest.clone())).await
    }

    async fn content(&self, digest: &Digest) -> Result<Chunks> {
        self.blob(digest).await
    }

    fn mount_from(&self) -> Option<&str> {
        self.cluster_path()
    }
}
