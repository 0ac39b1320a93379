//! Administration of an Orlop cluster: commands that kubectl does not have.
//!
//! To add a command, copy the file of a similar one and register it in [`AdminCommand`].

mod backup;
mod completion;
mod key;
mod kubeconfig;
mod member;
mod status;
pub mod token;
mod volume;

use kubectl::client_config::CliSession;
use kubectl::error::Error;

kubectl::commands! {
    /// Administration commands, in the order of `orlop --help`.
    AdminCommand {
        Status(status::StatusArgs) => status::run,
        Token(token::TokenArgs) => token::run,
        Member(member::MemberArgs) => member::run,
        Backup(backup::BackupArgs) => backup::run,
        Volume(volume::VolumeArgs) => volume::run,
        Key(key::KeyArgs) => key::run,
        Kubeconfig(kubeconfig::KubeconfigArgs) => kubeconfig::run,
        Completion(completion::CompletionArgs) => completion::run,
    }
}

/// Converts an error of a local operation, such as reading a file, with its causes.
fn local_error(error: impl Into<anyhow::Error>) -> Error {
    Error::Message(format!("{:#}", error.into()))
}

/// Runs a command that blocks on another thread, while this one drives its connections.
async fn blocking<A: Clone + Send + 'static>(
    arguments: &A,
    command: impl FnOnce(A) -> anyhow::Result<()> + Send + 'static,
) -> Result<(), Error> {
    let arguments = arguments.clone();
    tokio::task::spawn_blocking(move || command(arguments)).await.map_err(local_error)?.map_err(local_error)
}

/// Returns the cluster of a session, for work on its volumes.
fn cluster_of(session: &CliSession) -> ::backup::Cluster {
    ::backup::Cluster::new(session.client.clone(), |line| eprintln!("{line}"))
}
