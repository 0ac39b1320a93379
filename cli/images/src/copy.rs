//! Copies an image into a repository.

use std::time::Duration;

use anyhow::{Context as _, Result};
use client::Client;
use futures::{StreamExt as _, TryStreamExt as _};
use image_repository::response::Transient;
use image_repository::{Document, Repository, verified};
use oci::{Descriptor, Digest, ImageName, Reference};

use crate::output::Report;
use crate::progress::Progress;
use crate::tree::{ImageTree, Source};

/// Number of blobs that are copied at the same time.
const PARALLEL_BLOBS: usize = 3;
/// Delays before the retries for a blob.
const RETRY_DELAYS: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_secs(2),
    Duration::from_secs(8),
];

/// Copies an image or index to a name in the cluster, and adds that to the report.
pub async fn copy_into_cluster(
    source: &impl Source,
    root: Document,
    client: &Client,
    name: &ImageName,
    progress: &Progress,
    report: &mut Report,
) -> Result<()> {
    let target = Repository::in_cluster(client, name);
    let copied = copy(source, root, &target, name.tag_or_default(), progress).await;
    report.stored(
        name,
        &copied.with_context(|| format!("cannot store {name}"))?,
    );
    Ok(())
}

/// Copies an image or index with all that it refers to, and tags it. Returns its digest.
pub async fn copy(
    source: &impl Source,
    root: Document,
    target: &Repository,
    tag: &str,
    progress: &Progress,
) -> Result<Digest> {
    let original = root.descriptor.digest.clone();
    let tree = ImageTree::read(source, root).await?;
    let digest = tree.root.descriptor.digest.clone();
    if digest != original {
        progress.line(&format!(
            "{}: some platforms are missing, so the index has another digest",
            original.short()
        ));
    }
    let blobs = futures::stream::iter(tree.blobs())
        .map(|blob| copy_with_retries(source, blob, target, progress));
    blobs
        .buffer_unordered(PARALLEL_BLOBS)
        .try_collect::<()>()
        .await?;
    for child in &tree.children {
        target
            .put_manifest(&Reference::Digest(child.descriptor.digest.clone()), child)
            .await?;
    }
    target
        .put_manifest(&Reference::Tag(tag.to_owned()), &tree.root)
        .await?;
    progress.line(&format!("Digest: {digest}"));
    Ok(digest)
}

/// Copies a blob. A retry is safe even if the result is unknown, because a digest always names the same content.
async fn copy_with_retries(
    source: &impl Source,
    blob: &Descriptor,
    target: &Repository,
    progress: &Progress,
) -> Result<()> {
    let id = blob.digest.short();
    let mut result = copy_blob(source, blob, target, progress).await;
    for delay in RETRY_DELAYS {
        let Some(error) = result
            .as_ref()
            .err()
            .filter(|error| error.is::<Transient>())
        else {
            break;
        };
        progress.line(&format!("{id}: Retrying: {error:#}"));
        tokio::time::sleep(delay).await;
        result = copy_blob(source, blob, target, progress).await;
    }
    progress.line(&format!(
        "{id}: {}",
        result.with_context(|| format!("cannot copy blob {id}"))?
    ));
    Ok(())
}

/// Copies a blob, unless the target has it. Returns the outcome for the user.
async fn copy_blob(
    source: &impl Source,
    blob: &Descriptor,
    target: &Repository,
    progress: &Progress,
) -> Result<&'static str> {
    if target.has_blob(&blob.digest).await? {
        return Ok("Already exists");
    }
    let Some(location) = target
        .start_upload(&blob.digest, source.mount_from())
        .await?
    else {
        return Ok("Mounted");
    };
    let bar = progress.bar(
        &format!("{}: Copying", blob.digest.short()),
        Some(blob.size),
    );
    let chunks = verified(source.content(&blob.digest).await?, blob);
    let counter = bar.clone();
    target
        .upload(
            location,
            blob,
            chunks
                .inspect_ok(move |chunk| counter.inc(chunk.len() as u64))
                .boxed_local(),
        )
        .await?;
    Ok("Copied")
}
