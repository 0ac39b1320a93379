//! `orlop image export`: writes the file system of a container to a tar file.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;
use kubectl::client_config::CliSession;

use super::container::Container;
use crate::archive::write::Destination;
use crate::progress::Progress;

/// Write the file system of a container to a tar file, without its volumes
#[derive(Args, Debug)]
pub struct ExportArgs {
    /// Name of the pod, or TYPE/NAME for a pod of a workload
    pod: String,
    /// Container of the pod. Default: its default container, or else the first
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// File to write. Default: stdout
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
}

/// Runs `orlop image export`.
pub async fn run(arguments: &ExportArgs, session: &CliSession) -> Result<()> {
    let container =
        Container::find(session, &arguments.pod, arguments.container.as_deref()).await?;
    let export = async {
        let chunks = container.read("export").await?;
        let mut destination = Destination::open(arguments.output.as_deref()).await?;
        destination
            .write_chunks(
                chunks,
                &Progress::new(arguments.quiet).bar("Exporting", None),
            )
            .await?;
        destination.finish().await
    };
    export
        .await
        .with_context(|| format!("cannot export the container {}", container.path))
}
