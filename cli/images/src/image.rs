//! `orlop image`: registration of its subcommands. Each has a file in `image/`.

mod commit;
mod container;
mod export;
mod history;
mod import;
mod inspect;
mod load;
mod ls;
mod new_image;
pub(crate) mod objects;
mod prune;
mod pull;
mod push;
mod rm;
mod save;
mod tag;
#[cfg(test)]
mod tests;

use clap::Subcommand;
use futures::future::{FutureExt as _, LocalBoxFuture};
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::Result;

pub use self::load::LoadArgs;
use crate::error::until_signal;
use crate::output::{OutputArgs, Report};

type Task<'a> = LocalBoxFuture<'a, anyhow::Result<()>>;

/// Subcommands of `orlop image`, except `load`, to which the binary adds flags.
#[derive(Subcommand, Debug)]
#[allow(
    missing_docs,
    reason = "the description of a command belongs to its arguments"
)]
pub enum ImageCommand {
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    Inspect(inspect::InspectArgs),
    History(history::HistoryArgs),
    Tag(tag::TagArgs),
    #[command(visible_alias = "remove")]
    Rm(rm::RmArgs),
    Prune(prune::PruneArgs),
    Pull(pull::PullArgs),
    Push(push::PushArgs),
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    Commit(commit::CommitArgs),
    Save(save::SaveArgs),
}

/// Runs a subcommand of `orlop image`.
pub fn run<'a>(command: &'a ImageCommand, connection: &'a GlobalArgs) -> RunningCommand<'a> {
    Box::pin(async move {
        let session = CliSession::open(connection, "orlop").await?;
        let mut report = Report::default();
        let (output, task) = command.prepare(&session, &mut report);
        let result = until_signal(task).await;
        print_report(report, output, result)
    })
}

/// Runs `orlop image load`.
pub fn load<'a>(arguments: &'a LoadArgs, connection: &'a GlobalArgs) -> RunningCommand<'a> {
    Box::pin(async move {
        let session = CliSession::open(connection, "orlop").await?;
        let mut report = Report::default();
        let result = until_signal(load::run(arguments, &session, &mut report)).await;
        print_report(report, arguments.output, result)
    })
}

fn print_report(report: Report, output: OutputArgs, result: Result<()>) -> Result<()> {
    // An error must not look like an empty list.
    if result.is_err() && report.items.is_empty() {
        return result;
    }
    result.and(output.print(&report.items.into(), &report.lines))
}

// === impl ImageCommand ===

impl ImageCommand {
    /// Returns the format of the result, and the task that adds the result to `report`.
    fn prepare<'a>(
        &'a self,
        session: &'a CliSession,
        report: &'a mut Report,
    ) -> (OutputArgs, Task<'a>) {
        match self {
            Self::Ls(args) => (args.output, ls::run(args, session, report).boxed_local()),
            Self::Inspect(args) => (
                args.output,
                inspect::run(args, session, report).boxed_local(),
            ),
            Self::History(args) => (
                args.output,
                history::run(args, session, report).boxed_local(),
            ),
            Self::Tag(args) => (args.output, tag::run(args, session, report).boxed_local()),
            Self::Rm(args) => (args.output, rm::run(args, session, report).boxed_local()),
            Self::Prune(args) => (args.output, prune::run(args, session, report).boxed_local()),
            Self::Pull(args) => (args.output, pull::run(args, session, report).boxed_local()),
            Self::Push(args) => (args.output, push::run(args, session, report).boxed_local()),
            Self::Import(args) => (
                args.output,
                import::run(args, session, report).boxed_local(),
            ),
            Self::Export(args) => (
                OutputArgs::default(),
                export::run(args, session).boxed_local(),
            ),
            Self::Commit(args) => (
                args.output,
                commit::run(args, session, report).boxed_local(),
            ),
            Self::Save(args) => (
                OutputArgs::default(),
                save::run(args, session).boxed_local(),
            ),
        }
    }
}
