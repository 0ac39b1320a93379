//! Registration of the commands that build and manage images.

use clap::{Args, Subcommand};
use kubectl::client_config::GlobalArgs;
use kubectl::error::Result;

kubectl::commands! {
    /// Commands for images, in the order of `orlop --help`.
    ImagesCommand {
        Build(image_commands::build::BuildArgs) => image_commands::build::run,
        Image(ImageArgs) => image,
    }
}

/// Manage the images in the cluster
#[derive(Args, Debug)]
pub struct ImageArgs {
    #[command(subcommand)]
    command: ImageCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum ImageCommand {
    #[command(flatten)]
    Client(Box<image_commands::image::ImageCommand>),
    /// Store the images of archives (`docker save` or OCI) in the cluster, and print their names
    Load(Box<ImageLoadArgs>),
    /// Allow garbage collection to remove images of `load --local` when they are unused and the disk is short
    #[cfg(runs_clusters)]
    Unpin(agent_process::image::ImageUnpinArgs),
}

#[derive(Args, Debug)]
struct ImageLoadArgs {
    #[command(flatten)]
    client: image_commands::image::LoadArgs,
    #[cfg(runs_clusters)]
    #[command(flatten)]
    host: agent_process::image::LocalLoadArgs,
}

async fn image(arguments: &ImageArgs) -> Result<()> {
    match &arguments.command {
        ImageCommand::Client(command) => {
            image_commands::image::run(command, &arguments.connection).await
        }
        ImageCommand::Load(load) => {
            #[cfg(runs_clusters)]
            if load
                .host
                .is_requested(std::env::args_os())
                .map_err(admin_commands::local_error)?
            {
                let files = load.client.files();
                return admin_commands::blocking(&load.host, move |host| {
                    agent_process::image::load(&host, &files)
                })
                .await;
            }
            image_commands::image::load(&load.client, &arguments.connection).await
        }
        #[cfg(runs_clusters)]
        ImageCommand::Unpin(unpin) => {
            admin_commands::blocking(unpin, |unpin| agent_process::image::unpin(&unpin)).await
        }
    }
}

#[cfg(test)]
#[cfg(runs_clusters)]
mod tests {
    use clap::Parser as _;

    #[test]
    fn local_load_refuses_the_flags_that_it_would_ignore() {
        let parses = |flags: &str| {
            crate::Cli::try_parse_from(format!("orlop image load {flags}").split(' ')).is_ok()
        };
        assert!(parses("--local --data-dir /d a.tar") && parses("-n shop --tag a -i a.tar"));
        for flags in [
            "--local --tag a",
            "--local -o json",
            "--local --platform arm64",
            "--local -q",
        ] {
            assert!(!parses(flags), "{flags}");
        }
    }
}
