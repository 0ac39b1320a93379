//! `POST /v2/_holders/NODE`: makes other nodes the holders of a node's blobs before it is removed, and returns an
//! [`Outcome`] with the repositories. With `dryRun=true`, it only lists them.

use axum::Extension;
use axum::extract::Path;
use http::Uri;
use oci::ImageName;
use registry_core::repair::{self, Repaired};
use registry_core::{Image, Outcome};
use serde_json::json;

use super::{Context, Query};
use crate::copies::{Located, Source};
use crate::error::Error;
use crate::nodes::NodeError;
use crate::objects::GROUP;
use crate::registry::Registry;

pub(super) async fn post(
    Extension(Context { registry, caller }): Extension<Context>,
    Path(node): Path<String>,
    uri: Uri,
) -> Result<String, Error> {
    registry.authorize_all(&caller, "update", None).await?;

    let mut outcome = Outcome::default();
    for image in registry
        .objects
        .list::<Image>(&format!("{GROUP}/images"))
        .await?
    {
        let is_held = image
            .status
            .blobs
            .values()
            .any(|blob| blob.holders.contains(&node));
        if !is_held {
            continue;
        }
        let Some(name) = image.name() else {
            continue;
        };

        outcome.names.push(name.to_string());
        if !Query::of(&uri).is_true("dryRun")
            && let Err(error) = replace_holder(&registry, &name, &image, &node).await
        {
            outcome.failures.push(format!(
                "image/{} in namespace {}: {error}",
                image.metadata.name, name.namespace
            ));
        }
    }
    Ok(json!(outcome).to_string())
}

/// Copies the blobs that a node holds to two other nodes. Fails if one of them is then on no other node.
async fn replace_holder(
    registry: &Registry,
    name: &ImageName,
    observed: &Image,
    node: &str,
) -> Result<(), Error> {
    let mut others = registry.cluster.connected_nodes();
    others.retain(|other| other != node);

    let mut copies = Repaired::new();
    for (digest, entry) in &observed.status.blobs {
        if !entry.holders.contains(node) {
            continue;
        }
        let blob = Located::linked(name, digest, entry);
        let source = Source::Other(blob.clone());
        let (replicas, errors) = registry
            .copies
            .replicate(name, &blob, &source, others.clone())
            .await;
        if replicas.holders.is_empty() {
            let cause = if errors.is_empty() {
                "no other node is connected".to_owned()
            } else {
                NodeError::join(&errors)
            };
            return Err(Error::unavailable(cause));
        }
        copies.insert(replicas.digest, replicas.holders);
    }

    let record = |image: &mut Image| {
        repair::record_copies(&mut image.status, &observed.status, &copies);
        Ok(())
    };
    registry.objects.update(name, record).await.map(drop)
}
