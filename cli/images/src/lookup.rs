//! Finds the digest and the configuration of an image, for commands that pin images.

use std::path::Path;

use anyhow::{Context as _, Result};
use client::Client;
use futures::future::LocalBoxFuture;
use image_repository::{Document, RemoteArgs, Repository};
use oci::{Digest, ImageName};
use registry_core::Image;
use serde_json::Value;

use crate::archive::{read, spool};
use crate::image::objects::Health;
pub use crate::names::adopted as name_in_namespace;
use crate::progress::Progress;
use crate::{copy, names, tree};

/// Returns the digest that a name has among the Images of its namespace, unless no node has its content any more.
pub fn find(images: &[Image], name: &ImageName) -> Option<Digest> {
    let image = images
        .iter()
        .find(|image| image.spec.repository == name.repository)?;
    let (digest, _) = image.status.resolve(&name.reference())?;
    (Health::of(image, digest).copies != Some(0)).then(|| digest.clone())
}

/// Returns the configuration of an image of the cluster.
///
/// # Errors
/// If it cannot be read.
pub fn config_in_cluster<'a>(
    client: &'a Client,
    name: &'a ImageName,
) -> LocalBoxFuture<'a, Result<Value>> {
    Box::pin(async move {
        let repository = Repository::in_cluster(client, name);
        config(&repository, &repository.manifest(&name.reference()).await?).await
    })
}

/// Returns the digest and the configuration of an image in another registry, with the credentials of `docker login`.
///
/// # Errors
/// If the registry cannot be reached, or does not have the image.
pub fn in_registry(reference: &str) -> LocalBoxFuture<'_, Result<(Digest, Value)>> {
    Box::pin(read_from_registry(reference))
}

async fn read_from_registry(reference: &str) -> Result<(Digest, Value)> {
    let name = names::remote(reference)?;
    let flags = RemoteArgs {
        docker_config: std::env::var_os("DOCKER_CONFIG"),
        ..RemoteArgs::default()
    };
    let repository = Repository::remote(&name, "pull", &flags).await?;
    let root = repository.manifest(&name.reference()).await?;
    Ok((
        root.descriptor.digest.clone(),
        config(&repository, &root).await?,
    ))
}

/// Copies an image of the cluster to another name, and returns its digest.
///
/// # Errors
/// If it is not known to be stored.
pub fn copy_in_cluster<'a>(
    client: &'a Client,
    from: &'a ImageName,
    to: &'a ImageName,
) -> LocalBoxFuture<'a, Result<Digest>> {
    Box::pin(async move {
        let source = Repository::in_cluster(client, from);
        let target = Repository::in_cluster(client, to);
        let root = source.manifest(&from.reference()).await?;
        copy::copy(
            &source,
            root,
            &target,
            to.tag_or_default(),
            &Progress::new(true),
        )
        .await
    })
}

/// Stores the image of an archive under a name of the cluster, and returns its digest.
///
/// # Errors
/// If the archive cannot be read, or the image is not known to be stored.
pub fn load_archive<'a>(
    client: &'a Client,
    path: &'a Path,
    name: &'a ImageName,
) -> LocalBoxFuture<'a, Result<Digest>> {
    Box::pin(async move {
        let progress = Progress::new(false);
        let bar = progress.bar("Reading", None);
        let path = path.to_owned();
        let open = move || read::read(spool::open(&path, &bar)?, &bar);
        let archive = tokio::task::spawn_blocking(open).await??;

        let image = archive.images.first().context("the archive has no image")?;
        let target = Repository::in_cluster(client, name);
        copy::copy(
            &archive.blobs,
            image.root.clone(),
            &target,
            name.tag_or_default(),
            &progress,
        )
        .await
    })
}

async fn config(repository: &Repository, root: &Document) -> Result<Value> {
    tree::configuration(
        repository,
        &tree::single_image(repository, root, None).await?,
    )
    .await
}

/// Returns whether two references name the same image of another registry, such as `nginx` and
/// `docker.io/library/nginx:latest`.
pub fn is_same_name(a: &str, b: &str) -> bool {
    let full = |text| names::remote(text).ok().map(|name| name.canonical());
    full(a).is_some_and(|a| Some(a) == full(b))
}
