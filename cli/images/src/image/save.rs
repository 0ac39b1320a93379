//! `orlop image save`: writes images to an archive.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;
use kubectl::client_config::CliSession;
use oci::Platform;

use super::objects::NamedImage;
use crate::archive::write::{ArchiveWriter, Destination};
use crate::progress::Progress;
use crate::tree;

/// Write images to a tar archive that `docker load` and OCI tools read
#[derive(Args, Debug)]
pub struct SaveArgs {
    /// Names of the images
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// File to write. Default: stdout
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Platforms to save, separated by commas. Default: all
    #[arg(long, value_name = "PLATFORM", value_delimiter = ',')]
    platform: Vec<Platform>,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
}

/// Runs `orlop image save`.
pub async fn run(arguments: &SaveArgs, session: &CliSession) -> Result<()> {
    let mut images = Vec::new();
    for text in &arguments.names {
        let NamedImage {
            mut name,
            repository,
            root,
        } = NamedImage::read(session, text).await?;
        let root = tree::select(&repository, root, &arguments.platform)
            .await
            .with_context(|| name.to_string())?;
        name.digest = name.digest.map(|_| root.descriptor.digest.clone());
        images.push(NamedImage {
            name,
            repository,
            root,
        });
    }
    let mut archive = ArchiveWriter::new(Destination::open(arguments.output.as_deref()).await?);
    let progress = Progress::new(arguments.quiet);
    for NamedImage {
        name,
        repository,
        root,
    } in images
    {
        archive
            .add(&repository, root, &name, &progress)
            .await
            .with_context(|| format!("cannot save {name}"))?;
    }
    archive.finish().await
}
