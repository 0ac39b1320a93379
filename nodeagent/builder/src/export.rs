//! Packs the layers of the target while later steps run, and puts the image into the node's blob store.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use builder_core::{Source, StepLayer};
use futures::channel::mpsc::{self, UnboundedReceiver};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use image_store::{BlobError, BlobStore, ContentStore};
use oci::{Descriptor, Digest, ImageName, Manifest, media_type};
use registry_core::image::BASES;

use crate::build::{Build, StepResult};
use crate::cache::{Kind, Lease, WRITE, key_of};
use crate::error::{BuildError, Cannot, Result};
use crate::{eviction, executor};

/// Maximum number of layers that a build compresses at once.
const PARALLEL_PACKS: usize = 4;
const STORE: &str = "store the image on the node";

/// Compressed layer in the cache.
type Blob = (Descriptor, PathBuf);

/// Record of the archive of a step's layer, with its diff id. `None` if the step has changed nothing.
type Packed = Option<(Digest, Descriptor)>;

/// Runs the build, and returns the descriptor of the image's manifest.
pub async fn build_image(build: &Build, store: &Arc<BlobStore>) -> Result<Descriptor> {
    let (sender, receiver) = mpsc::unbounded();
    let report = build.events.step("exporting to image");
    let stages = async {
        executor::run_stages(build, sender).await?;
        report.start().await;
        Err::<(), _>(eviction::disk_full(&build.lease.cache).await)
    };
    let export = async {
        let (mut blobs, steps) = tokio::try_join!(base_blobs(build), pack_all(build, receiver))?;
        let (layers, packed): (Vec<StepLayer>, Vec<Option<Blob>>) = steps.into_iter().unzip();
        blobs.extend(packed.into_iter().flatten());
        ContentStore::check_layer_count(blobs.len()).map_err(BuildError::new)?;
        put_image(build, store, &build.plan.image_config(&layers)?, &blobs).await
    };
    // The export cannot finish before the stages, which hold the sender.
    tokio::select! {
        biased;
        Err(error) = stages => Err(error),
        result = export => report.end(result).await,
    }
}

/// Returns the layers of the target's base image.
async fn base_blobs(build: &Build) -> Result<Vec<Blob>> {
    let root = executor::target_chain(&build.plan.stages)
        .pop()
        .map(|index| &build.plan.stages[index].base);
    let Some(Source::Image(name)) = root else {
        return Ok(Vec::new());
    };
    let image = build.image(name)?;
    let paths = image.download().await?.to_vec();
    // The blob store syncs them too, but then the user waits for it.
    let sync = move |_: &Lease| {
        paths
            .iter()
            .try_for_each(|path| File::open(path)?.sync_data())
            .cannot(WRITE)?;
        Ok(paths)
    };
    let descriptors = image.layers().iter().map(|layer| {
        let kind = match layer.media_type.as_str() {
            kind if kind.ends_with("gzip") => media_type::OCI_LAYER_GZIP,
            kind if kind.ends_with("zstd") => media_type::OCI_LAYER_ZSTD,
            kind if kind.ends_with("tar") => media_type::OCI_LAYER,
            kind => kind,
        };
        Descriptor::new(kind, layer.digest.clone(), layer.size)
    });
    let descriptors: Vec<Descriptor> = descriptors.collect();
    Ok(descriptors
        .into_iter()
        .zip(build.lease.blocking(sync).await?)
        .collect())
}

async fn pack_all(
    build: &Build,
    steps: UnboundedReceiver<StepResult>,
) -> Result<Vec<(StepLayer, Option<Blob>)>> {
    let lease = Arc::clone(&build.lease);
    let epoch = build.plan.source_date_epoch;
    let start = move |step: StepResult| {
        let lease = Arc::clone(&lease);
        async move {
            let _claim = lease.claim(&format!("pack/{}", step.id)).await;
            let created = step.created;
            let (diff_id, blob) = lease
                .blocking(move |lease| pack(lease, &step, epoch))
                .await?
                .unzip();
            Ok::<_, BuildError>((StepLayer { diff_id, created }, blob))
        }
    };
    steps
        .map(start)
        .buffered(PARALLEL_PACKS)
        .try_collect()
        .await
}

/// Returns the diff id and the archive of a step's layer. `None` if the step has changed nothing.
fn pack(lease: &Lease, step: &StepResult, epoch: Option<i64>) -> Result<Option<(Digest, Blob)>> {
    let Some(layer) = &step.layer else {
        return Ok(None);
    };
    let key = key_of(&["packed", &step.id]);
    if let Some(packed) = lease.record::<Packed>(&key) {
        let Some((diff_id, blob)) = packed else {
            return Ok(None);
        };
        if let Some(path) = lease.find(Kind::Blob, blob.digest.hex()) {
            return Ok(Some((diff_id, (blob, path))));
        }
    }
    let path = lease.temporary();
    let file = File::create_new(&path).cannot(WRITE)?;
    let packed = layers::pack(layer, &file, epoch, &lease.budget)?;
    if packed.is_empty {
        return lease.set_record(&key, &Packed::None).map(|()| None);
    }
    // The blob store syncs it too, but then the user waits for it.
    file.sync_data().cannot(WRITE)?;
    let path = lease.insert(Kind::Blob, packed.digest.hex(), &path)?;
    let blob = Descriptor::new(media_type::OCI_LAYER_GZIP, packed.digest, packed.size);
    lease.set_record(&key, &Packed::Some((packed.diff_id.clone(), blob.clone())))?;
    Ok(Some((packed.diff_id, (blob, path))))
}

async fn put_image(
    build: &Build,
    store: &Arc<BlobStore>,
    config: &[u8],
    layers: &[Blob],
) -> Result<Descriptor> {
    let descriptors = layers
        .iter()
        .map(|(descriptor, _)| descriptor.clone())
        .collect();
    let mut manifest = Manifest::image(Descriptor::of(media_type::OCI_CONFIG, config), descriptors);

    // The tags of base images in the cluster do not expire as long as this image exists.
    let bases = build
        .images
        .values()
        .flat_map(|image| image.name.parse::<ImageName>());
    let bases: Vec<String> = bases
        .map(|name| format!("{}:{}", name.repository, name.reference()))
        .collect();
    if !bases.is_empty() {
        manifest
            .annotations
            .insert(BASES.to_owned(), bases.join(","));
    }
    let manifest = manifest.to_bytes();

    let namespace = build.pod.namespace();
    let imports = FuturesUnordered::new();
    for layer in layers {
        imports.push(import(build, store, layer));
    }
    let documents = async {
        tokio::try_join!(
            store.put(namespace, config),
            store.put(namespace, &manifest)
        )
        .cannot(STORE)
    };
    tokio::try_join!(imports.try_collect::<()>(), documents)?;
    Ok(Descriptor::of(media_type::OCI_MANIFEST, &manifest))
}

async fn import(build: &Build, store: &Arc<BlobStore>, (descriptor, path): &Blob) -> Result<()> {
    let result = store
        .import(build.pod.namespace(), &descriptor.digest, path)
        .await;
    if !matches!(result, Err(BlobError::WrongDigest { .. })) {
        return result.cannot(STORE);
    }
    let item = build
        .lease
        .directory(Kind::Blob)
        .join(descriptor.digest.hex());
    build
        .lease
        .blocking(move |lease| std::fs::rename(item, lease.temporary()).cannot(WRITE))
        .await?;
    let digest = &descriptor.digest;
    Err(BuildError::new(format!(
        "layer {digest} was damaged in the build cache, and is removed; build again"
    )))
}
