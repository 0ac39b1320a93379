//! `GET /v2/_cache/DIGEST`: layers of public images that another node has, so that a cluster downloads each once.

use std::time::Duration;

use axum::Extension;
use axum::extract::Path;
use axum::response::Response;
use futures::{StreamExt as _, stream};
use http::{Method, StatusCode, header};
use registry_core::node_api;

use super::{Context, respond};
use crate::body;
use crate::clock;
use crate::error::Error;
use crate::nodes::{Nodes, content_length};

/// Maximum number of nodes that are asked. All requests ask the same ones, so those that ask early serve the rest.
const MAX_PEERS: usize = 32;

/// How long a node has to say whether it has a layer. A pull must not wait long for a node that hangs.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node says of a layer.
enum Answer {
    Has,
    /// It downloads the layer, or will.
    Soon,
    No,
}

pub(super) async fn get(
    Extension(Context { registry, caller }): Extension<Context>,
    Path(digest): Path<String>,
) -> Result<Response, Error> {
    let asker = caller
        .node
        .ok_or_else(|| Error::denied("only nodes can read the cache of public layers"))?;
    let path = node_api::cache_path(&digest.parse()?);
    let permit = registry.reads.acquire(&format!("node {asker}")).await?;
    let nodes = &registry.copies.nodes;
    let mut peers = registry.cluster.connected_nodes();
    peers.sort();
    peers.truncate(MAX_PEERS);
    peers.retain(|peer| *peer != asker);
    let pending: Vec<_> = peers
        .iter()
        .map(|peer| ask(nodes, peer, &path, &asker))
        .collect();
    let mut answers = stream::iter(pending).buffer_unordered(MAX_PEERS);
    let mut is_coming = false;
    while let Some((peer, answer)) = answers.next().await {
        is_coming |= matches!(answer, Answer::Soon);
        if !matches!(answer, Answer::Has) {
            continue;
        }

        let layer = match nodes.call(peer, Method::GET, &path).await {
            Ok(layer) => layer,
            Err(error) => {
                tracing::debug!(%error, %path, "cannot fetch a cached layer; skipping the node");
                continue;
            }
        };
        if layer.status() == StatusCode::OK {
            let mut response =
                respond(StatusCode::OK).header(header::CONTENT_TYPE, "application/octet-stream");
            if let Some(length) = content_length(layer.headers()) {
                response = response.header(header::CONTENT_LENGTH, length);
            }
            return Ok(response.body(body::relay(layer.into_body(), permit))?);
        }
    }
    if is_coming {
        return Err(Error::unavailable(
            "another node is downloading the layer; try again",
        ));
    }
    Err(Error::not_found(
        "BLOB_UNKNOWN",
        "no other node has the layer",
    ))
}

async fn ask<'a>(nodes: &Nodes, peer: &'a str, path: &str, asker: &str) -> (&'a str, Answer) {
    let response = match clock::timeout(PEER_TIMEOUT, nodes.call(peer, Method::HEAD, path)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => {
            tracing::debug!(%error, path, "cannot find a cached layer; skipping the node");
            return (peer, Answer::No);
        }
        Err(_) => {
            tracing::debug!(
                peer,
                path,
                "asking for a cached layer timed out; skipping the node"
            );
            return (peer, Answer::No);
        }
    };

    let answer = match response
        .headers()
        .get(node_api::STATE_HEADER)
        .and_then(|state| state.to_str().ok())
    {
        _ if response.status() == StatusCode::OK => Answer::Has,
        Some(node_api::DOWNLOADING) => Answer::Soon,
        // Of the nodes that want a layer at the same time, the first by name downloads it.
        Some(node_api::WANTED) if peer < asker => Answer::Soon,
        _ => Answer::No,
    };
    (peer, answer)
}
