//! `orlop image load`: pushes the images of archives into a namespace.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kubectl::client_config::CliSession;
use oci::{ImageName, Platform};

use crate::archive::read::{self, Archive, ArchivedImage};
use crate::archive::spool;
use crate::copy::copy_into_cluster;
use crate::output::{OutputArgs, Report};
use crate::progress::Progress;
use crate::{names, tree};

/// Arguments of `orlop image load`.
#[derive(Args, Debug)]
pub struct LoadArgs {
    /// Archives: tar files, optionally compressed with gzip or zstd. Default: stdin
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Archive to read, like FILE
    #[arg(short, long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Name for the only image of the archive. Default: its names in the archive, without their registry
    #[arg(short, long, value_name = "NAME")]
    tag: Option<String>,
    /// Platforms to load, separated by commas. Default: all
    #[arg(long, value_name = "PLATFORM", value_delimiter = ',')]
    platform: Vec<Platform>,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image load`.
pub async fn run(arguments: &LoadArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let tag = arguments
        .tag
        .as_deref()
        .map(|tag| names::target(tag, &session.namespace))
        .transpose()?;
    let files = arguments.files();
    let progress = Progress::new(arguments.quiet);
    ensure!(
        tag.is_none() || files.len() == 1,
        "--tag names one image, but there are several archives"
    );
    for path in files {
        let label = if path.as_os_str() == "-" {
            "stdin".to_owned()
        } else {
            path.display().to_string()
        };
        let bar = progress.bar(&format!("{label}: Reading"), None);
        let load = async {
            let read = move || read::read(spool::open(&path, &bar)?, &bar);
            let Archive { images, blobs } = tokio::task::spawn_blocking(read).await??;
            for (name, image) in assign_names(&images, tag.as_ref(), &session.namespace)? {
                let root = tree::select(&blobs, image.root.clone(), &arguments.platform).await?;
                copy_into_cluster(&blobs, root, &session.client, &name, &progress, report).await?;
            }
            anyhow::Ok(())
        };
        load.await.with_context(|| format!("cannot load {label}"))?;
    }
    Ok(())
}

/// Returns the names that the images get in the namespace.
fn assign_names<'a>(
    images: &'a [ArchivedImage],
    tag: Option<&ImageName>,
    namespace: &str,
) -> Result<BTreeMap<ImageName, &'a ArchivedImage>> {
    let mut named = BTreeMap::new();
    for image in images {
        let digest = &image.root.descriptor.digest;
        let names = match tag {
            Some(tag) => vec![tag.clone()],
            None => image
                .names
                .iter()
                .map(|name| names::adopted(name, namespace))
                .collect::<Result<_>>()?,
        };
        ensure!(
            !names.is_empty() && names.iter().all(|name| name.tag.is_some()),
            "the image {} has no name with a tag in the archive; name it with --tag",
            digest.short()
        );
        for name in names {
            let other = named.insert(name.clone(), image);
            ensure!(
                other.is_none_or(|other| other.root.descriptor.digest == *digest),
                "several images would get the name {name}; save each in its own archive, and name it with --tag"
            );
        }
    }
    Ok(named)
}

// === impl LoadArgs ===

impl LoadArgs {
    /// Returns the archives. `-` is stdin.
    pub fn files(&self) -> Vec<PathBuf> {
        let files: Vec<PathBuf> = self.input.iter().chain(&self.files).cloned().collect();
        if files.is_empty() {
            vec![PathBuf::from("-")]
        } else {
            files
        }
    }
}
