//! Administration of an Orlop cluster: commands that kubectl does not have.
//!
//! They are clients of the API, and build for any operating system. To add one, copy the file of a similar one and register
//! it in `orlop/src/admin.rs`.

// These macros do not escape control characters. Use `print_line` and `report!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod alerts;
pub mod backup;
pub mod backup_key;
pub mod key;
pub mod login;
mod login_records;
pub mod member;
pub mod node;
mod open_port;
pub mod plan;
pub mod plan_output;
mod restored_cluster;
mod secrets;
mod server_addresses;
pub mod status;
pub mod token;
pub mod upgrade;
pub mod volume;
pub mod why;

use std::io::Write as _;

use futures::future::BoxFuture;
use kubectl::client_config::CliSession;
use kubectl::error::Error;
use kubectl::tabwriter;

/// Converts an error of a local operation, such as reading a file, with its causes.
pub fn local_error(error: impl Into<anyhow::Error>) -> Error {
    Error::Message(format!("{:#}", error.into()))
}

/// Runs a command that blocks on another thread, while this one drives its connections.
pub async fn blocking<A: Clone + Send + 'static>(
    arguments: &A,
    command: impl FnOnce(A) -> anyhow::Result<()> + Send + 'static,
) -> Result<(), Error> {
    let arguments = arguments.clone();
    run_blocking(Box::new(move || command(arguments))).await
}

/// Takes a box, so that the runtime's task is compiled once for all commands.
fn run_blocking(
    command: Box<dyn FnOnce() -> anyhow::Result<()> + Send>,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async {
        tokio::task::spawn_blocking(command)
            .await
            .map_err(local_error)?
            .map_err(local_error)
    })
}

/// Prints lines whose cells are separated by tabs, as a table.
fn print_table(text: &str) -> Result<(), Error> {
    Ok(std::io::stdout().write_all(tabwriter::align(text, tabwriter::TABLE).as_bytes())?)
}

/// Returns the cluster of a session, for work on its volumes.
fn cluster_of(session: &CliSession) -> ::backup::Cluster {
    ::backup::Cluster::new(session.client.clone(), |line| kubectl::report!("{line}"))
}
