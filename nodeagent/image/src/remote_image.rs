//! Base images of builds. A build gets their compressed layers, because its result refers to them.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use cri::AuthConfig;
use futures::future::BoxFuture;
use oci::{Descriptor, Digest, ImageName, QualifiedName};
use registry_core::isolation;

use crate::content_store::ContentStore;
use crate::repository::{self, Repository, Source, blocking};
use crate::{ImageError, ImageStore, reference};

/// An image for this platform, of which only the manifest and the configuration have been fetched.
pub struct RemoteImage {
    /// Digest of what the name refers to: the manifest, or an index.
    pub digest: Digest,
    /// The image configuration. It has a valid diff id for each layer.
    pub config: Vec<u8>,
    /// The compressed layers, lowest first.
    pub layers: Vec<Descriptor>,
    store: Arc<ImageStore>,
    repository: Repository,
    /// Sources for layers that the repository fails to provide.
    fallbacks: Vec<Source>,
}

impl ImageStore {
    /// Returns the full name of the image of `namespace` that has this short name, such as
    /// `base:v1`. `None` if there is none, or if the name has a registry.
    ///
    /// # Errors
    /// If the cluster's registry does not answer: then it is unknown which image is meant.
    pub fn find_in_namespace<'a>(
        &'a self,
        namespace: &'a str,
        short_name: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, ImageError>> {
        Box::pin(async move {
            let Ok(name) = ImageName::parse_short(short_name, namespace) else {
                return Ok(None);
            };
            if oci::name::is_in_cluster(short_name) {
                return Ok(None);
            }
            let Some(cluster) = self.cluster.get() else {
                return Ok(None);
            };

            let exists = cluster
                .client
                .exists(&format!("{}/manifests/{}", name.path(), name.reference()))
                .await?;
            Ok(exists.then(|| name.to_string()))
        })
    }

    /// Looks up an image for a build in `namespace`, at the mirrors and the registry as a pull
    /// does. `credentials` are tried in their order. Images that were only loaded into the node are
    /// not found.
    ///
    /// # Errors
    /// [`ImageError::OtherNamespace`] for an image of the cluster that belongs to another
    /// namespace.
    pub fn resolve<'a>(
        self: &'a Arc<Self>,
        namespace: &'a str,
        reference_text: &'a str,
        credentials: Vec<AuthConfig>,
    ) -> BoxFuture<'a, Result<RemoteImage, ImageError>> {
        Box::pin(async move {
            isolation::check(namespace, [reference_text])?;
            let name = reference::parse(reference_text)?;
            let anonymous = credentials.is_empty().then_some(None);
            let attempts: Vec<_> = credentials.into_iter().map(Some).chain(anonymous).collect();
            let mut errors = Vec::new();
            for auth in attempts {
                let mut sources = repository::sources(self, &name, auth).await?.into_iter();
                while let Some(source) = sources.next() {
                    match RemoteImage::resolve(self, source, &name).await {
                        Ok(image) => {
                            return Ok(RemoteImage {
                                fallbacks: sources.collect(),
                                ..image
                            });
                        }
                        Err(error) => errors.push(error),
                    }
                }
            }
            Err(repository::combine(&errors))
        })
    }
}

impl RemoteImage {
    async fn resolve(
        store: &Arc<ImageStore>,
        source: Source,
        name: &QualifiedName,
    ) -> Result<RemoteImage, ImageError> {
        let repository = Repository::open(store, source).await?;
        let image = repository.resolve(name).await?;
        // This refuses what a node could not run.
        ContentStore::layer_names(None, &image.configuration.rootfs.diff_ids)?;
        Ok(RemoteImage {
            digest: image.digest,
            config: image.config,
            layers: image.layers,
            store: Arc::clone(store),
            repository,
            fallbacks: Vec::new(),
        })
    }

    /// Writes a compressed layer to a new file, and verifies its digest. The file is not synced.
    /// After an error or a cancellation, the caller removes it.
    pub fn download<'a>(
        &'a self,
        layer: &'a Descriptor,
        path: &'a Path,
    ) -> BoxFuture<'a, Result<(), ImageError>> {
        Box::pin(self.download_layer(layer, path))
    }

    async fn download_layer(&self, layer: &Descriptor, path: &Path) -> Result<(), ImageError> {
        if let Some(mut blob) = self.repository.local_blob(&layer.digest).await {
            // The file is created here, so that none appears after a cancellation.
            let file = hostfs::blocking::run(|| File::create(path));
            let size = layer.size;
            return blocking(move || {
                let copied = file.and_then(|mut file| {
                    crate::disk_space::check(&file, size)?;
                    io::copy(&mut blob, &mut file)
                });
                copied.map(drop).map_err(ImageError::io("copy a layer"))
            })
            .await;
        }
        // Other nodes are not told to wait, because the layer does not enter the cache.
        let Err(error) = self
            .repository
            .download((&layer.digest, layer.size), path, drop)
            .await
        else {
            return Ok(());
        };
        let mut errors = vec![error];
        for source in &self.fallbacks {
            let repository = Repository::open(&self.store, source.clone()).await?;
            match repository
                .download((&layer.digest, layer.size), path, drop)
                .await
            {
                Ok(_) => return Ok(()),
                Err(error) => errors.push(error),
            }
        }
        Err(repository::combine(&errors))
    }
}
