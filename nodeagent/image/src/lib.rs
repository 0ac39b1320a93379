//! Image store of a node. Images are pulled from registries, loaded from archives, or built from
//! this executable.
//!
//! Image configurations, manifests and unpacked layers are in a content directory that several
//! nodes of a host can share. Each node has a record there for each of its images. Content to which
//! no record refers is garbage. The records on disk are authoritative; the index in memory is only
//! a copy.
//!
//! An image of the cluster's registry is only cached here. Its id and the names of its layers are
//! derived from its namespace, so it shares nothing with other images. The copies that keep it
//! available are in the [`BlobStore`].

pub mod archive;
mod blob_api;
mod blob_file;
mod blob_store;
mod cluster_client;
mod content_store;
pub mod disk_space;
mod download;
mod layer_cache;
pub mod lower_layers;
mod manifest;
mod ownership;
mod puller;
mod reference;
mod registries;
mod remote_client;
mod remote_image;
mod repository;
mod self_image;
pub mod unpack;
pub mod zstd;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use cri::{AuthConfig, Image, RuntimeError};
use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, Semaphore};

pub use blob_api::BlobResponse;
pub use blob_store::{BlobError, BlobStore};
use cluster_client::ClusterClient;
pub use cluster_client::{ApiResponse, ApiServer};
pub use content_store::{ContentStore, EMPTY_LAYER};
use layer_cache::LayerCache;
pub use manifest::ImageConfig;
pub use ownership::Owner;
pub use remote_image::RemoteImage;
pub use self_image::SelfImage;

/// Configuration of an image store.
#[derive(Clone, Debug)]
pub struct ImageStoreConfig {
    /// Content directory. The nodes of one host can share it.
    pub content_dir: PathBuf,
    /// Name of the directory with this node's records in `content_dir`.
    pub namespace: String,
    /// Path of `registries.yaml`. It is read for each pull, and may be missing.
    pub registries_file: PathBuf,
    /// Maximum number of parallel layer downloads from registries. Those from the cluster have as
    /// many more.
    pub parallel_layers: usize,
    /// Address of a node that has another network namespace than this process. A registry on
    /// `localhost` is looked for there if the host has none on that port.
    pub node_address: Option<std::net::IpAddr>,
}

/// Error of the image store.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ImageError {
    /// The image name is invalid.
    #[error("invalid image name {reference:?}: {detail}")]
    InvalidName {
        /// Image name as given.
        reference: String,
        /// Cause.
        detail: String,
    },
    /// The image is one of the cluster, and belongs to another namespace.
    #[error(transparent)]
    OtherNamespace(#[from] registry_core::isolation::ForeignImage),
    /// No connection to the registry can be made.
    #[error("{0}")]
    Unreachable(String),
    /// The manifest describes something else than an image.
    #[error("not a container image, but an artifact of type {media_type}")]
    Artifact {
        /// Media type of its content.
        media_type: String,
    },
    /// The registry returned an error, or the connection broke.
    #[error("{0}")]
    Registry(String),
    /// The image is invalid, or does not match its digest.
    #[error("{0}")]
    Malformed(String),
    /// The image has no manifest for this platform.
    #[error("no match for platform linux/{architecture} in manifest")]
    Platform {
        /// Architecture of this host, in OCI notation.
        architecture: &'static str,
    },
    /// A file operation failed.
    #[error("cannot {what}: {detail}")]
    Io {
        /// Operation that failed, beginning with a verb.
        what: String,
        /// Cause.
        detail: String,
    },
    /// The image does not exist.
    #[error("no such image: {0}")]
    NotFound(String),
}

impl ImageError {
    /// Returns a function that wraps the error of a file or of its content. `what` is the operation
    /// that failed, beginning with a verb.
    fn io<E: std::error::Error>(what: impl Into<String>) -> impl FnOnce(E) -> ImageError {
        let what = what.into();
        move |error| ImageError::Io {
            what,
            detail: error.to_string(),
        }
    }

