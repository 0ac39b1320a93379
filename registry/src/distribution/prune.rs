//! `POST /v2/_prune/NAMESPACE`: frees the space of unused images and of caches, and returns an [`Outcome`].
//!
//! The parameters are `all=true`, `dryRun=true` and `minAgeSeconds`.

use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::Path;
use futures::{StreamExt as _, stream};
use http::{Method, StatusCode, Uri};
use registry_core::node_api::{self, UploadSize};
use registry_core::retention::Policy;
use registry_core::{Build, Image, Outcome, sweep};
use serde_json::json;

use super::{Context, Query};
use crate::error::Error;
use crate::nodes::{NodeError, Nodes};
use crate::objects::{GROUP, now};
use crate::prune::Unlinked;
use crate::registry::Registry;

const PARALLEL_NODES: usize = 16;

pub(super) async fn post(
    Extension(Context { registry, caller }): Extension<Context>,
    Path(namespace): Path<String>,
    uri: Uri,
) -> Result<String, Error> {
    let query = Query::of(&uri);
    let seconds = query.get("minAgeSeconds").unwrap_or("0").parse::<u64>();
    let (Ok(seconds), true) = (seconds, oci::name::is_namespace(&namespace)) else {
        return Err(Error::invalid(
            "UNSUPPORTED",
            "the namespace or minAgeSeconds is invalid",
        ));
    };
    for verb in ["list", "delete"] {
        registry
            .authorize_all(&caller, verb, Some(namespace.as_str()))
            .await?;
    }
    let _permit = registry.writes.acquire(&namespace).await?;

    // The base images of a build are recorded only when it has ended.
    let all = query.is_true("all");
    let builds: Vec<Build> = registry
        .objects
        .list(&format!("{GROUP}/namespaces/{namespace}/builds"))
        .await?;
    if all && builds.iter().any(|build| !build.status.phase.is_finished()) {
        let message = "a build is running, and may need any tag; try again when it has ended, or leave out --all";
        return Err(Error::new(StatusCode::CONFLICT, "DENIED", message));
    }

    let images: Vec<Image> = registry
        .objects
        .list(&format!("{GROUP}/namespaces/{namespace}/images"))
        .await?;
    let min_age = Duration::from_secs(seconds);
    let policy = Policy::prune(all, min_age, now(), registry.options.grace_period);
    let unlinked = registry
        .unlink(&namespace, &images, policy, query.is_true("dryRun"))
        .await?;

    let mut nodes = unlinked.holders.clone();
    nodes.extend(registry.cluster.connected_nodes());
    let pending: Vec<_> = nodes
        .iter()
        .map(|node| prune_node(&registry, node, &unlinked, min_age))
        .collect();
    let names = unlinked.names.iter().map(ToString::to_string).collect();
    let mut outcome = Outcome {
        names,
        ..Outcome::default()
    };
    for result in stream::iter(pending)
        .buffered(PARALLEL_NODES)
        .collect::<Vec<_>>()
        .await
    {
        match result {
            Ok(bytes) => outcome.bytes = outcome.bytes.saturating_add(bytes),
            Err(error) => outcome.failures.push(error.to_string()),
        }
    }
    Ok(json!(outcome).to_string())
}

/// Returns the number of bytes that are freed on a node.
async fn prune_node(
    registry: &Registry,
    node: &str,
    unlinked: &Unlinked,
    min_age: Duration,
) -> Result<u64, NodeError> {
    // The cache is first, since it does not count the files that it shares with blobs.
    let query = if unlinked.is_dry_run { "?dryRun" } else { "" };
    let path = node_api::prune_path(&unlinked.namespace, min_age.as_secs()) + query;
    let answer = registry
        .copies
        .nodes
        .write(node, Method::POST, &path, (Body::empty(), Some(0)))
        .await?;
    let caches: UploadSize = Nodes::json(node, answer).await?;

    let other_age = min_age.max(sweep::min_age(registry.options.grace_period));
    Ok(caches
        .size
        .saturating_add(registry.delete_files(node, unlinked, other_age).await?))
}
