//! Loads image archives of `docker save` and OCI tools.

use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use oci::archive::{DockerImage, blob_path, image_name};
use oci::manifest::MAX_INDEX_DEPTH;
use oci::{ARCHITECTURE, Descriptor, Digest, QualifiedName};

use crate::content_store::{ContentStore, EMPTY_LAYER, TempPath};
use crate::manifest::{self, MAX_DOCUMENT_BYTES};
use crate::{ImageError, ImageRecord, ImageStore, reference, unpack};

/// Image in the `index.json` of an OCI archive.
struct OciImage {
    tags: Vec<QualifiedName>,
    /// Digest of the entry in `index.json`: a manifest, or an index of manifests.
    digest: Digest,
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// Loads all images of the archive into the store.
pub fn load(store: &ImageStore, path: &Path) -> Result<Vec<Arc<ImageRecord>>, ImageError> {
    let archive = ExtractedArchive::extract(store, path)?;
    if archive.has("manifest.json") {
        return archive.import_docker(store);
    }
    if archive.has("index.json") {
        return archive.import_oci(store);
    }
    Err(ImageError::Malformed(format!(
        "{}: neither an OCI nor a docker image archive",
        path.display()
    )))
}

/// Archive extracted to a temporary directory.
struct ExtractedArchive {
    dir: TempPath,
}

impl ExtractedArchive {
    fn extract(store: &ImageStore, path: &Path) -> Result<ExtractedArchive, ImageError> {
        let failed = || format!("read image archive {}", path.display());
        let dir = store.content.temp_path();
        fs::create_dir(dir.path()).map_err(ImageError::io(failed()))?;
        let source = File::open(path).map_err(ImageError::io(failed()))?;
        unpack::unpack(source, dir.path())
            .map_err(|error| ImageError::Malformed(format!("cannot {}: {error}", failed())))?;
        Ok(ExtractedArchive { dir })
    }

    fn has(&self, name: &str) -> bool {
        unpack::open_inside(self.dir.path(), Path::new(name)).is_ok()
    }

    fn open(&self, name: &Path) -> Result<File, ImageError> {
        unpack::open_inside(self.dir.path(), name).map_err(ImageError::io(format!(
            "read {} in the image archive",
            name.display()
        )))
    }

    fn document(&self, name: &Path) -> Result<Vec<u8>, ImageError> {
        let mut bytes = Vec::new();
        let read = self
            .open(name)?
            .take(MAX_DOCUMENT_BYTES + 1)
            .read_to_end(&mut bytes);
        read.map_err(ImageError::io(format!(
            "read {} in the image archive",
            name.display()
        )))?;
        if bytes.len() as u64 > MAX_DOCUMENT_BYTES {
            return Err(ImageError::Malformed(format!(
                "{} in the image archive is too large",
                name.display()
            )));
        }
        Ok(bytes)
    }

    fn blob(&self, descriptor: &Descriptor) -> Result<Vec<u8>, ImageError> {
        let bytes = self.document(Path::new(&blob_path(&descriptor.digest)))?;
        if Digest::of(&bytes) != descriptor.digest {
            return Err(ImageError::Malformed(format!(
                "blob {} in the image archive has the wrong digest",
                descriptor.digest
            )));
        }
        Ok(bytes)
    }

    fn import_docker(&self, store: &ImageStore) -> Result<Vec<Arc<ImageRecord>>, ImageError> {
        let images: Vec<DockerImage> = serde_json::from_slice(
            &self.document(Path::new("manifest.json"))?,
        )
        .map_err(|error| {
            ImageError::Malformed(format!(
                "invalid manifest.json in the image archive: {error}"
            ))
        })?;
        // Since Docker 25, the archive is also an OCI archive. It is only needed for the digests,
        // so it may be invalid.
        let oci_images = self.oci_images().unwrap_or_default();
        let mut configs = Vec::new();
        for image in images {
            let config = self.document(Path::new(&image.config))?;
            let configuration = manifest::parse_configuration(&config)?;
            // Attestations have the operating system `unknown`.
            if matches!(&*configuration.os, "" | "linux") {
                configs.push((configuration.architecture == ARCHITECTURE, image, config));
            }
        }
        if configs.is_empty() {
            return Err(ImageError::Platform {
                architecture: ARCHITECTURE,
            });
        }
        // Of several images with one tag, the last keeps it.
        configs.sort_by_key(|(is_native, ..)| *is_native);
        let mut records = Vec::new();
        for (_, image, config) in configs {
            let tags = image
                .repo_tags
                .iter()
                .map(|tag| local_tag(tag))
                .collect::<Result<_, _>>()?;
            let id = Digest::of(&config);
            let digest = oci_images
                .iter()
                .find(|manifest| manifest.config.digest == id)
                .map(|manifest| manifest.digest.clone());
            records.push(self.import(store, &config, &image.layers, tags, digest)?);
        }
        Ok(records)
    }

