//! `orlop compose`: the commands of Docker Compose. Each is a file in `compose/`, and a line in
//! [`ComposeCommand`].

mod config;
mod convert;
mod cp;
mod deployed;
mod down;
mod exec;
mod lifecycle;
mod logs;
mod ls;
mod prepare;
mod ps;
mod run;
mod up;

use clap::{Args, Subcommand};
use compose_core::Operation;
use futures::TryFutureExt as _;
use image_commands::command_error;
use kubectl::RunningCommand;
use kubectl::client_config::GlobalArgs;

use crate::project::ProjectArgs;

/// Run a Compose project in the cluster, with the commands of Docker Compose
#[derive(Args, Debug)]
// `down -v` and `run --user` are Docker's flags, so the options with these names must precede the
// command.
#[command(mut_arg("verbosity", |flag| flag.global(false)), mut_arg("user", |flag| flag.global(false)))]
pub struct ComposeArgs {
    // As in Docker, these flags precede the command: `logs -f` and `run -p` mean something else.
    #[command(flatten)]
    project: ProjectArgs,
    #[command(subcommand)]
    command: ComposeCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Debug, Subcommand)]
enum ComposeCommand {
    Up(Box<up::UpArgs>),
    Down(down::DownArgs),
    /// Replace the pods of services, and run one-shot services again. Changes of the files are not
    /// applied
    Restart(lifecycle::LifecycleArgs),
    /// Stop services until `start`, `restart` or `up`. Their volumes are kept
    Stop(lifecycle::LifecycleArgs),
    /// Start stopped services, and run one-shot services again
    Start(lifecycle::LifecycleArgs),
    Build(prepare::BuildArgs),
    Pull(prepare::PullArgs),
    Ls(ls::LsArgs),
    Ps(ps::PsArgs),
    Logs(logs::LogsArgs),
    Exec(exec::ExecArgs),
    Run(run::RunArgs),
    Cp(cp::CpArgs),
    Config(config::ConfigArgs),
    Convert(convert::ConvertArgs),
}

/// Runs `orlop compose`.
pub fn run(arguments: &ComposeArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        let project = &arguments.project;
        let connection = &arguments.connection;
        let operate = |operation, arguments| {
            Box::pin(lifecycle::run(operation, arguments, project, connection))
                .map_err(command_error)
        };
        let get_images = |arguments, build| {
            Box::pin(prepare::run(arguments, build, project, connection)).map_err(command_error)
        };
        match &arguments.command {
            ComposeCommand::Up(arguments) => {
                Box::pin(up::run(arguments, project, connection)).await
            }
            ComposeCommand::Down(arguments) => {
                Box::pin(down::run(arguments, project, connection)).await
            }
            ComposeCommand::Restart(arguments) => operate(Operation::Restart, arguments).await,
            ComposeCommand::Stop(arguments) => operate(Operation::Stop, arguments).await,
            ComposeCommand::Start(arguments) => operate(Operation::Start, arguments).await,
            ComposeCommand::Build(build) => get_images(&build.common, Some(build)).await,
            ComposeCommand::Pull(arguments) => get_images(arguments, None).await,
            ComposeCommand::Ls(arguments) => Box::pin(ls::run(arguments, connection)).await,
            ComposeCommand::Ps(arguments) => {
                Box::pin(ps::run(arguments, project, connection)).await
            }
            ComposeCommand::Logs(arguments) => {
                Box::pin(logs::run(arguments, project, connection)).await
            }
            ComposeCommand::Exec(arguments) => {
                Box::pin(exec::run(arguments, project, connection)).await
            }
            ComposeCommand::Run(arguments) => {
                Box::pin(run::run(arguments, project, connection)).await
            }
            ComposeCommand::Cp(arguments) => {
                Box::pin(cp::run(arguments, project, connection)).await
            }
            ComposeCommand::Config(arguments) => config::run(arguments, project),
            ComposeCommand::Convert(arguments) => convert::run(arguments, project, connection),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn flags_of_docker_and_of_the_connection_are_not_confused() {
        let check = |line: &str| {
            let ComposeArgs {
                command,
                connection,
                ..
            } = parse(line);
            (
                format!("{command:?}"),
                connection.verbosity,
                connection.user,
                connection.namespace,
            )
        };
        let (down, verbosity, ..) = check("-v 6 down");
        assert!(
            down.contains("volumes: false") && verbosity == Some(6),
            "{down}"
        );
        let (down, verbosity, _, namespace) = check("down -v -n test");
        assert!(
            down.contains("volumes: true") && verbosity.is_none() && namespace.is_some(),
            "{down}"
        );
        for line in ["logs -n 5 --namespace test", "-n test logs -n 5"] {
            let (logs, _, _, namespace) = check(line);
            assert!(
                logs.contains("tail: 5") && namespace.as_deref() == Some("test"),
                "{logs}"
            );
        }
        let (run, _, user, namespace) = check("--user admin run web echo -n x");
        assert!(
            run.contains("user: None") && user.is_some() && namespace.is_none(),
            "{run}"
        );
        let (run, _, user, _) = check("run --user root web");
        assert!(
            run.contains(r#"user: Some("root")"#) && user.is_none(),
            "{run}"
        );
    }
}
