//! `orlop deploy`: its flags.

use std::path::PathBuf;

use clap::Args;
use kubectl::RunningCommand;
use kubectl::client_config::GlobalArgs;
use kubectl::help::examples;

use crate::flags::{DockerFlags, RolloutArgs};
use crate::project::ProjectArgs;
use crate::release;
use crate::source::Selection;
use crate::source::dockerfile::ServiceArgs;

const EXAMPLES: &[(&str, &str)] = &[
    (
        "Deploy this directory, and serve it with a certificate",
        "orlop deploy --host shop.example.com",
    ),
    ("Show what would change", "orlop deploy --dry-run"),
    (
        "Move the project here from Docker on another host, with its data",
        "orlop deploy --from-docker=ssh://root@old.example.com",
    ),
    ("Deploy whenever a file is saved", "orlop deploy --watch"),
    (
        "Deploy a preview that is deleted after three days",
        "orlop deploy -n shop-pr-12 --ttl 72h",
    ),
    (
        "Deploy manifests as the App shop",
        "orlop deploy -f k8s --name shop",
    ),
];

/// Deploy a directory with a Compose file, manifests or a Dockerfile
///
/// Builds the images whose files have changed, shows the plan, rolls it out as one revision of an
/// App, and prints the URLs when they answer. A revision that fails is rolled back. The exit status
/// is 0 only if the state of --wait was reached. Data loss, another project, other files or
/// profiles than last time, files from outside the project, and access to nodes need a
/// confirmation, or --yes.
#[derive(Args, Debug)]
#[command(after_help = examples(EXAMPLES))]
pub struct DeployArgs {
    /// Directory of the application
    #[arg(value_name = "PATH", default_value = ".")]
    directory: PathBuf,
    #[command(flatten)]
    project: ProjectArgs,
    #[command(flatten)]
    service: ServiceArgs,
    #[command(flatten)]
    rollout: RolloutArgs,
    #[command(flatten)]
    docker: DockerFlags,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop deploy`.
pub fn run(arguments: &DeployArgs) -> RunningCommand<'_> {
    let DeployArgs {
        directory,
        project,
        service,
        rollout,
        docker,
        connection,
    } = arguments;
    let selection = Selection {
        project,
        directory: Some(directory),
        service,
    };
    let flags = RolloutArgs {
        docker: docker.clone(),
        ..rollout.clone()
    };
    Box::pin(async move { release::run(selection, &flags, connection).await })
}
