//! Connects the image store of a node to the cluster's registry.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use client::Client;
use client::kube::client::Body;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Request;
use image_store::disk_space::{self, Amounts};
use image_store::{ApiResponse, ApiServer, BlobStore, ImageStore};
use nodeagent_core::eviction::{Signal, Thresholds};

/// Directory with the node's copies of the cluster's blobs, in the node's own directory.
const BLOBS_DIR: &str = "blobs";

/// The API servers, reached with the identity of the node.
struct NodeClient(Client);

impl ApiServer for NodeClient {
    fn send(&self, request: Request<()>) -> BoxFuture<'_, io::Result<ApiResponse>> {
        send(self.0.clone(), request).boxed()
    }

    fn send_without_failover(
        &self,
        request: Request<()>,
    ) -> BoxFuture<'_, io::Result<ApiResponse>> {
        let url = self.0.server_url();
        let current = self
            .0
            .per_server()
            .into_iter()
            .find(|server| server.server_url() == url);
        match current {
            Some(server) if !self.0.servers_are_unavailable() => send(server, request).boxed(),
            _ => std::future::ready(Err(io::Error::other("no API server is available"))).boxed(),
        }
    }
}

async fn send(client: Client, request: Request<()>) -> io::Result<ApiResponse> {
    client
        .send(request.map(|()| Body::empty()))
        .await
        .map_err(io::Error::other)
}

/// Opens the node's blob store, and lets `images` pull from the cluster. From now on, images and blobs leave a tenth
/// more free than the `eviction` thresholds.
pub(crate) fn connect(
    images: &ImageStore,
    state_dir: &Path,
    client: Client,
    eviction: Thresholds,
) -> Result<Arc<BlobStore>> {
    disk_space::set_reserve(move |capacity| {
        let reserve =
            |signal, capacity| (eviction.amount(signal, capacity) / 10).saturating_mul(11);
        Amounts {
            bytes: reserve(Signal::NodeFsAvailable, capacity.bytes),
            inodes: reserve(Signal::NodeFsInodesFree, capacity.inodes),
        }
    });
    let dir = state_dir.join(BLOBS_DIR);
    let blobs = hostfs::blocking::run(|| BlobStore::open(&dir))
        .with_context(|| format!("cannot open {}", dir.display()))?;
    images.connect(Arc::new(NodeClient(client)), Arc::clone(&blobs));
    Ok(blobs)
}