    /// Converts the error to a CRI error for this image name.
    pub fn into_runtime(self, reference: &str) -> RuntimeError {
        let reference = reference.to_owned();
        match self {
            ImageError::InvalidName { detail, .. } => {
                RuntimeError::InvalidImageName { reference, detail }
            }
            ImageError::NotFound(_) => RuntimeError::NotFound {
                what: format!("image {reference:?}"),
            },
            ImageError::Unreachable(detail) => {
                RuntimeError::RegistryUnavailable { reference, detail }
            }
            other => RuntimeError::Pull {
                reference,
                detail: other.to_string(),
            },
        }
    }
}

/// Stored metadata of one image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// Image id: digest of the image configuration, unless `config` is set.
    pub id: String,
    /// Digest of the image configuration, for an image of the cluster. Its id also covers its
    /// namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<String>,
    /// Namespace of an image of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Digest of the manifest.
    pub manifest: Option<String>,
    /// References as `name:tag`.
    pub tags: Vec<String>,
    /// References as `name@sha256:…`, the latest first.
    pub digests: Vec<String>,
    /// Directory names of the unpacked layers, lowest first, relative to
    /// [`ImageStore::layers_dir`].
    pub layers: Vec<String>,
    /// Layer directories that the image had before it was added again. Containers may still have
    /// them mounted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced_layers: Vec<String>,
    /// Digests of the compressed layers that are kept for other nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cached_layers: Vec<String>,
    /// Size on disk in bytes.
    pub size: u64,
    /// User, environment, entrypoint and command of the image.
    pub run: ImageConfig,
    /// For images of [`ImageStore::build_self_image`]: fingerprint of the packed files, and digest
    /// of the layer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packed_from: Option<String>,
    /// Whether the image was loaded from an archive or built here, so that it may not exist in any
    /// registry.
    #[serde(default)]
    pub local: bool,
    /// Whether garbage collection may remove a local image: it was unpinned, or other images have
    /// taken all its tags.
    #[serde(default)]
    pub unpinned: bool,
    /// Time when the image was added or last used by a container, as Unix time in seconds.
    #[serde(default)]
    pub last_used: Option<i64>,
}

type Pull = Arc<OnceCell<Result<Arc<ImageRecord>, ImageError>>>;

/// Image records in memory, with the modification time of their directory.
#[derive(Default)]
struct ImageIndex {
    records: BTreeMap<String, Arc<ImageRecord>>,
    modified_at: Option<std::time::SystemTime>,
}

/// What a node that belongs to a cluster can pull from.
struct Cluster {
    client: ClusterClient,
    blobs: Arc<BlobStore>,
}

/// Image store of one node.
pub struct ImageStore {
    config: ImageStoreConfig,
    content: ContentStore,
    records: Mutex<ImageIndex>,
    pulls: Mutex<BTreeMap<(String, Option<AuthConfig>), Pull>>,
    /// Images that are built from this executable when they are first needed, by their canonical
    /// name.
    self_images: Mutex<BTreeMap<String, SelfImage>>,
    /// Names of the `self_images` that this process has built. Other stored images may come from a
    /// previous executable.
    packed: Arc<tokio::sync::Mutex<BTreeSet<String>>>,
    layer_slots: Semaphore,
    /// Slots for layers of the cluster's images, which must not wait for a slow registry.
    cluster_slots: Semaphore,
    layer_cache: Arc<LayerCache>,
    cluster: OnceLock<Cluster>,
}

// === impl ImageStore ===

impl ImageStore {
    /// Opens the store. Creates missing directories.
    pub fn open(config: ImageStoreConfig) -> Result<Arc<ImageStore>, ImageError> {
        let content = ContentStore::open(&config.content_dir)?;
        let layer_slots = Semaphore::new(config.parallel_layers.max(1));

        Ok(Arc::new(ImageStore {
            records: Mutex::default(),
            pulls: Mutex::default(),
            self_images: Mutex::default(),
            packed: Arc::default(),
            cluster_slots: Semaphore::new(layer_slots.available_permits()),
            layer_cache: LayerCache::new(content.cache_dir()),
            cluster: OnceLock::new(),
            content,
            config,
            layer_slots,
        }))
    }

    /// Lets the store pull images of the cluster and layers of other nodes, and lets `blobs` serve
    /// its public layers. Only the first call has an effect.
    pub fn connect(&self, server: Arc<dyn ApiServer>, blobs: Arc<BlobStore>) {
        blobs
            .layer_cache
            .get_or_init(|| Arc::clone(&self.layer_cache));
        self.cluster.get_or_init(|| Cluster {
            client: ClusterClient(server),
            blobs,
        });
    }

