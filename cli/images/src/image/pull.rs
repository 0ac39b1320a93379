//! `orlop image pull`: copies an image from another registry into the cluster.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use client::Client;
use client::params::ListParams;
use image_repository::{Document, RemoteArgs, Repository};
use k8s_openapi::api::core::v1::Node;
use kubectl::client_config::CliSession;
use oci::Platform;

use crate::copy::copy_into_cluster;
use crate::names;
use crate::output::{OutputArgs, Report};
use crate::progress::Progress;
use crate::tree;

/// Label of a node with its architecture.
const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";

/// Copy an image from another registry into the cluster, through this host and with its credentials
#[derive(Args, Debug)]
pub struct PullArgs {
    /// Image in another registry, such as nginx:1.29 or ghcr.io/team/app:v1
    source: String,
    /// Name in the namespace. Default: SOURCE without its registry
    name: Option<String>,
    /// Platforms to copy, separated by commas. Default: those of the cluster's nodes
    #[arg(long, value_name = "PLATFORM", value_delimiter = ',')]
    platform: Vec<Platform>,
    /// Copy all platforms and attestations, so that the image keeps its digest
    #[arg(long, conflicts_with = "platform")]
    all_platforms: bool,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    remote: RemoteArgs,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image pull`.
pub async fn run(arguments: &PullArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let source = names::remote(&arguments.source)?;
    let name = match &arguments.name {
        Some(name) => names::target(name, &session.namespace)?,
        None => names::adopted(&arguments.source, &session.namespace)?,
    };
    ensure!(
        name.tag.is_some(),
        "{source} has no tag; add a NAME for it, since garbage collection removes such images"
    );
    let pull = async {
        let repository = Repository::remote(&source, "pull", &arguments.remote).await?;
        let root = repository.manifest(&source.reference()).await?;
        let platforms = if arguments.all_platforms || !arguments.platform.is_empty() {
            arguments.platform.clone()
        } else {
            default_platforms(&session.client, &repository, &root).await?
        };
        let root = tree::select(&repository, root, &platforms).await?;
        copy_into_cluster(
            &repository,
            root,
            &session.client,
            &name,
            &Progress::new(arguments.quiet),
            report,
        )
        .await
    };
    pull.await.with_context(|| format!("cannot pull {source}"))
}

/// Returns the platforms that the image and the nodes have in common. Empty means all.
async fn default_platforms(
    client: &Client,
    repository: &Repository,
    root: &Document,
) -> Result<Vec<Platform>> {
    let nodes = match client.list::<Node>(None, &ListParams::all()).await {
        Err(error) if error.code() == Some(403) => Vec::new(),
        listed => listed.context("cannot list the nodes")?.items,
    };
    let mut architectures: Vec<_> = nodes
        .iter()
        .filter_map(|node| node.metadata.labels.as_ref()?.get(ARCHITECTURE_LABEL))
        .collect();
    architectures.sort();
    architectures.dedup();
    let images = tree::images(repository, root).await?;
    if architectures.is_empty() || images.is_empty() {
        if images.len() > 1 {
            kubectl::report!(
                "note: the platforms of the nodes are unknown, so all are copied; select some with --platform"
            );
        }
        return Ok(Vec::new());
    }
    let platforms = architectures
        .into_iter()
        .map(|architecture| Platform::linux(architecture));
    let (common, missing): (Vec<_>, Vec<_>) =
        platforms.partition(|platform| images.iter().any(|(found, _)| found == platform));
    let available = tree::platform_list(&images);
    ensure!(
        !common.is_empty(),
        "no node has one of its platforms ({available}); to copy it anyway, set --platform"
    );
    for platform in missing {
        kubectl::report!("warning: the image is not available for the nodes with {platform}");
    }
    Ok(common)
}
