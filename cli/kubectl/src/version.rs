//! `version`: prints the versions of client and server.

use clap::Args;
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Result, message};
use super::printers::{print_line, write_json};
use super::yaml;

/// Print the versions of client and server
#[derive(Args, Debug)]
pub struct VersionArgs {
    /// Print only the client version
    #[arg(long)]
    client: bool,
    /// Output format: yaml or json
    #[arg(short, long)]
    output: Option<String>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `version`.
pub async fn run(arguments: &VersionArgs) -> Result<()> {
    let client_version = concat!("v", env!("CARGO_PKG_VERSION"));
    let server: Option<Value> = if arguments.client {
        None
    } else {
        let session = CliSession::open(&arguments.connection, "kubectl").await?;
        let response = session.client.get_path("/version").await;
        Some(response.map_err(|error| session.connection_error(error.into()))?)
    };
    let mut versions = json!({"clientVersion": {"gitVersion": client_version}});
    if let Some(server) = &server {
        versions["serverVersion"] = server.clone();
    }
    match arguments.output.as_deref() {
        Some("json") => write_json(&versions, &mut std::io::stdout().lock()),
        Some("yaml") => print_line(yaml::to_string(&versions).trim_end()),
        Some(_) => message("--output must be 'yaml' or 'json'"),
        None => {
            print_line(&format!("Client Version: {client_version}"))?;
            match &server {
                Some(server) => print_line(&format!("Server Version: {}", text_at(server, "/gitVersion"))),
                None => Ok(()),
            }
        }
    }
}