    /// Returns the whole configuration of an image as JSON. Blocks.
    pub fn configuration(&self, record: &ImageRecord) -> Result<Vec<u8>, ImageError> {
        self.content
            .read_blob(record.config.as_ref().unwrap_or(&record.id))
    }

    /// Returns the directory of all unpacked layers.
    pub fn layers_dir(&self) -> PathBuf {
        self.content.layers_dir()
    }

    /// Returns all images of this node.
    pub fn list(&self) -> Vec<Arc<ImageRecord>> {
        self.lock().records.values().cloned().collect()
    }

    /// Finds an image by id, `name:tag` or `name@digest`. One of a deleted namespace is only found
    /// by id.
    pub fn find(&self, reference_text: &str) -> Result<Option<Arc<ImageRecord>>, ImageError> {
        let index = self.lock();
        let records = &index.records;

        // The reference is either an image ID or a name.
        let hex = reference_text
            .strip_prefix("sha256:")
            .unwrap_or(reference_text);
        if hex.len() == 64 && hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(records.get(&format!("sha256:{hex}")).cloned());
        }

        let name = reference::parse(reference_text)?;
        let canonical = name.canonical();
        let found = records
            .values()
            .filter(|record| !record.is_orphan())
            .find(|record| {
                let names = if name.digest.is_some() {
                    &record.digests
                } else {
                    &record.tags
                };
                names.contains(&canonical)
            });
        Ok(found.cloned())
    }

    /// Pulls an image. Concurrent pulls of the same reference share one download.
    pub fn pull<'a>(
        self: &'a Arc<Self>,
        reference_text: &'a str,
        auth: Option<AuthConfig>,
    ) -> BoxFuture<'a, Result<Arc<ImageRecord>, ImageError>> {
        Box::pin(self.pull_image(reference_text, auth))
    }

    async fn pull_image(
        self: &Arc<Self>,
        reference_text: &str,
        auth: Option<AuthConfig>,
    ) -> Result<Arc<ImageRecord>, ImageError> {
        let name = reference::parse(reference_text)?;
        if let Some(record) = self.pack_on_demand(&name.to_string()).await? {
            return Ok(record);
        }

        // Pulls with different credentials are separate, because the registry may respond
        // differently.
        let key = (name.to_string(), auth.clone());
        let cell = Arc::clone(self.pulls.lock().entry(key.clone()).or_default());

        let outcome = cell
            .get_or_init(|| async {
                let this = Arc::clone(self);
                // Use a separate task, so that a caller that gives up does not cancel the pull for
                // the others.
                let task = tokio::spawn(hostfs::blocking::may_block(async move {
                    puller::pull(&this, &name, auth).await
                }));
                task.await
                    .unwrap_or_else(|error| Err(ImageError::Registry(error.to_string())))
            })
            .await
            .clone();

        // Remove the finished pull, unless a later one has taken its place.
        let mut pulls = self.pulls.lock();
        if pulls
            .get(&key)
            .is_some_and(|current| Arc::ptr_eq(current, &cell))
        {
            pulls.remove(&key);
        }
        outcome
    }

    /// Loads the images of an OCI or docker archive. Blocks.
    pub fn load_archive(&self, path: &Path) -> Result<Vec<Arc<ImageRecord>>, ImageError> {
        let _lease = self.content.lease()?;
        archive::load(self, path)
    }

    /// Adds an image that another node with the same content directory has. Blocks.
    pub fn import_from_node(&self, record: &ImageRecord) -> Result<Arc<ImageRecord>, ImageError> {
        let _lease = self.content.lease()?;
        if !record
            .layers
            .iter()
            .all(|layer| self.content.has_layer(layer))
        {
            return Err(ImageError::NotFound(record.id.clone()));
        }
        self.register(record.clone())
    }

    /// Builds an image from this executable, its dynamic loader and its shared libraries. Blocks.
    pub fn build_self_image(&self, image: &SelfImage) -> Result<Arc<ImageRecord>, ImageError> {
        let _lease = self.content.lease()?;
        self_image::pack_self(self, image)
    }

    /// Registers an image that is built from this executable when
    /// [`find_or_pack`](Self::find_or_pack) or [`pull`](Self::pull) first needs it.
    ///
    /// # Errors
    /// If its name is invalid.
    pub fn register_self_image(&self, image: SelfImage) -> Result<(), ImageError> {
        let name = reference::parse(&image.reference)?.to_string();
        self.self_images.lock().insert(name, image);
        Ok(())
    }

    /// Like [`ImageStore::find`], but first builds the image if it is a registered one of this
    /// executable.
    pub fn find_or_pack<'a>(
        self: &'a Arc<Self>,
        reference_text: &'a str,
    ) -> BoxFuture<'a, Result<Option<Arc<ImageRecord>>, ImageError>> {
        Box::pin(async move {
            if let Ok(name) = reference::parse(reference_text) {
                self.pack_on_demand(&name.to_string()).await?;
            }
            self.find(reference_text)
        })
    }

    /// Returns the registered image of this executable with a canonical name, and builds it if
    /// necessary. `None` if there is no such image.
    async fn pack_on_demand(
        self: &Arc<Self>,
        name: &str,
    ) -> Result<Option<Arc<ImageRecord>>, ImageError> {
        let Some(image) = self.self_images.lock().get(name).cloned() else {
            return Ok(None);
        };

        let mut packed = Arc::clone(&self.packed).lock_owned().await;
        if let Some(record) = self.find(name)?
            && packed.contains(name)
        {
            return Ok(Some(record));
        }

        let store = Arc::clone(self);
        let name = name.to_owned();
        // The thread holds the lock, so that a caller who stops waiting does not allow a second
        // build.
        let built = tokio::task::spawn_blocking(move || {
            let record = store.build_self_image(&image)?;
            packed.insert(name);
            Ok(Some(record))
        });
        built
            .await
            .map_err(std::io::Error::other)
            .map_err(ImageError::io("pack this executable"))?
    }

    /// Removes an image from this node, and content that no node uses any more. Blocks.
    pub fn remove(&self, reference_text: &str) -> Result<(), ImageError> {
        self.remove_record(reference_text)?;
        self.collect_garbage()
    }

    /// Removes an image from this node, and leaves its content to [`Self::collect_garbage`].
    /// Blocks.
    ///
    /// # Errors
    /// If the node has no such image, or its record cannot be deleted.
    pub fn remove_record(&self, reference_text: &str) -> Result<(), ImageError> {
        let record = self
            .find(reference_text)?
            .ok_or_else(|| ImageError::NotFound(reference_text.to_owned()))?;
        self.content
            .remove_record(&self.config.namespace, &record.id)?;
        self.lock().records.remove(&record.id);
        Ok(())
    }

    /// Removes the content that no node uses any more. Blocks.
    ///
    /// # Errors
    /// If the records cannot be read, or a layer cannot be removed.
    pub fn collect_garbage(&self) -> Result<(), ImageError> {
        self.content.collect_garbage()
    }

    /// Allows garbage collection to remove a local image. Blocks.
    ///
    /// # Errors
    /// If the node has no such image, or its record cannot be written.
    pub fn unpin(&self, reference_text: &str) -> Result<(), ImageError> {
        let record = self
            .find(reference_text)?
            .ok_or_else(|| ImageError::NotFound(reference_text.to_owned()))?;
        let record = Arc::new(ImageRecord {
            unpinned: true,
            ..ImageRecord::clone(&record)
        });
        self.replace_record(&record)?;
        self.lock().records.insert(record.id.clone(), record);
        Ok(())
    }

    /// Updates the image's last-used time, at most once a minute.
    pub fn mark_used(&self, id: &str, now: Timestamp) {
        let updated = {
            let mut index = self.lock();
            let Some(record) = index.records.get_mut(id) else {
                return;
            };
            let now = now.as_second();
            if record.last_used.is_some_and(|last| now.abs_diff(last) < 60) {
                return;
            }

            let updated = Arc::new(ImageRecord {
                last_used: Some(now),
                ..ImageRecord::clone(record)
            });
            *record = Arc::clone(&updated);
            updated
        };

        if let Err(error) = self.replace_record(&updated) {
            tracing::debug!(%error, "cannot save the last-used time of an image");
        }
    }

    /// Writes the record of a stored image again.
    fn replace_record(&self, record: &ImageRecord) -> Result<(), ImageError> {
        // The listing of a directory can miss a file that is replaced meanwhile. Garbage collection
        // would then remove the layers of this image.
        let _lease = self.content.lease()?;
        self.content.write_record(&self.config.namespace, record)
    }

    /// Adds an image record. Removes its tags from other images.
    fn register(&self, record: ImageRecord) -> Result<Arc<ImageRecord>, ImageError> {
        let mut index = self.lock();
        let records = &mut index.records;
        let mut record = ImageRecord {
            last_used: Some(Timestamp::now().as_second()),
            ..record
        };

        // Merge with the existing record of the same image.
        if let Some(old) = records.get(&record.id) {
            let keep = |mine: &mut Vec<String>, theirs: &[String]| {
                let earlier: Vec<String> = theirs
                    .iter()
                    .filter(|name| !mine.contains(name))
                    .cloned()
                    .collect();
                mine.extend(earlier);
            };
            keep(&mut record.tags, &old.tags);
            keep(&mut record.digests, &old.digests);
            keep(&mut record.replaced_layers, &old.replaced_layers);
            keep(&mut record.cached_layers, &old.cached_layers);
            record.size = record.size.max(old.size);
            if record.layers != old.layers {
                keep(&mut record.replaced_layers, &old.layers);
            }
            record.unpinned = old.unpinned && !record.local;
            record.local |= old.local;
        }

        // A tag names one image, so remove these tags from all others.
        let retagged: Vec<ImageRecord> = records
            .values()
            .filter(|old| {
                old.id != record.id && old.tags.iter().any(|tag| record.tags.contains(tag))
            })
            .map(|old| ImageRecord {
                tags: old
                    .tags
                    .iter()
                    .filter(|tag| !record.tags.contains(tag))
                    .cloned()
                    .collect(),
                unpinned: old.unpinned || old.tags.iter().all(|tag| record.tags.contains(tag)),
                ..ImageRecord::clone(old)
            })
            .collect();

        let record = Arc::new(record);
        self.content.write_record(&self.config.namespace, &record)?;
        for old in retagged {
            self.content.write_record(&self.config.namespace, &old)?;
            records.insert(old.id.clone(), Arc::new(old));
        }
        records.insert(record.id.clone(), Arc::clone(&record));
        Ok(record)
    }

    /// Locks the index. Reads the records again if another process (`orlop image load`) has changed
    /// them.
    fn lock(&self) -> parking_lot::MutexGuard<'_, ImageIndex> {
        let mut index = self.records.lock();
        let modified_at = self.content.modified_at(&self.config.namespace);
        if modified_at.is_none() || index.modified_at != modified_at {
            match self.content.records(&self.config.namespace) {
                Ok(records) => {
                    index.records = records
                        .into_iter()
                        .map(|r| (r.id.clone(), Arc::new(r)))
                        .collect();
                    index.modified_at = modified_at;
                }
                Err(error) => tracing::warn!(%error, "cannot read the image records"),
            }
        }
        index
    }
}

// === impl ImageRecord ===

impl ImageRecord {
    /// Returns the CRI status. Its first tag and digest are those that match `reference_text` best.
    pub fn status(&self, reference_text: &str) -> Image {
        let mut image = Image::from(self);
        if let Ok(name) = reference::parse(reference_text) {
            let exact = [name.to_string(), name.canonical()];
            let repository = format!("{}/{}", name.registry, name.repository);
            let distance = |known: &String| {
                let rest = known.strip_prefix(&repository);
                (
                    !exact.contains(known),
                    !rest.is_some_and(|rest| rest.starts_with([':', '@'])),
                )
            };
            image.tags.sort_by_key(distance);
            image.digests.sort_by_key(distance);
        }
        image
    }
}

impl From<&ImageRecord> for Image {
    fn from(record: &ImageRecord) -> Image {
        Image {
            id: record.id.clone(),
            tags: record.tags.clone(),
            digests: record.digests.clone(),
            size_bytes: record.size,
            user: record.run.user.clone(),
            env: record.run.env.clone(),
            imported: record.local,
            pinned: record.local && !record.unpinned,
            last_used_at: record
                .last_used
                .and_then(|second| Timestamp::from_second(second).ok()),
        }
    }
}
