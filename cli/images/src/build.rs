//! Builds a Dockerfile on a node of the cluster. [`run`] is `orlop build`; [`build`] is for other commands.

mod command;
mod context;
mod directories;
mod display;
mod dockerfile;
mod flags;
mod inputs;
mod session;
mod shared_flags;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use build_protocol::{Failure, PodOptions, Secret, Start};
use builder_core::{BuildOptions, DIRECTORY_PREFIX, INCOMPLETE_CONTEXT};
use client::Client;
use futures::future::LocalBoxFuture;
use oci::{Digest, ImageName, Platform};

pub use self::command::{BuildArgs, run};
pub use self::directories::Contexts;
use self::display::Display;
pub use self::display::ProgressMode;
pub use self::dockerfile::Dockerfile;
pub use self::inputs::{Outline, ScannedContext};
pub use self::shared_flags::BuildFlags;
use crate::names;

/// What to build.
#[derive(Clone, Debug, Default)]
pub struct BuildRequest {
    /// Directory whose files `COPY` and `ADD` read.
    pub context: PathBuf,
    /// Further directories, and the checkouts that contain any of them.
    pub contexts: Contexts,
    /// The Dockerfile.
    pub dockerfile: Dockerfile,
    /// Names for the image, such as `shop:v1`. At least one.
    pub tags: Vec<String>,
    /// Target stage, arguments and the like. The platform and the IDs of secrets come from `pod` and `secrets`.
    pub options: BuildOptions,
    /// Secrets by ID.
    pub secrets: BTreeMap<String, Secret>,
    /// Whether to run also the steps that are in the cache.
    pub no_cache: bool,
    /// Whether to resolve the tags of base images again.
    pub pull: bool,
    /// Settings for the pod of the build.
    pub pod: PodOptions,
}

/// Image that is stored in the cluster and tagged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuiltImage {
    /// Full names: `cluster.local/NAMESPACE/REPOSITORY:TAG`.
    pub names: Vec<String>,
    /// Digest of the manifest.
    pub digest: Digest,
    /// Number of bytes of the context that the node did not have.
    pub sent_bytes: u64,
}

/// Builds an image in a namespace, and shows the progress on stderr. Dropping the future cancels the build.
///
/// # Errors
/// If the build has failed, or the image is not known to be stored.
pub fn build<'a>(
    client: &'a Client,
    namespace: &'a str,
    request: &'a BuildRequest,
    mode: ProgressMode,
) -> LocalBoxFuture<'a, Result<BuiltImage>> {
    Box::pin(async move {
        request.names(namespace)?;
        request.check()?;
        let context = request.scan(&request.outline(), &[]).await?;
        Ok(
            build_scanned(client, namespace, request, &context, mode, None)
                .await?
                .0,
        )
    })
}

/// Like [`build`], for a context that was read before. A `label` tells the lines of this build from
/// the lines of other builds. Also returns whether the build needed files that the context lacks,
/// so that a hash of its inputs is incomplete.
///
/// # Errors
/// As [`build`].
pub fn build_scanned<'a>(
    client: &'a Client,
    namespace: &'a str,
    request: &'a BuildRequest,
    context: &'a ScannedContext,
    mode: ProgressMode,
    label: Option<&'a str>,
) -> LocalBoxFuture<'a, Result<(BuiltImage, bool)>> {
    Box::pin(async move {
        if let Some(image) = try_build(client, namespace, request, context, mode, label).await? {
            return Ok((image, false));
        }

        let whole = request.scan(&Outline::default(), &[]).await?;
        let image = try_build(client, namespace, request, &whole, mode, label).await?;
        Ok((image.context(INCOMPLETE_CONTEXT)?, true))
    })
}

/// Runs a build. Returns `None` if its base images make it read files that are not in the context.
async fn try_build(
    client: &Client,
    namespace: &str,
    request: &BuildRequest,
    context: &ScannedContext,
    mode: ProgressMode,
    label: Option<&str>,
) -> Result<Option<BuiltImage>> {
    let (namespace, tags) = request.names(namespace)?;
    let ScannedContext { files, outline } = context;
    let mut display = match label {
        Some(label) if mode != ProgressMode::Quiet => Display::labeled(label)?,
        _ => Display::new(mode)?,
    };
    display.context_started();
    display.context_read(files);

    let start = Start {
        dockerfile: request.dockerfile.text.clone(),
        dockerfile_name: request.dockerfile.name.clone(),
        tags: tags.iter().map(ToString::to_string).collect(),
        options: BuildOptions {
            directories: files.directories.clone(),
            context_paths: outline.paths.clone(),
            ..request.options_for(request.pod.platform.clone().unwrap_or_default())
        },
        secrets: request.secrets.clone(),
        no_cache: request.no_cache,
        pull: request.pull,
        pod: request.pod.clone(),
        context: files.root.clone(),
        namespace_uid: String::new(),
    };

    let connection = session::connect(client, &namespace).await?;
    match session::run(connection, start, files, &mut display).await? {
        Err(failure) if failure.message == INCOMPLETE_CONTEXT => Ok(None),
        Ok(image) => Ok(Some(image)),
        Err(Failure {
            message,
            line,
            step,
            ..
        }) => {
            display.failed(step);
            request.fail(line.map(|line| line as usize), &message)
        }
    }
}

// === impl BuildRequest ===

impl BuildRequest {
    /// Checks the Dockerfile and the options, without the cluster. Shows an excerpt on stderr if there is an error.
    ///
    /// # Errors
    /// If the Dockerfile is invalid, or uses what is not supported.
    pub fn check(&self) -> Result<()> {
        // The node sends the warnings.
        let check = |platform| {
            builder_core::check(&self.dockerfile.text, &self.options_for(platform)).map(drop)
        };
        let checked = match &self.pod.platform {
            Some(platform) => check(platform.clone()),
            // `FROM --platform` may name the architecture of the cluster, which is not known yet.
            None => check(Platform::default())
                .or_else(|error| check(Platform::linux("arm64")).map_err(|_| error)),
        };
        checked.or_else(|error| self.fail(error.line, &error.message))
    }

    /// Returns the full names of the image, and their namespace.
    fn names(&self, default_namespace: &str) -> Result<(String, Vec<ImageName>)> {
        let tags: Vec<ImageName> = self
            .tags
            .iter()
            .map(|tag| names::target(tag, default_namespace))
            .collect::<Result<_>>()?;
        let namespace = tags
            .first()
            .context("the image needs a name")?
            .namespace
            .clone();
        ensure!(
            tags.iter().all(|tag| tag.namespace == namespace),
            "all names of a build must be in one namespace"
        );
        Ok((namespace, tags))
    }

    fn options_for(&self, platform: Platform) -> BuildOptions {
        let mut options = BuildOptions {
            platform,
            secret_ids: self.secrets.keys().cloned().collect(),
            ..self.options.clone()
        };
        let directories = self
            .contexts
            .named
            .keys()
            .map(|name| (name.clone(), format!("{DIRECTORY_PREFIX}{name}")));
        options.named_contexts.extend(directories);
        options
    }

    fn fail<T>(&self, line: Option<usize>, message: &str) -> Result<T> {
        let Some(line) = line else { bail!("{message}") };
        self.dockerfile
            .excerpt(line)
            .iter()
            .for_each(|line| kubectl::report!("{line}"));
        bail!("{}:{line}: {message}", self.dockerfile.name)
    }
}
