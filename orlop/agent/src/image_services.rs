//! Connects the node agent to the blob store and the builder.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use builder::{Builder, ContainerApi, Containers};
use cri::RuntimeError;
use cri::build::{BuildPod, ContainerFiles};
use futures::future::BoxFuture;
use image::{BlobStore, ImageStore};
use nodeagent::ImageServices;
use runtime::EmbeddedRuntime;
use tokio::io::DuplexStream;

/// Directory of the build cache, in the node's state directory.
const BUILDS_DIR: &str = "builds";

/// Blob store and builder of a node.
pub(crate) struct NodeImageServices {
    api: Arc<ContainerApi>,
    builder: Arc<Builder>,
    images: Arc<ImageStore>,
}

/// Containers of the embedded runtime.
struct RuntimeContainers(Arc<EmbeddedRuntime>);

impl NodeImageServices {
    /// Opens the builder, which removes what the builds of a previous agent have left.
    pub(crate) async fn open(
        runtime: &Arc<EmbeddedRuntime>,
        blobs: Arc<BlobStore>,
        state_dir: &Path,
    ) -> Result<Self> {
        // Shims have another working directory.
        let dir = std::path::absolute(state_dir.join(BUILDS_DIR))?;
        let opened = Builder::open(dir, Arc::clone(runtime.images()), Arc::clone(&blobs)).await;
        let builder = opened.context("cannot open the build cache")?;
        let containers = Arc::new(RuntimeContainers(Arc::clone(runtime)));
        let api = ContainerApi::new(containers, blobs, Some(Arc::clone(&builder)));
        Ok(NodeImageServices { api, builder, images: Arc::clone(runtime.images()) })
    }
}

impl ImageServices for NodeImageServices {
    fn serve_blobs(&self, connection: DuplexStream) -> BoxFuture<'static, ()> {
        Arc::clone(&self.api).serve(connection)
    }

    fn serve_build(&self, pod: Arc<dyn BuildPod>, connection: DuplexStream) -> BoxFuture<'static, ()> {
        Arc::clone(&self.builder).serve(pod, connection)
    }

    fn is_image_usable<'a>(&'a self, id: &'a str) -> BoxFuture<'a, bool> {
        self.images.is_usable(id)
    }

    fn has_tag_moved<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool> {
        self.images.has_tag_moved(name)
    }
}

impl Containers for RuntimeContainers {
    fn find<'a>(
        &'a self,
        namespace: &'a str,
        pod: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<ContainerFiles, RuntimeError>> {
        self.0.container_files(namespace, pod, name)
    }

    fn uses_image(&self, id: &str) -> bool {
        self.0.container_with_image(id).is_some()
    }
}

impl fmt::Debug for NodeImageServices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeImageServices").finish_non_exhaustive()
    }
}
