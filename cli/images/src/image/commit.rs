//! `orlop image commit`: makes an image of a container.

use std::io::Write as _;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures::StreamExt as _;
use image_repository::response::{self, Chunks};
use image_repository::{Document, Repository};
use kubectl::client_config::CliSession;
use oci::name::is_in_cluster;
use oci::{Descriptor, Digest, ImageName};
use serde_json::Value;

use super::container::Container;
use super::new_image::{NewImage, apply_changes};
use super::objects::NamedImage;
use crate::archive::spool::{LocalBlobs, Slice};
use crate::copy::copy_into_cluster;
use crate::names;
use crate::output::{OutputArgs, Report};
use crate::progress::Progress;
use crate::tree::{self, Source};

/// Make an image of a container's file system, without its volumes. The container is not paused
#[derive(Args, Debug)]
pub struct CommitArgs {
    /// Name of the pod, or TYPE/NAME for a pod of a workload
    pod: String,
    /// Name for the image
    name: String,
    /// Container of the pod. Default: its default container, or else the first
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Dockerfile instruction to apply, such as 'CMD ["/app"]'; can be repeated
    #[arg(long = "change", value_name = "INSTRUCTION")]
    changes: Vec<String>,
    /// Comment in the history of the image
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Author of the image
    #[arg(short, long, value_name = "NAME")]
    author: Option<String>,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// The blobs of a commit, on top of the blobs of its base image.
struct Committed {
    blobs: LocalBlobs,
    base: Option<Repository>,
}

/// Runs `orlop image commit`.
pub async fn run(arguments: &CommitArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let name = names::target(&arguments.name, &session.namespace)?;
    let container =
        Container::find(session, &arguments.pod, arguments.container.as_deref()).await?;
    let committed = commit(arguments, session, &container, &name, report).await;
    committed.with_context(|| format!("cannot commit the container {}", container.path))
}

async fn commit(
    arguments: &CommitArgs,
    session: &CliSession,
    container: &Container,
    name: &ImageName,
    report: &mut Report,
) -> Result<()> {
    let progress = Progress::new(arguments.quiet);
    let image: Value =
        serde_json::from_slice(&response::collect(container.read("image").await?).await?)?;
    let mut config = image["config"].clone();
    ensure!(
        config.is_object(),
        "the node has sent no configuration of its image"
    );
    let base = match image["reference"]
        .as_str()
        .filter(|reference| is_in_cluster(reference))
    {
        Some(reference) => base_layers(session, reference, &config)
            .await
            .inspect_err(|error| {
                progress.line(&format!("note: the image gets a single layer: {error:#}"))
            })
            .ok(),
        // Nodes do not keep the compressed layers of other images.
        None => None,
    };
    let (base, layers) = base.unzip();
    if base.is_none() {
        (config["rootfs"], config["history"]) = (Value::Null, Value::Null);
    }
    apply_changes(&mut config, &arguments.changes)?;
    if let Some(author) = &arguments.author {
        config["author"] = author.as_str().into();
    }
    let mut chunks = container
        .read(if base.is_some() { "changes" } else { "export" })
        .await?;
    let mut tar = Slice::temporary()?;
    let bar = progress.bar("Reading", None);
    while let Some(chunk) = chunks.next().await.transpose()? {
        tar.write_all(&chunk)?;
        bar.inc(chunk.len() as u64);
    }
    drop(bar);
    let created_by = format!("orlop image commit {}", container.path);
    let image = NewImage {
        config,
        layers: layers.unwrap_or_default(),
        created_by,
        comment: arguments.message.clone(),
    };
    let (root, blobs) = image.finish(tar, &progress).await?;
    copy_into_cluster(
        &Committed { blobs, base },
        root,
        &session.client,
        name,
        &progress,
        report,
    )
    .await
}

/// Returns the repository and the layers of the image with this configuration.
async fn base_layers(
    session: &CliSession,
    reference: &str,
    config: &Value,
) -> Result<(Repository, Vec<Descriptor>)> {
    let NamedImage {
        name,
        repository,
        root,
    } = NamedImage::read(session, reference).await?;
    for (_, entry) in tree::images(&repository, &root).await? {
        let image = repository.document(&entry.digest).await?;
        if tree::configuration(&repository, &image).await?["rootfs"]["diff_ids"]
            == config["rootfs"]["diff_ids"]
        {
            return Ok((repository, image.manifest.layers));
        }
    }
    anyhow::bail!("{name} does not have the layers of the container")
}

// === impl Committed ===

impl Source for Committed {
    async fn document(&self, digest: &Digest) -> Result<Document> {
        self.blobs.document(digest).await
    }

    async fn content(&self, digest: &Digest) -> Result<Chunks> {
        match &self.base {
            Some(base) if !self.blobs.0.contains_key(digest) => base.content(digest).await,
            _ => self.blobs.content(digest).await,
        }
    }

    fn mount_from(&self) -> Option<&str> {
        self.base.as_ref()?.cluster_path()
    }
}
