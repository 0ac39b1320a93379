//! `compose build` and `pull`: get the images that the next `up` deploys, and change no service.

use anyhow::Result;
use clap::Args;
use compose_core::{Change, Selected};
use futures::future::try_join_all;
use image_commands::build::{BuildFlags, ProgressMode};
use kubectl::client_config::GlobalArgs;

use crate::draft::{Deployment, Images};
use crate::flags::{Pull, RolloutArgs};
use crate::output::progress;
use crate::project::ProjectArgs;
use crate::watch::Watcher;
use crate::{access, from_compose, revision};

/// Resolve the tags of the services' images again. The next `up` deploys these digests
#[derive(Args, Debug)]
pub struct PullArgs {
    /// Services. Default: all
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Print only warnings and errors
    #[arg(short, long)]
    quiet: bool,
}

/// Build the images of the services, if their files have changed. The next `up` deploys them
#[derive(Args, Debug)]
pub struct BuildArgs {
    /// Flags that `pull` has too.
    #[command(flatten)]
    pub common: PullArgs,
    /// Resolve the tags of base images again
    #[arg(long)]
    pull: bool,
    /// Run all steps, also if nothing has changed
    #[arg(long)]
    no_cache: bool,
    #[command(flatten)]
    flags: BuildFlags,
    /// Ask for no confirmation of files from outside the project
    #[arg(short, long)]
    yes: bool,
}

/// Runs `compose pull`, or with `build` the builds instead.
pub async fn run(
    arguments: &PullArgs,
    build: Option<&BuildArgs>,
    project: &ProjectArgs,
    connection: &GlobalArgs,
) -> Result<()> {
    let mut flags = RolloutArgs::defaults()?;
    flags.pull = build.is_none_or(|build| build.pull).then_some(Pull::Always);
    flags.no_cache = build.is_some_and(|build| build.no_cache);
    flags.builds = build.map(|build| build.flags.clone()).unwrap_or_default();
    flags.consent.yes = build.is_some_and(|build| build.yes);
    if arguments.quiet {
        flags.progress = ProgressMode::Quiet;
    }

    let files = ProjectArgs {
        enabled: arguments.services.clone(),
        ..project.clone()
    }
    .options(None)?;
    let watcher = Watcher::disabled().with_named(project.named_files());
    let (session, name) = project.open(connection).await?;
    let mut deployment = Deployment::open(&session, name, &flags, &watcher).await?;
    let loaded = from_compose::compose_project(&mut deployment, &files).await?;
    let mut record = deployment.record.clone();

    let options = deployment.options()?;
    let mut required =
        compose_core::requirements(&loaded, &options).map_err(from_compose::refusal)?;
    Selected::new(&loaded, &arguments.services, false).restrict(&loaded, &mut required);
    required.builds.retain(|_| build.is_some());
    required.images.retain(|_, _| build.is_none());

    // The first question is about the files with variables, which can be part of the URL of a
    // context.
    if build.is_some() {
        access::confirm(&mut deployment, &[]).await?;
    }
    let builds = required
        .builds
        .iter()
        .map(|wanted| from_compose::build(&deployment, &loaded, wanted));
    let builds = try_join_all(builds).await?;
    if build.is_some() {
        access::confirm(&mut deployment, &[]).await?;
    }
    let images = Images::find(&deployment, builds, &required.images).await?;
    let stored = images.store(&mut deployment).await?;
    for image in stored.values() {
        progress(&flags, &image.reference);
    }

    // A deployment finds a build by its tag. Without an App, it resolves the other images anyway.
    if build.is_none() && deployment.state.app.is_some() {
        record.pulled.extend(
            stored
                .into_iter()
                .map(|(reference, image)| (reference, image.reference)),
        );
        deployment.record = record;
        revision::write(&deployment, &Change::None, &[]).await?;
    }
    Ok(())
}
