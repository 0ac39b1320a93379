//! `orlop image push`: copies an image of the cluster to another registry.

use anyhow::{Context as _, Result, bail};
use clap::Args;
use image_repository::{RemoteArgs, Repository};
use kubectl::client_config::CliSession;
use oci::{Platform, Reference};

use super::objects::NamedImage;
use crate::copy::copy;
use crate::output::{OutputArgs, Report};
use crate::progress::Progress;
use crate::{names, tree};

/// Copy an image of the cluster to another registry, through this host and with its credentials
#[derive(Args, Debug)]
pub struct PushArgs {
    /// Name of the image in the cluster
    name: String,
    /// Name in the other registry, such as ghcr.io/team/app:v1
    destination: String,
    /// Platforms to copy, separated by commas. Default: all
    #[arg(long, value_name = "PLATFORM", value_delimiter = ',')]
    platform: Vec<Platform>,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    remote: RemoteArgs,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image push`.
pub async fn run(arguments: &PushArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let destination = names::remote(&arguments.destination)?;
    let Reference::Tag(tag) = &destination.reference() else {
        bail!("cannot push to a digest; use REPOSITORY:TAG")
    };
    let NamedImage {
        name,
        repository,
        root,
    } = NamedImage::read(session, &arguments.name).await?;
    let push = async {
        let root = tree::select(&repository, root, &arguments.platform).await?;
        let target = Repository::remote(&destination, "pull,push", &arguments.remote).await?;
        copy(
            &repository,
            root,
            &target,
            tag,
            &Progress::new(arguments.quiet),
        )
        .await
    };
    let digest = push
        .await
        .with_context(|| format!("cannot push {name} to {destination}"))?;
    report.stored(&destination, &digest);
    Ok(())
}
