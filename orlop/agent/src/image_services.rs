//! Opens the image store, and connects the node agent to the blob store and the builder.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use api_typed::external_kubelet::DEMO_IMAGE;
use builder::{Builder, ContainerApi, Containers};
use cri::RuntimeError;
use cri::build::{BuildPod, ContainerFiles};
use futures::future::BoxFuture;
use image_store::{BlobStore, ImageStore, ImageStoreConfig, SelfImage};
use nodeagent::ImageServices;
use runtime::EmbeddedRuntime;
use tokio::io::DuplexStream;

/// Directory of the build cache, in the node's state directory.
const BUILDS_DIR: &str = "builds";
/// Tags of the demo image.
const DEMO_RELEASES: [&str; 2] = ["v1", "v2"];
/// Maximum number of image layers to download at the same time.
const PARALLEL_LAYERS: usize = 3;
/// File with mirrors, TLS settings and credentials of image registries.
const REGISTRIES_FILE: &str = "/etc/orlop/registries.yaml";
/// Environment variable with another path for [`REGISTRIES_FILE`].
const REGISTRIES_VARIABLE: &str = "ORLOP_REGISTRIES";

/// Blob store and builder of a node.
#[derive(derive_more::Debug)]
#[debug("NodeImageServices {{ .. }}")]
pub(crate) struct NodeImageServices {
    api: Arc<ContainerApi>,
    builder: Arc<Builder>,
    images: Arc<ImageStore>,
}

/// Containers of the embedded runtime.
struct RuntimeContainers(Arc<EmbeddedRuntime>);

/// Opens the node's image store. The demo images are packed when a pod needs them.
pub(crate) async fn open_images(
    content_dir: PathBuf,
    namespace: String,
    node_address: Option<IpAddr>,
) -> Result<Arc<ImageStore>> {
    let opened = tokio::task::spawn_blocking(move || {
        ImageStore::open(ImageStoreConfig {
            content_dir,
            namespace,
            registries_file: std::env::var_os(REGISTRIES_VARIABLE)
                .map_or(REGISTRIES_FILE.into(), PathBuf::from),
            parallel_layers: PARALLEL_LAYERS,
            node_address,
        })
    });
    let store = opened.await??;
    let demo = DEMO_RELEASES.map(|release| SelfImage {
        reference: format!("{DEMO_IMAGE}:{release}"),
        arguments: vec!["internal".to_owned(), "workload".to_owned()],
        env: vec![("RELEASE".to_owned(), release.to_owned())],
        labels: Default::default(),
    });
    demo.into_iter()
        .try_for_each(|image| store.register_self_image(image))?;
    Ok(store)
}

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
        Ok(NodeImageServices {
            api,
            builder,
            images: Arc::clone(runtime.images()),
        })
    }
}

impl ImageServices for NodeImageServices {
    fn serve_blobs(&self, connection: DuplexStream) -> BoxFuture<'static, ()> {
        Arc::clone(&self.api).serve(connection)
    }

    fn serve_build(
        &self,
        pod: Arc<dyn BuildPod>,
        connection: DuplexStream,
    ) -> BoxFuture<'static, ()> {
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
