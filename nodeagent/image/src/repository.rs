//! Gets manifests, configurations and layers of one repository from the nearest place that may have
//! them.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cri::AuthConfig;
use oci::manifest::MAX_INDEX_DEPTH;
use oci::{Descriptor, Digest, QualifiedName, Reference};

use crate::cluster_client::ClusterClient;
use crate::download::Download;
use crate::layer_cache::LayerState;
use crate::manifest::{self, ConfigFile, MAX_DOCUMENT_BYTES};
use crate::ownership::Owner;
use crate::registries::{self, Endpoint};
use crate::remote_client::RemoteClient;
use crate::{ImageError, ImageStore, blob_file};

/// Maximum number of times that an interrupted download is resumed.
const MAX_RESUMES: usize = 5;

/// Time to wait for another node's download of a layer: this, and a second for each MiB.
const MIN_PEER_WAIT: Duration = Duration::from_secs(10);

/// Upper limit of that time. The other node may be downloading from a registry that is slow on
/// purpose.
const MAX_PEER_WAIT: Duration = Duration::from_secs(300);

/// Place from which an image can be pulled.
#[derive(Clone)]
pub enum Source {
    /// A registry or a mirror.
    Registry(Box<Endpoint>),
    /// The cluster's registry.
    Cluster {
        /// Namespace of the image.
        namespace: String,
        /// `NAMESPACE/REPOSITORY`
        path: String,
    },
}

enum Client {
    Registry(Box<RemoteClient>),
    Cluster { client: ClusterClient, path: String },
}

/// Connection to a [`Source`].
pub struct Repository {
    store: Arc<ImageStore>,
    client: Client,
    /// The namespace that owns the repository, if it is one of the cluster.
    pub namespace: Option<String>,
    /// Whether requests carry no credentials, so that every node could get the same content.
    pub is_public: bool,
}

/// The documents of an image for this platform.
pub struct ResolvedImage {
    /// Digest of what the name refers to: the manifest, or an index.
    pub digest: Digest,
    /// The manifest.
    pub manifest: Vec<u8>,
    /// Layers, lowest first.
    pub layers: Vec<Descriptor>,
    /// The image configuration.
    pub config: Vec<u8>,
    /// The same, parsed. It has a diff id for each layer.
    pub configuration: ConfigFile,
}

/// Returns the sources of an image in the order in which they are tried. An image of the cluster
/// has only one.
pub async fn sources(
    store: &ImageStore,
    name: &QualifiedName,
    auth: Option<AuthConfig>,
) -> Result<Vec<Source>, ImageError> {
    if let Some(namespace) = name.cluster_namespace() {
        return Ok(vec![Source::Cluster {
            namespace: namespace.to_owned(),
            path: name.repository.clone(),
        }]);
    }
    let file = store.config.registries_file.clone();
    let name = name.clone();
    let endpoints = blocking(move || registries::endpoints(&file, &name, auth.as_ref())).await?;
    Ok(endpoints
        .into_iter()
        .map(|endpoint| Source::Registry(Box::new(endpoint)))
        .collect())
}

/// Returns the error of a pull that has failed at all sources.
pub fn combine(errors: &[ImageError]) -> ImageError {
    let mut texts: Vec<String> = errors.iter().map(ImageError::to_string).collect();
    texts.dedup();
    let is_unreachable = errors
        .iter()
        .all(|error| matches!(error, ImageError::Unreachable(_)));
    if is_unreachable {
        ImageError::Unreachable(texts.join("; "))
    } else {
        ImageError::Registry(texts.join("; "))
    }
}

/// Runs file operations on another thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| ImageError::Registry(error.to_string()))?
}

// === impl Repository ===

impl Repository {
    /// Prepares requests to a source.
    pub async fn open(store: &Arc<ImageStore>, source: Source) -> Result<Repository, ImageError> {
        let store = Arc::clone(store);
        match source {
            Source::Registry(endpoint) => {
                let is_public = endpoint.auth.is_none() && endpoint.tls.cert_file.is_none();
                let file = store.config.registries_file.clone();
                let node_address = store.config.node_address;
                let client =
                    blocking(move || RemoteClient::new(*endpoint, file, node_address)).await?;
                Ok(Repository {
                    store,
                    client: Client::Registry(Box::new(client)),
                    namespace: None,
                    is_public,
                })
            }
            Source::Cluster { namespace, path } => {
                let Some(cluster) = store.cluster.get() else {
                    return Err(ImageError::Unreachable(
                        "the node has no connection to an API server".to_owned(),
                    ));
                };
                let client = Client::Cluster {
                    client: cluster.client.clone(),
                    path,
                };
                Ok(Repository {
                    store,
                    client,
                    namespace: Some(namespace),
                    is_public: false,
                })
            }
        }
    }

