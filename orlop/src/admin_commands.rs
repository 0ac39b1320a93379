//! Registration of the commands that administer a cluster.

use clap::{Args, Subcommand};
use kubectl::error::Result;

use crate::completion;

kubectl::commands! {
    /// Administration commands, in the order of `orlop --help`.
    AdminCommand {
        Status(admin::status::StatusArgs) => admin::status::run,
        Ui(web::UiArgs) => web::run,
        Why(admin::why::WhyArgs) => admin::why::run,
        Plan(admin::plan::PlanArgs) => admin::plan::run,
        Alerts(admin::alerts::AlertsArgs) => admin::alerts::run,
        Node(admin::node::NodeArgs) => admin::node::run,
        Login(admin::login::LoginArgs) => admin::login::run,
        Token(admin::token::TokenArgs) => admin::token::run,
        Member(MemberArgs) => member,
        Upgrade(admin::upgrade::UpgradeArgs) => admin::upgrade::run,
        Backup(BackupArgs) => backup,
        Volume(admin::volume::VolumeArgs) => admin::volume::run,
        Key(admin::key::KeyArgs) => admin::key::run,
        #[cfg(runs_clusters)]
        Kubeconfig(server::kubeconfig::KubeconfigArgs) => server::kubeconfig::run,
        Completion(completion::CompletionArgs) => completion::run,
    }
}

/// Manage the control plane servers (Raft members)
#[derive(Args, Debug)]
pub struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
}

#[derive(Subcommand, Debug)]
enum MemberCommand {
    #[command(flatten)]
    Client(Box<admin::member::MemberCommand>),
    #[cfg(runs_clusters)]
    Recover(server::restore::commands::MemberRecoverArgs),
}

/// Enable, create, inspect and restore cluster backups
#[derive(Args, Debug)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Subcommand, Debug)]
enum BackupCommand {
    #[command(flatten)]
    Client(Box<admin::backup::BackupCommand>),
    #[cfg(runs_clusters)]
    Restore(Box<server::restore::commands::BackupRestoreArgs>),
}

async fn member(arguments: &MemberArgs) -> Result<()> {
    match &arguments.command {
        MemberCommand::Client(command) => admin::member::run(command).await,
        #[cfg(runs_clusters)]
        MemberCommand::Recover(arguments) => server::restore::commands::recover(arguments),
    }
}

async fn backup(arguments: &BackupArgs) -> Result<()> {
    match &arguments.command {
        BackupCommand::Client(command) => admin::backup::run(command).await,
        #[cfg(runs_clusters)]
        BackupCommand::Restore(arguments) => server::restore::commands::restore(arguments).await,
    }
}
