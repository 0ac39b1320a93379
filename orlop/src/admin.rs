//! Registration of the commands that administer a cluster.

use clap::{Args, Subcommand};
use kubectl::error::Result;

use crate::completion;

kubectl::commands! {
    /// Administration commands, in the order of `orlop --help`.
    AdminCommand {
        Status(admin_commands::status::StatusArgs) => admin_commands::status::run,
        Ui(web::UiArgs) => web::run,
        Why(admin_commands::why::WhyArgs) => admin_commands::why::run,
        Plan(admin_commands::plan::PlanArgs) => admin_commands::plan::run,
        Alerts(admin_commands::alerts::AlertsArgs) => admin_commands::alerts::run,
        Node(admin_commands::node::NodeArgs) => admin_commands::node::run,
        Login(admin_commands::login::LoginArgs) => admin_commands::login::run,
        Token(admin_commands::token::TokenArgs) => admin_commands::token::run,
        Member(MemberArgs) => member,
        Upgrade(admin_commands::upgrade::UpgradeArgs) => admin_commands::upgrade::run,
        Backup(BackupArgs) => backup,
        Volume(admin_commands::volume::VolumeArgs) => admin_commands::volume::run,
        Key(admin_commands::key::KeyArgs) => admin_commands::key::run,
        #[cfg(runs_clusters)]
        Kubeconfig(server_process::kubeconfig::KubeconfigArgs) => server_process::kubeconfig::run,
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
    Client(Box<admin_commands::member::MemberCommand>),
    #[cfg(runs_clusters)]
    Recover(server_process::restore::commands::MemberRecoverArgs),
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
    Client(Box<admin_commands::backup::BackupCommand>),
    #[cfg(runs_clusters)]
    Restore(Box<server_process::restore::commands::BackupRestoreArgs>),
}

async fn member(arguments: &MemberArgs) -> Result<()> {
    match &arguments.command {
        MemberCommand::Client(command) => admin_commands::member::run(command).await,
        #[cfg(runs_clusters)]
        MemberCommand::Recover(arguments) => server_process::restore::commands::recover(arguments),
    }
}

async fn backup(arguments: &BackupArgs) -> Result<()> {
    match &arguments.command {
        BackupCommand::Client(command) => {
            // The log has the fallbacks, such as a lock that could not be renewed.
            #[cfg(runs_clusters)]
            config::logging::start("off,backup=warn", config::logging::LogFormat::Text);
            let result = admin_commands::backup::run(command).await;
            #[cfg(runs_clusters)]
            config::logging::flush();
            result
        }
        #[cfg(runs_clusters)]
        BackupCommand::Restore(arguments) => {
            server_process::restore::commands::restore(arguments).await
        }
    }
}