    /// Returns the namespace that has the repository now, if it is one of the cluster.
    pub async fn owner(&self) -> Result<Option<Owner>, ImageError> {
        let (Client::Cluster { client, .. }, Some(namespace)) = (&self.client, &self.namespace)
        else {
            return Ok(None);
        };
        let uid = client.namespace_uid(namespace).await?;
        Ok(Some(Owner {
            namespace: namespace.clone(),
            uid,
            is_gone: false,
        }))
    }

    /// Fetches the manifest for this platform and the configuration.
    pub async fn resolve(&self, name: &QualifiedName) -> Result<ResolvedImage, ImageError> {
        // Only the source knows whether it still has the image, so no local copy is used for this
        // one.
        let mut bytes = self.fetch("manifests", &name.reference()).await?;
        let digest = Digest::of(&bytes);
        let mut manifest = manifest::parse_manifest(&bytes)?;
        for _ in 0..MAX_INDEX_DEPTH {
            if manifest.config.is_some() {
                break;
            }
            bytes = self
                .document("manifests", &manifest::select_platform(&manifest)?.digest)
                .await?;
            manifest = manifest::parse_manifest(&bytes)?;
        }
        let config = self
            .document("blobs", &manifest::image_config(&manifest)?.digest)
            .await?;
        let configuration = manifest::parse_configuration(&config)?;
        if configuration.rootfs.diff_ids.len() != manifest.layers.len() {
            return Err(ImageError::Malformed(
                "the image manifest and configuration have different numbers of layers".to_owned(),
            ));
        }
        Ok(ResolvedImage {
            digest,
            manifest: bytes,
            layers: manifest.layers,
            config,
            configuration,
        })
    }

    /// Returns a verified blob that the node has: one of the repository's namespace, or a public
    /// layer.
    pub async fn local_blob(&self, digest: &Digest) -> Option<File> {
        let store = Arc::clone(&self.store);
        let namespace = self.namespace.clone();
        let digest = digest.clone();
        let lookup = blocking(move || {
            let stored = match (store.cluster.get(), namespace) {
                (Some(cluster), Some(namespace)) => {
                    cluster.blobs.open_blob(&namespace, &digest).ok()
                }
                _ => None,
            };
            Ok(stored
                .or_else(|| store.layer_cache.open(&digest).ok())
                .and_then(|blob| blob.into_verified().ok()))
        });
        match lookup.await {
            Ok(file) => file,
            Err(error) => {
                tracing::debug!(%error, "cannot look for a local copy of a blob; downloading it");
                None
            }
        }
    }

    /// Downloads a layer to a file, or completes the file, and returns it verified. A public layer
    /// comes from another node if possible. Calls `on_state` when the search starts, and when it
    /// turns to the repository.
    pub async fn download(
        &self,
        (digest, size): (&Digest, u64),
        path: &Path,
        mut on_state: impl FnMut(LayerState) + Send,
    ) -> Result<File, ImageError> {
        if self.is_public
            && let Some(cluster) = self.store.cluster.get()
        {
            on_state(LayerState::Wanted);
            match download_from_peer(&cluster.client, digest, size, path).await {
                Ok(file) => return Ok(file),
                Err(error) => {
                    tracing::debug!(layer = %digest, %error, "no other node provides the layer")
                }
            }
        }
        on_state(LayerState::Downloading);
        self.download_with_retries(digest, size, path).await?;
        match verify(path, digest).await {
            // The start came from a corrupt copy, which its node has deleted before the download
            // was resumed.
            Err(ImageError::Malformed(_)) if self.namespace.is_some() => {
                self.download_with_retries(digest, size, path).await?;
                verify(path, digest).await
            }
            outcome => outcome,
        }
    }

