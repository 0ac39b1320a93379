//! `orlop image import`: makes an image of a root file system.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kubectl::client_config::CliSession;
use oci::Platform;
use serde_json::json;

use super::new_image::{NewImage, apply_changes};
use crate::archive::{read, spool};
use crate::copy::copy_into_cluster;
use crate::names;
use crate::output::{OutputArgs, Report};
use crate::progress::Progress;

/// Make an image of a root file system in a tar file
#[derive(Args, Debug)]
pub struct ImportArgs {
    /// Tar file, optionally compressed with gzip or zstd, or - for stdin
    file: PathBuf,
    /// Name for the image
    name: String,
    /// Dockerfile instruction to apply, such as 'CMD ["/app"]'; can be repeated
    #[arg(short, long = "change", value_name = "INSTRUCTION")]
    changes: Vec<String>,
    /// Comment in the history of the image
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Platform of the programs in the file. Default: Linux on this host's architecture
    #[arg(long, value_name = "PLATFORM")]
    platform: Option<Platform>,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image import`.
pub async fn run(arguments: &ImportArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let name = names::target(&arguments.name, &session.namespace)?;
    let path = arguments.file.clone();
    ensure!(
        !path.to_string_lossy().contains("://"),
        "a URL is not supported; download it to stdin, and import -"
    );
    let platform = arguments.platform.clone().unwrap_or_else(Platform::host);
    let mut config =
        json!({"os": platform.os, "architecture": platform.architecture, "config": {}});
    if !platform.variant.is_empty() {
        config["variant"] = platform.variant.into();
    }
    apply_changes(&mut config, &arguments.changes)?;
    let created_by = "orlop image import".to_owned();
    let image = NewImage {
        config,
        layers: Vec::new(),
        created_by,
        comment: arguments.message.clone(),
    };
    let progress = Progress::new(arguments.quiet);
    let import = async {
        let bar = progress.bar("Reading", None);
        let open = move || {
            let tar = spool::open(&path, &bar)?;
            ensure!(tar.size() > 0, "it is empty");
            ensure!(
                !read::has_images(&tar)?,
                "it is an archive of images, not a root file system; use `orlop image load`"
            );
            Ok(tar)
        };
        let tar = tokio::task::spawn_blocking(open).await??;
        let (root, blobs) = image.finish(tar, &progress).await?;
        copy_into_cluster(&blobs, root, &session.client, &name, &progress, report).await
    };
    import
        .await
        .with_context(|| format!("cannot import {}", arguments.file.display()))
}
