//! `version`: prints the versions of client and server.

use std::sync::OnceLock;

use api::component::platform;
use clap::Args;
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Result, message};
use super::printers::{print_line, write_json};
use super::yaml;

/// How this program was built. Set by the binary: if a library knew the commit, each commit would rebuild it.
pub static BUILD: OnceLock<Build> = OnceLock::new();

/// Facts about the build of a binary.
#[derive(Clone, Copy, Debug)]
pub struct Build {
    /// Name of Cargo's profile, such as `dev` or `release`.
    pub profile: &'static str,
    /// Whether the code is optimised.
    pub is_optimised: bool,
    /// Hash of the Git commit; `unknown` if the sources were not a checkout.
    pub commit: &'static str,
}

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
    // Like kubectl, print the version of the client also if there is no server, and then fail.
    let (server, result) = if arguments.client {
        (None, Ok(()))
    } else {
        match server_version(&arguments.connection).await {
            Ok(server) => (Some(server), Ok(())),
            Err(error) => (None, Err(error)),
        }
    };
    let Build {
        profile,
        is_optimised,
        commit,
    } = BUILD.get().copied().unwrap_or(Build {
        profile: "unknown",
        is_optimised: true,
        commit: "unknown",
    });
    let platform = platform::of_build();
    let client = json!({"gitVersion": client_version, "gitCommit": commit, "platform": platform, "profile": profile});
    let mut versions = json!({"clientVersion": client});
    if let Some(server) = &server {
        versions["serverVersion"] = server.clone();
    }
    let printed = match arguments.output.as_deref() {
        Some("json") => write_json(&versions, &mut std::io::stdout().lock()),
        Some("yaml") => print_line(yaml::to_string(&versions).trim_end()),
        Some(_) => message("--output must be 'yaml' or 'json'"),
        None => {
            print_line(&format!("Client Version: {client_version}"))?;
            let speed = if is_optimised { "" } else { " (not optimised)" };
            print_line(&format!(
                "Client Build: profile {profile}{speed}, commit {commit}, {platform}"
            ))?;
            match &server {
                Some(server) => print_line(&format!(
                    "Server Version: {}",
                    text_at(server, "/gitVersion")
                )),
                None => Ok(()),
            }
        }
    };
    printed.and(result)
}

async fn server_version(connection: &GlobalArgs) -> Result<Value> {
    CliSession::open(connection, "kubectl")
        .await?
        .get_path("/version")
        .await
}