    async fn download_with_retries(
        &self,
        digest: &Digest,
        size: u64,
        path: &Path,
    ) -> Result<(), ImageError> {
        for _ in 0..MAX_RESUMES {
            match self.resume(digest, size, path).await {
                Err(ImageError::Registry(error) | ImageError::Unreachable(error)) => {
                    tracing::info!(layer = %digest, error, "layer download was interrupted; resuming");
                }
                outcome => return outcome,
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        self.resume(digest, size, path).await
    }

    async fn resume(&self, digest: &Digest, size: u64, path: &Path) -> Result<(), ImageError> {
        let existing =
            hostfs::blocking::run(|| fs::metadata(path)).map_or(0, |metadata| metadata.len());
        if existing == size && existing > 0 {
            return Ok(());
        }
        let offset = if existing < size { existing } else { 0 };
        self.get(&format!("blobs/{digest}"), offset)
            .await?
            .save(path, offset, size)
            .await
    }

    /// Returns a manifest or a small blob by its digest. `collection` is `manifests` or `blobs`.
    async fn document(&self, collection: &str, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        if self.namespace.is_some()
            && let Some(file) = self.local_blob(digest).await
        {
            let mut bytes = Vec::new();
            let read =
                hostfs::blocking::run(|| file.take(MAX_DOCUMENT_BYTES).read_to_end(&mut bytes));
            if read.is_ok_and(|length| (length as u64) < MAX_DOCUMENT_BYTES) {
                return Ok(bytes);
            }
        }
        self.fetch(collection, &Reference::Digest(digest.clone()))
            .await
    }

    /// Requests a manifest or a small blob by tag or digest.
    async fn fetch(&self, collection: &str, name: &Reference) -> Result<Vec<u8>, ImageError> {
        let bytes = self
            .get(&format!("{collection}/{name}"), 0)
            .await?
            .document()
            .await?;
        if matches!(name, Reference::Digest(digest) if *digest != Digest::of(&bytes)) {
            return Err(ImageError::Malformed(format!(
                "the registry returned content with the wrong digest for {name}"
            )));
        }
        Ok(bytes)
    }

    async fn get(&self, path: &str, offset: u64) -> Result<Download, ImageError> {
        match &self.client {
            Client::Registry(client) => client.get(path, offset).await,
            Client::Cluster {
                client,
                path: repository,
            } => client.get(&format!("{repository}/{path}"), offset).await,
        }
    }
}

async fn download_from_peer(
    client: &ClusterClient,
    digest: &Digest,
    size: u64,
    path: &Path,
) -> Result<File, ImageError> {
    let max_wait = MAX_PEER_WAIT.min(MIN_PEER_WAIT + Duration::from_secs(size >> 20));
    let download = client.get_from_peer(digest, max_wait).await?;
    // Any node can offer any layer. One that sends it slowly must not hold up the pulls of all
    // others.
    let limit = MIN_PEER_WAIT + Duration::from_secs(size.min(1 << 40) >> 20);
    let saved = tokio::time::timeout(limit, download.save(path, 0, size)).await;
    let too_slow = |_| {
        Err(ImageError::Registry(
            "another node sends less than 1 MiB/s".to_owned(),
        ))
    };
    if let Err(error) = saved.unwrap_or_else(too_slow) {
        // The part may be corrupt, so the registry must not continue it. If it stays, its
        // verification fails.
        let removed = hostfs::blocking::run(|| fs::remove_file(path));
        if let Err(error) = atomic_file::ignore_not_found(removed) {
            tracing::warn!(?path, %error, "cannot remove a partial download; leaving it");
        }
        return Err(error);
    }
    verify(path, digest).await
}

/// Returns a download at its start if it has the digest, and otherwise deletes it.
async fn verify(path: &Path, digest: &Digest) -> Result<File, ImageError> {
    let path = path.to_owned();
    let digest = digest.clone();
    blocking(move || {
        let failed = || ImageError::io("read the downloaded layer");
        let mut file = File::open(&path).map_err(failed())?;
        let actual = blob_file::digest_of(&file).map_err(failed())?;
        if actual != digest {
            fs::remove_file(&path).map_err(ImageError::io("delete a corrupt download"))?;
            return Err(ImageError::Malformed(format!(
                "layer {digest} was downloaded with the wrong digest {actual}"
            )));
        }
        file.rewind().map_err(failed())?;
        Ok(file)
    })
    .await
}
