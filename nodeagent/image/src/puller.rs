//! Pulls images from registries and from the cluster.

use std::fs::File;
use std::sync::Arc;

use cri::AuthConfig;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use oci::{Descriptor, Digest, QualifiedName};
use tokio::sync::{SemaphorePermit, watch};

use crate::archive;
use crate::content_store::{ContentStore, LayerLock};
use crate::repository::{self, Repository, ResolvedImage, Source, blocking};
use crate::{ImageError, ImageRecord, ImageStore, Owner};

/// Interval at which a pull checks whether another pull has finished downloading the same layer.
const LAYER_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(50);

/// Layers of one pull. They are downloaded in parallel, and unpacked lowest first.
struct LayerPull<'a> {
    store: &'a Arc<ImageStore>,
    repository: &'a Repository,
    /// Directory names, lowest first.
    names: &'a [String],
    /// Number of unpacked layers.
    unpacked: watch::Sender<usize>,
}

/// Pulls an image from the first source that has it.
pub async fn pull(
    store: &Arc<ImageStore>,
    name: &QualifiedName,
    auth: Option<AuthConfig>,
) -> Result<Arc<ImageRecord>, ImageError> {
    let shared = Arc::clone(store);
    let lease = blocking(move || shared.content.lease()).await?;

    // Try each source until one succeeds.
    let mut errors = Vec::new();
    for source in repository::sources(store, name, auth).await? {
        match pull_from(store, source, name).await {
            Ok(record) => return Ok(record),
            Err(error) => {
                tracing::info!(image = name.to_string(), %error, "cannot pull the image from an endpoint");
                errors.push(error);
            }
        }
    }

    // All sources have failed. Release the lease, so that their layers can be collected.
    drop(lease);
    let shared = Arc::clone(store);
    if let Err(error) = blocking(move || shared.content.collect_garbage_if_short()).await {
        tracing::warn!(%error, "cannot remove the layers of a failed pull");
    }
    Err(repository::combine(&errors))
}

async fn pull_from(
    store: &Arc<ImageStore>,
    source: Source,
    requested: &QualifiedName,
) -> Result<Arc<ImageRecord>, ImageError> {
    let repository = Repository::open(store, source).await?;
    // This comes first, so that an image never gets the UID of a later namespace.
    let owner = repository.owner().await?;
    let image = repository.resolve(requested).await?;

    // Download the layers in parallel. They are unpacked in order.
    let diff_ids = &image.configuration.rootfs.diff_ids;
    let layers = ContentStore::layer_names(owner.as_ref(), diff_ids)?;
    let pull = LayerPull {
        store,
        repository: &repository,
        names: &layers,
        unpacked: watch::Sender::new(0),
    };
    let fetches: FuturesUnordered<_> = (0..layers.len())
        .map(|index| pull.pull(index, &diff_ids[index], &image.layers[index]))
        .collect();
    fetches.try_collect::<()>().await?;

    let requested = requested.clone();
    let store = Arc::clone(store);
    blocking(move || register(&store, &repository, owner, image, layers, &requested)).await
}

/// Adds the record of an image whose layers are unpacked. Blocks.
fn register(
    store: &ImageStore,
    repository: &Repository,
    owner: Option<Owner>,
    image: ResolvedImage,
    layers: Vec<String>,
    requested: &QualifiedName,
) -> Result<Arc<ImageRecord>, ImageError> {
    let manifest = store.content.put_blob(&image.manifest)?;
    let mut record = archive::image_record(store, &image.config, image.configuration, layers)?;
    record.manifest = Some(manifest);
    record
        .tags
        .extend(requested.digest.is_none().then(|| requested.to_string()));
    record.digests.push(requested.with_digest(&image.digest));

    if let Some(owner) = owner {
        let id = ContentStore::image_id(&owner, &Digest::of(&image.config)).to_string();
        record.owner = Some(owner);
        record.config = Some(std::mem::replace(&mut record.id, id));
    }

    // Layers that are cached for other nodes count towards the size of the image.
    if repository.is_public {
        for layer in image.layers {
            if let Ok(cached) = store.layer_cache.open(&layer.digest)
                && !record.cached_layers.contains(&layer.digest.to_string())
            {
                record.size += cached.size();
                record.cached_layers.push(layer.digest.to_string());
            }
        }
    }

    store.register(record)
}

// === impl LayerPull ===

impl LayerPull<'_> {
    async fn pull(
        &self,
        index: usize,
        diff_id: &Digest,
        descriptor: &Descriptor,
    ) -> Result<(), ImageError> {
        let digest = &descriptor.digest;
        let fetched = match self.acquire(&self.names[index]).await? {
            // The slot is released after the download, because lower layers may need it.
            Some((_slot, layer_lock)) => Some((
                self.fetch(index, digest, descriptor.size).await?,
                layer_lock,
            )),
            None => None,
        };

        // The sender lives as long as `self`.
        let _ = self
            .unpacked
            .subscribe()
            .wait_for(|count| *count == index)
            .await;

        if let Some((file, layer_lock)) = fetched {
            let store = Arc::clone(self.store);
            let names = self.names[..=index].to_vec();
            let diff_id = diff_id.clone();
            let download = store.content.download_path(&names[index], digest);
            blocking(move || {
                // Hold the lock until the layer is unpacked, even if the pull was cancelled.
                let _layer_lock = layer_lock;
                // There is none if the layer is cached. Leftovers are removed when the store is
                // opened.
                let _ = std::fs::remove_file(download);
                store
                    .content
                    .put_layer(&names[index], &names[..index], &diff_id, file)
            })
            .await?;
        }

        self.unpacked.send_replace(index + 1);
        Ok(())
    }

    /// Returns a compressed layer, verified. A public one enters the cache before it is unpacked,
    /// since nodes may wait.
    async fn fetch(&self, index: usize, digest: &Digest, size: u64) -> Result<File, ImageError> {
        if let Some(file) = self.repository.local_blob(digest).await {
            return Ok(file);
        }

        let cache = &self.store.layer_cache;
        let is_public = self.repository.is_public;
        let path = self.store.content.download_path(&self.names[index], digest);
        let mut announcements = Vec::new();
        let announce =
            |state| announcements.extend(is_public.then(|| cache.announce(digest, state)));
        let file = self
            .repository
            .download((digest, size), &path, announce)
            .await?;

        if is_public {
            cache
                .add(digest, &path)
                .map_err(ImageError::io("keep a layer for other nodes"))?;
        }
        Ok(file)
    }

    /// Waits for a download slot and the layer's lock. Returns `None` if the layer already exists
    /// or another pull has added it.
    async fn acquire(
        &self,
        name: &str,
    ) -> Result<Option<(SemaphorePermit<'_>, LayerLock)>, ImageError> {
        let store = self.store;
        let slots = if self.repository.namespace.is_some() {
            &store.cluster_slots
        } else {
            &store.layer_slots
        };

        while !store.content.has_layer(name) {
            let slot = slots.acquire().await;
            let slot =
                slot.map_err(|_| ImageError::Registry("the image store is closed".to_owned()))?;

            if let Some(layer_lock) = store.content.try_lock_layer(name)? {
                return Ok((!store.content.has_layer(name)).then_some((slot, layer_lock)));
            }

            // Release the slot for other layers while waiting.
            drop(slot);
            tokio::time::sleep(LAYER_POLL_INTERVAL).await;
        }

        Ok(None)
    }
}
