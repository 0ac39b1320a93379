//! The copies of a blob on nodes: reads one of them, and makes more.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use bytes::Bytes;
use futures::future::join_all;
use http::{Method, Request, StatusCode, header};
use oci::{Digest, ImageName};
use rand::seq::SliceRandom as _;
use registry_core::image::BlobEntry;
use registry_core::node_api;
use registry_core::placement::{self, COPIES};
use registry_core::repository::Replicas;

use crate::body;
use crate::cluster::Cluster;
use crate::error::Error;
use crate::nodes::{NodeError, Nodes, content_length, sync_timeout, transfer};

/// Maximum number of nodes that are tried for one copy.
pub(crate) const MAX_TARGETS: usize = 8;

/// A blob, and the nodes that should have it.
#[derive(Debug, Clone)]
pub(crate) struct Located {
    pub(crate) namespace: String,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) nodes: Vec<String>,
}

/// Where the content of new copies comes from.
#[derive(Debug, Clone)]
pub(crate) enum Source {
    /// The copies that exist. They are kept.
    Existing,
    /// The first node has just verified its copy. Other copies are replaced, so that a push heals a corrupt one.
    Upload,
    /// The content itself. Copies are replaced.
    Bytes(Bytes),
    /// The copies of another namespace, or of a node that is no candidate.
    Other(Located),
}

/// Access to the copies of blobs.
pub(crate) struct Copies {
    cluster: Arc<dyn Cluster>,
    pub(crate) nodes: Nodes,
    /// Set if a copy was found missing or may be back, so that maintenance does not wait for its next round.
    pub(crate) needs_repair: AtomicBool,
}

impl Located {
    pub(crate) fn new(name: &ImageName, digest: &Digest, size: u64, nodes: Vec<String>) -> Self {
        Self {
            namespace: name.namespace.clone(),
            digest: digest.clone(),
            size,
            nodes,
        }
    }

    pub(crate) fn linked(name: &ImageName, digest: &Digest, entry: &BlobEntry) -> Self {
        Self::new(
            name,
            digest,
            entry.size,
            entry.holders.iter().cloned().collect(),
        )
    }

    fn path(&self) -> String {
        node_api::blob_path(&self.namespace, &self.digest)
    }
}