    fn import_oci(&self, store: &ImageStore) -> Result<Vec<Arc<ImageRecord>>, ImageError> {
        let import = |image: OciImage| {
            let layers: Vec<String> = image
                .layers
                .iter()
                .map(|layer| blob_path(&layer.digest))
                .collect();
            self.import(
                store,
                &self.blob(&image.config)?,
                &layers,
                image.tags,
                Some(image.digest),
            )
        };
        self.oci_images()?.into_iter().map(import).collect()
    }

    /// Returns the images for this platform. Skips attestations, signatures and other platforms,
    /// whose blobs may be missing.
    fn oci_images(&self) -> Result<Vec<OciImage>, ImageError> {
        let mut entries =
            manifest::parse_manifest(&self.document(Path::new("index.json"))?)?.manifests;
        entries.retain(|entry| entry.platform_rank().is_some());
        entries.sort_by_key(Descriptor::platform_rank);
        let mut images: Vec<OciImage> = Vec::new();
        let mut skipped = ImageError::Platform {
            architecture: ARCHITECTURE,
        };
        for entry in &entries {
            let tags = Vec::from_iter(image_name(entry).map(|name| local_tag(name)).transpose()?);
            if !tags.is_empty() && images.iter().any(|better| better.tags == tags) {
                continue;
            }
            match self.oci_image(entry, tags) {
                Ok(image) => images.push(image),
                Err(error @ (ImageError::Platform { .. } | ImageError::Artifact { .. })) => {
                    skipped = error
                }
                Err(error) => return Err(error),
            }
        }
        if images.is_empty() {
            Err(skipped)
        } else {
            Ok(images)
        }
    }

    fn oci_image(
        &self,
        entry: &Descriptor,
        tags: Vec<QualifiedName>,
    ) -> Result<OciImage, ImageError> {
        let mut found = manifest::parse_manifest(&self.blob(entry)?)?;
        for _ in 0..MAX_INDEX_DEPTH {
            if found.config.is_some() {
                break;
            }
            found = manifest::parse_manifest(&self.blob(manifest::select_platform(&found)?)?)?;
        }
        Ok(OciImage {
            tags,
            digest: entry.digest.clone(),
            config: manifest::image_config(&found)?.clone(),
            layers: found.layers,
        })
    }

    /// Unpacks and registers one image. Without a `digest`, it gets the digest of a generated
    /// manifest, as in containerd.
    fn import(
        &self,
        store: &ImageStore,
        config: &[u8],
        layers: &[String],
        tags: Vec<QualifiedName>,
        digest: Option<Digest>,
    ) -> Result<Arc<ImageRecord>, ImageError> {
        let configuration = manifest::parse_configuration(config)?;
        let diff_ids = &configuration.rootfs.diff_ids;
        if diff_ids.len() != layers.len() {
            return Err(ImageError::Malformed(format!(
                "the image archive has {} layers, but the image configuration lists {}",
                layers.len(),
                diff_ids.len()
            )));
        }
        let layer_names = ContentStore::layer_names(None, diff_ids)?;
        let mut sizes = Vec::new();
        for (index, (diff_id, path)) in diff_ids.iter().zip(layers).enumerate() {
            let file = self.open(Path::new(path))?;
            sizes.push((
                diff_id.clone(),
                file.metadata()
                    .map_err(ImageError::io("read a layer"))?
                    .len(),
            ));
            store.content.put_layer(
                &layer_names[index],
                &layer_names[..index],
                diff_id,
                BufReader::new(file),
            )?;
        }
        let digest = match digest {
            Some(digest) => digest,
            None => Digest::of(&manifest::encode(config, sizes)?),
        };
        let digests = tags.iter().map(|tag| tag.with_digest(&digest)).collect();
        let tags = tags.iter().map(QualifiedName::to_string).collect();
        let manifest = Some(digest.to_string());
        let record = image_record(store, config, configuration, layer_names)?;
        store.register(ImageRecord {
            tags,
            digests,
            manifest,
            local: true,
            ..record
        })
    }
}

/// Creates the record of an image whose layers are already unpacked. It has no names and no
/// manifest yet.
pub fn image_record(
    store: &ImageStore,
    config: &[u8],
    configuration: manifest::ConfigFile,
    layers: Vec<String>,
) -> Result<ImageRecord, ImageError> {
    let id = store.content.put_blob(config)?;
    let mut size = config.len() as u64;
    for layer in &layers {
        size += store
            .content
            .layer_size(layer)
            .map_err(ImageError::io("determine the size of a layer"))?;
    }
    let layers = if layers.is_empty() {
        vec![EMPTY_LAYER.to_owned()]
    } else {
        layers
    };
    Ok(ImageRecord {
        id,
        layers,
        size,
        run: configuration.config,
        ..ImageRecord::default()
    })
}

/// Returns the full name of an image in an archive. Only the cluster's registry can say what its
/// names refer to.
fn local_tag(name: &str) -> Result<QualifiedName, ImageError> {
    if oci::name::is_in_cluster(name) {
        let detail = "names in the cluster's registry cannot be loaded into single nodes; load the archive without --local";
        return Err(ImageError::InvalidName {
            reference: name.to_owned(),
            detail: detail.to_owned(),
        });
    }
    reference::parse(name)
}
