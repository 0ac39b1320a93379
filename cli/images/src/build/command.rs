//! `orlop build`: its flags, and its result on stdout.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use build_protocol::PodOptions;
use builder_core::BuildOptions;
use clap::Args;
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::help::examples;
use serde_json::json;

use super::flags::{self, Environment};
use super::{BuildFlags, BuildRequest, BuiltImage, Contexts, ProgressMode};
use crate::error::{command_error, until_signal};
use crate::output::OutputArgs;

const EXAMPLES: &[(&str, &str)] = &[
    (
        "Build the Dockerfile in this directory as cluster.local/NAMESPACE/shop:v1",
        "orlop build -t shop:v1 .",
    ),
    (
        "Give a token to `RUN --mount=type=secret,id=npm`",
        "orlop build --secret id=npm,env=NPM_TOKEN .",
    ),
    (
        "Build the directory web of a branch",
        "orlop build -t web https://example.com/shop.git#main:web",
    ),
];
/// Build argument that is taken from the environment without a flag.
const EPOCH: &str = "SOURCE_DATE_EPOCH";

/// Build a Dockerfile on a node, and store the image in the cluster
///
/// The build argument SOURCE_DATE_EPOCH is taken from the environment.
#[derive(Args, Debug)]
#[command(after_help = examples(EXAMPLES), mut_arg("memory", |arg| arg.short('m')))]
pub struct BuildArgs {
    /// Directory with the files that COPY and ADD read (the context), or a Git repository as URL[#REF[:DIRECTORY]]
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Name of the image in the namespace, as NAME or NAME:TAG; can be repeated. Default: the name of the directory
    #[arg(short, long = "tag", value_name = "NAME")]
    tags: Vec<String>,
    /// Dockerfile, or - for stdin. Default: PATH/Dockerfile
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Stage to build. Default: the last one
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Label of the image; can be repeated
    #[arg(long = "label", value_name = "NAME=VALUE")]
    labels: Vec<String>,
    /// Run all steps, also those that are in the cache
    #[arg(long)]
    no_cache: bool,
    /// Get base images from their registries, also if the namespace or the cache has one of that name
    #[arg(long)]
    pull: bool,
    /// Files that replace a stage or an image, as NAME=DIRECTORY, NAME=URL of a Git repository, or
    /// NAME=docker-image://IMAGE; can be repeated
    #[arg(long = "build-context", value_name = "CONTEXT")]
    build_contexts: Vec<String>,
    /// How to show the progress
    #[arg(
        long,
        value_name = "MODE",
        default_value = "auto",
        env = "BUILDKIT_PROGRESS"
    )]
    progress: ProgressMode,
    /// Show no progress, and print only the name of the image with its digest
    #[arg(short, long)]
    quiet: bool,
    /// File to write the digest of the image to
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    #[command(flatten)]
    shared: BuildFlags,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop build`.
pub fn run(arguments: &BuildArgs) -> RunningCommand<'_> {
    Box::pin(build_and_print(arguments))
}

async fn build_and_print(arguments: &BuildArgs) -> kubectl::error::Result<()> {
    let request = until_signal(arguments.request(&|name| std::env::var_os(name))).await?;
    request.check().map_err(command_error)?;
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let image = until_signal(arguments.build(&session, &request)).await?;
    let json = json!({"names": image.names, "digest": image.digest, "sentBytes": image.sent_bytes});
    arguments.output.print(&json, &arguments.lines(&image))
}

// === impl BuildArgs ===

impl BuildArgs {
    /// Checks out the Git repositories, and reads the Dockerfile and the secrets.
    pub(super) async fn request(&self, environment: Environment<'_>) -> Result<BuildRequest> {
        let mut options = BuildOptions {
            build_args: flags::build_args(&[EPOCH.to_owned()], environment)?,
            target: self.target.clone(),
            labels: self
                .labels
                .iter()
                .map(|flag| flags::label(flag))
                .collect::<Result<_>>()?,
            ..BuildOptions::default()
        };

        let mut contexts = Contexts::default();
        let context = contexts.open(&self.path).await?;
        for flag in &self.build_contexts {
            let (name, location) = flags::named_context(flag)?;
            if let Some(image) = location.strip_prefix("docker-image://") {
                options
                    .named_contexts
                    .insert(name.to_owned(), image.to_owned());
            } else {
                let directory = contexts.open(Path::new(location)).await?;
                contexts.named.insert(name.to_owned(), directory);
            }
        }

        // With a Git repository, -f names one of its files.
        let is_in_context =
            |file: &&PathBuf| contexts.is_checkout(&context) && file.as_os_str() != "-";
        let in_context = self
            .file
            .as_ref()
            .filter(is_in_context)
            .map(|file| context.join(file));
        let mut request = BuildRequest {
            dockerfile: contexts
                .read_dockerfile(&context, in_context.as_deref().or(self.file.as_deref()))?,
            context,
            contexts,
            tags: self.tags.clone(),
            options,
            secrets: BTreeMap::new(),
            no_cache: self.no_cache,
            pull: self.pull,
            pod: PodOptions::default(),
        };
        self.shared.apply(&mut request, environment)?;

        if request.tags.is_empty() {
            request.tags = vec![flags::default_tag(
                &request.context,
                &request.outline().base_images,
            )?];
        }
        Ok(request)
    }

    /// Builds the image, and writes `--iidfile`.
    pub(super) async fn build(
        &self,
        session: &CliSession,
        request: &BuildRequest,
    ) -> Result<BuiltImage> {
        let failed = |path: &PathBuf| format!("cannot write {}", path.display());
        // After a failure, the file must not name an earlier image.
        if let Some(path) = self.iidfile.as_ref().filter(|path| path.is_file()) {
            std::fs::write(path, "").with_context(|| failed(path))?;
        }
        let mode = if self.quiet {
            ProgressMode::Quiet
        } else {
            self.progress
        };
        let image = super::build(&session.client, &session.namespace, request, mode).await?;
        if let Some(path) = &self.iidfile {
            std::fs::write(path, image.digest.as_str()).with_context(|| failed(path))?;
        }
        Ok(image)
    }

    /// Returns the names by which pods use the image.
    pub(super) fn lines(&self, image: &BuiltImage) -> Vec<String> {
        if self.quiet {
            return image
                .names
                .iter()
                .take(1)
                .map(|name| format!("{name}@{}", image.digest))
                .collect();
        }
        image.names.clone()
    }
}