impl Copies {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self {
            nodes: Nodes::new(cluster.clone()),
            cluster,
            needs_repair: AtomicBool::new(false),
        }
    }

    /// Returns the result of the first node for which `read` succeeds. The order is random, to spread the load.
    async fn first<T, F>(&self, blob: &Located, read: impl Fn(String) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, NodeError>>,
    {
        let mut nodes = blob.nodes.clone();
        let connected = self.cluster.connected_nodes();
        nodes.shuffle(&mut rand::rng());
        let mut errors = Vec::new();
        for node in nodes {
            if !connected.contains(&node) {
                errors.push(NodeError::new(&node, "not connected"));
                continue;
            }
            match read(node).await {
                Ok(value) => return Ok(value),
                Err(error) => {
                    tracing::debug!(%error, %blob.digest, "cannot read a copy; skipping the node");
                    errors.push(error);
                }
            }
            self.needs_repair.store(true, Ordering::Relaxed);
        }
        if errors.iter().all(NodeError::is_not_found) {
            let message = format!(
                "no node has {} any more; build or push the image again",
                blob.digest
            );
            return Err(Error::not_found("BLOB_UNKNOWN", message));
        }
        // After a 503, clients would take this server for faulty and turn to the next.
        let message = format!("cannot read {}: {}", blob.digest, NodeError::join(&errors));
        Err(Error::new(
            http::StatusCode::BAD_GATEWAY,
            "UNAVAILABLE",
            message,
        ))
    }

    /// Fails unless a node has a copy.
    pub(crate) async fn check(&self, blob: &Located) -> Result<(), Error> {
        self.first(blob, |node| async move { self.confirm(&node, blob).await })
            .await
    }

    /// Returns a stream of the blob or of a part of it. The stream of a whole corrupt copy fails before its end.
    pub(crate) async fn open(
        &self,
        blob: &Located,
        range: Option<&Range<u64>>,
    ) -> Result<Body, Error> {
        self.first(blob, |node| async move {
            self.open_on(&node, blob, range).await
        })
        .await
    }

    /// Returns the verified content of a small blob.
    pub(crate) async fn read(&self, blob: &Located) -> Result<Bytes, Error> {
        self.first(blob, |node| async move {
            let limit = usize::try_from(blob.size).unwrap_or(usize::MAX);
            let body = self.open_on(&node, blob, None).await?;
            let read = async {
                body::read(body, limit)
                    .await
                    .map_err(|error| NodeError::new(&node, error))
            };
            let bytes = transfer(&node, blob.size, read).await?;
            if Digest::of(&bytes) == blob.digest {
                Ok(bytes)
            } else {
                Err(NodeError::new(&node, "its copy is corrupt"))
            }
        })
        .await
    }

    async fn open_on(
        &self,
        node: &str,
        blob: &Located,
        range: Option<&Range<u64>>,
    ) -> Result<Body, NodeError> {
        let mut request = Request::get(blob.path());
        if let Some(range) = range {
            request = request.header(
                header::RANGE,
                format!("bytes={}-{}", range.start, range.end.saturating_sub(1)),
            );
        }
        let response = self.nodes.send(node, request, None).await?;
        let expected = range.map_or(blob.size, |range| range.end - range.start);
        if content_length(response.headers()) != Some(expected) {
            return Err(self.wrong_size(node, blob).await);
        }
        Ok(response.into_body())
    }

    async fn confirm(&self, node: &str, blob: &Located) -> Result<(), NodeError> {
        let size = self
            .nodes
            .touch(node, &blob.namespace, &blob.digest)
            .await?;
        if size == blob.size {
            Ok(())
        } else {
            Err(self.wrong_size(node, blob).await)
        }
    }

    /// Makes a node verify a copy of an unexpected size, and delete it if it is corrupt.
    async fn wrong_size(&self, node: &str, blob: &Located) -> NodeError {
        let path = node_api::verify_path(&blob.namespace, &blob.digest);
        let verified = self
            .nodes
            .write(node, Method::POST, &path, (Body::empty(), Some(0)))
            .await;
        verified.err().unwrap_or_else(|| {
            NodeError::new(node, format!("its copy does not have {} bytes", blob.size))
        })
    }

    /// Makes two of `nodes` confirm a copy. Returns those that did, and why others did not. `blob.nodes` are preferred.
    pub(crate) async fn replicate(
        &self,
        name: &ImageName,
        blob: &Located,
        source: &Source,
        nodes: Vec<String>,
    ) -> (Replicas, Vec<NodeError>) {
        let mut candidates = placement::rank(name, nodes);
        candidates.sort_by_key(|node| {
            blob.nodes
                .iter()
                .position(|holder| holder == node)
                .unwrap_or(usize::MAX)
        });
        candidates.truncate(MAX_TARGETS);
        let mut holders = BTreeSet::new();
        match source {
            Source::Upload => holders.extend(blob.nodes.first().cloned()),
            Source::Existing => holders = self.find(blob, &candidates).await,
            Source::Bytes(_) | Source::Other(_) => {}
        }
        candidates.retain(|node| !holders.contains(node));
        let mut candidates = candidates.into_iter();
        let mut errors = Vec::new();
        loop {
            let targets: Vec<String> = candidates
                .by_ref()
                .take(COPIES.saturating_sub(holders.len()))
                .collect();
            if targets.is_empty() {
                return (
                    Replicas {
                        digest: blob.digest.clone(),
                        size: blob.size,
                        holders,
                    },
                    errors,
                );
            }
            let from = Located {
                nodes: holders.iter().cloned().collect(),
                ..blob.clone()
            };
            let results = join_all(targets.iter().map(|node| self.copy(node, &from, source))).await;
            for (node, result) in targets.into_iter().zip(results) {
                match result {
                    Ok(()) => {
                        holders.insert(node);
                    }
                    Err(error) => {
                        tracing::debug!(%error, %blob.digest, "cannot store a copy; skipping node");
                        errors.push(error);
                    }
                }
            }
        }
    }

    /// Returns up to two of the nodes that should have a copy and confirm it.
    async fn find(&self, blob: &Located, candidates: &[String]) -> BTreeSet<String> {
        let expected: Vec<&String> = candidates
            .iter()
            .filter(|node| blob.nodes.contains(node))
            .collect();
        let results = join_all(expected.iter().map(|node| self.confirm(node, blob))).await;

        let mut confirmed = Vec::new();
        for (node, result) in expected.into_iter().zip(results) {
            match result {
                Ok(()) => confirmed.push(node),
                Err(error) => {
                    tracing::debug!(%error, %blob.digest, "cannot confirm a copy; not counting it")
                }
            }
        }
        confirmed.into_iter().take(COPIES).cloned().collect()
    }

    /// Gives a node a copy. `blob.nodes` have confirmed theirs.
    async fn copy(&self, node: &str, blob: &Located, source: &Source) -> Result<(), NodeError> {
        if matches!(source, Source::Existing | Source::Other(_)) {
            match self.confirm(node, blob).await {
                Err(error) if error.status.is_some() => {}
                result => return result,
            }
        }
        let from = match source {
            Source::Bytes(bytes) => return self.put(node, blob, Body::from(bytes.clone())).await,
            Source::Other(other) => other,
            Source::Existing | Source::Upload => blob,
        };
        let mut result = Err(NodeError::new(node, "no reachable node has a copy to send"));
        for holder in &from.nodes {
            result = match self.open_on(holder, from, None).await {
                Ok(body) => self.put(node, blob, body).await,
                Err(error) => Err(error),
            };
            match &result {
                Err(error) if error.status != Some(StatusCode::INSUFFICIENT_STORAGE) => {
                    tracing::debug!(%error, %blob.digest, %holder, "cannot copy; skipping holder");
                }
                // The copy succeeded, or the target is full, which no other holder would change.
                _ => break,
            }
        }
        result
    }

    async fn put(&self, node: &str, blob: &Located, body: Body) -> Result<(), NodeError> {
        let request = Request::put(blob.path()).header(header::CONTENT_LENGTH, blob.size);
        let sent = self
            .nodes
            .send(node, request, Some((body, sync_timeout(blob.size))));
        transfer(node, blob.size, sent).await.map(drop)
    }
}
