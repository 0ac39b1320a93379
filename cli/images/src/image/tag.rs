//! `orlop image tag`: gives an image another name.

use anyhow::{Context as _, Result};
use clap::Args;
use kubectl::client_config::CliSession;

use super::objects::NamedImage;
use crate::copy::copy_into_cluster;
use crate::names;
use crate::output::{OutputArgs, Report};
use crate::progress::Progress;

/// Give an image another name, also in another namespace
#[derive(Args, Debug)]
pub struct TagArgs {
    /// Name of the image: NAME[:TAG] in the namespace, or cluster.local/NAMESPACE/NAME[:TAG]
    source: String,
    /// Additional name, in the same form
    target: String,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image tag`.
pub async fn run(arguments: &TagArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let target = names::target(&arguments.target, &session.namespace)?;
    let NamedImage {
        name,
        repository,
        root,
    } = NamedImage::read(session, &arguments.source).await?;
    // Within a namespace, no content is copied.
    let progress = Progress::new(name.namespace == target.namespace);
    let copied = copy_into_cluster(
        &repository,
        root,
        &session.client,
        &target,
        &progress,
        report,
    )
    .await;
    copied.with_context(|| format!("cannot tag {name}"))
}
