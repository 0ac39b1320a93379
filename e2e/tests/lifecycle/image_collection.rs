//! Pushes to the cluster's registry while garbage collection unlinks and deletes blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use e2e::builds::{names_in, pod};
use e2e::cluster::ClusterDir;
use e2e::distribution::Repository;
use e2e::image::{self, MANIFEST_TYPE, digest};
use e2e::wait::eventually_within;
use nix::sys::signal::Signal;
use serde_json::json;

use super::images::{NODES, blobs_dir};

const PUSHERS: usize = 4;
const PUSHES: usize = 50;
const GRACE_SECONDS: u64 = 5;
/// Time between two pushes of a client. A file is deleted after 30 s at the earliest, so the pushes must take longer.
const PAUSE: Duration = Duration::from_secs(2);
/// A file that collection has never seen in an Image is kept for 24 grace periods.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(24 * GRACE_SECONDS + 60);

/// An image in the registry.
struct Pushed {
    /// Digest of the manifest or index.
    root: String,
    /// Digests of that, and of all that it refers to.
    blobs: BTreeSet<String>,
}

/// Pushes an image or an index with these layers. Without a tag, it is pushed by its digest.
fn push(
    repository: &Repository,
    tag: Option<&str>,
    layers: &[&[u8]],
    is_index: bool,
) -> Result<Pushed> {
    let config = image::configuration(&json!({}), layers)
        .to_string()
        .into_bytes();
    let mut blobs = BTreeSet::new();
    for blob in layers.iter().copied().chain([config.as_slice()]) {
        repository.push_blob(blob)?;
        blobs.insert(digest(blob));
    }
    let mut document = image::manifest(&config, layers);
    if is_index {
        let child = document.to_string().into_bytes();
        repository.push_manifest(&digest(&child), &document)?;
        blobs.insert(digest(&child));
        let manifests = [image::descriptor(MANIFEST_TYPE, &child)];
        let media_type = "application/vnd.oci.image.index.v1+json";
        document = json!({"schemaVersion": 2, "mediaType": media_type, "manifests": manifests});
    }
    let root = digest(document.to_string().as_bytes());
    repository.push_manifest(tag.unwrap_or(&root), &document)?;
    blobs.insert(root.clone());
    Ok(Pushed { root, blobs })
}

fn check(repository: &Repository, reference: &str, image: &Pushed) -> Result<()> {
    let manifest = repository
        .manifest(reference)
        .with_context(|| format!("{reference} is lost"))?;
    ensure!(
        digest(manifest.to_string().as_bytes()) == image.root,
        "{reference} is another image"
    );
    image.blobs.iter().try_for_each(|blob| {
        repository
            .check_blob(blob)
            .with_context(|| format!("{reference}: {blob}"))
    })
}

fn own_layer(pusher: usize, round: usize) -> Vec<u8> {
    format!("layer of push {round} of client {pusher}").into_bytes()
}

/// Moves two tags in turn, and returns their last images. Each image has a layer that has been garbage since an earlier
/// push. The clients differ in how long that was, so that they meet each stage of its collection.
fn keep_pushing(repository: &Repository, pusher: usize) -> Result<BTreeMap<String, Pushed>> {
    let mut tags = BTreeMap::new();
    for round in 0..PUSHES {
        let reused = format!("layer {} of client {pusher}", round % (5 + 4 * pusher));
        let tag = format!("client-{pusher}-{}", round % 2);
        let own = own_layer(pusher, round);
        let pushed = push(
            repository,
            Some(&tag),
            &[reused.as_bytes(), &own],
            round % 3 == 0,
        );
        tags.insert(
            tag,
            pushed.with_context(|| format!("push {round} of client {pusher}"))?,
        );
        std::thread::sleep(PAUSE);
        tags.iter()
            .try_for_each(|(tag, image)| check(repository, tag, image))?;
    }
    Ok(tags)
}

/// Returns the number of files of each blob on all nodes.
fn copies(dir: &ClusterDir) -> BTreeMap<String, usize> {
    let mut copies = BTreeMap::new();
    for name in NODES
        .iter()
        .flat_map(|node| names_in(&blobs_dir(dir, node)))
    {
        *copies.entry(format!("sha256:{name}")).or_default() += 1;
    }
    copies
}

pub fn pushes_during_collection() -> Result<()> {
    let dir = ClusterDir::new(3)?;
    let mut up = dir.up()?;
    up.env("ORLOP_TEST_IMAGE_GRACE_SECONDS", GRACE_SECONDS.to_string());
    let cluster = dir.start_command(up)?;
    let kubectl = cluster.kubectl()?.create_namespace("shop")?;
    let repository = &Repository::new(&cluster.api()?, "shop", "app");

    let tagged = push(repository, Some("old"), &[b"only a tag needs it"], true)?;
    let untagged = push(repository, None, &[b"only a pod template needs it"], true)?;
    let spec = pod(
        "kept",
        &format!("cluster.local/shop/app@{}", untagged.root),
        "node-1",
        "true",
    )["spec"]
        .clone();
    let template = json!({"apiVersion": "v1", "kind": "PodTemplate", "metadata": {"name": "kept"}, "template": {"spec": spec}});
    kubectl.apply(&template.to_string())?;
    let mut roots = BTreeMap::from([
        ("old".to_owned(), tagged),
        (untagged.root.clone(), untagged),
    ]);

    std::thread::scope(|scope| {
        let pushers = Vec::from_iter(
            (0..PUSHERS).map(|pusher| scope.spawn(move || keep_pushing(repository, pusher))),
        );
        for pusher in pushers {
            roots.extend(
                pusher
                    .join()
                    .map_err(|_| anyhow!("a client has panicked"))??,
            );
        }
        anyhow::Ok(())
    })?;
    ensure!(
        !copies(&dir).contains_key(&digest(&own_layer(0, 0))),
        "nothing was deleted during the pushes"
    );

    let needed: BTreeMap<String, usize> = roots
        .values()
        .flat_map(|it| &it.blobs)
        .map(|blob| (blob.clone(), 2))
        .collect();
    eventually_within(
        COLLECTION_TIMEOUT,
        "the nodes have two copies of what is needed, and nothing else",
        || {
            let found = copies(&dir);
            ensure!(found == needed, "needed: {needed:#?}, found: {found:#?}");
            Ok(())
        },
    )?;
    roots
        .iter()
        .try_for_each(|(reference, image)| check(repository, reference, image))?;
    cluster.stop(Signal::SIGTERM)
}
