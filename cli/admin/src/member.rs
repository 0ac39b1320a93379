//! `orlop member`: manages the control plane servers (Raft members) of a cluster.

use admin_types::{MEMBERS, MemberInfo};
use clap::{Args, Subcommand};
use client::Client;
use http::Method;
use serde_json::{Value, json};

use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result};
use kubectl::printers::write_json;

/// Subcommands of `orlop member` that need no data directory.
#[derive(Subcommand, Debug)]
pub enum MemberCommand {
    /// List the servers
    List(MemberListArgs),
    /// Remove a server from the cluster permanently
    Remove(MemberIdArgs),
    /// Promote a learner to voter now instead of automatically. It must have caught up
    Promote(MemberIdArgs),
    /// Make a server the Raft leader
    TransferLeader(MemberIdArgs),
}

/// Arguments of `orlop member list`.
#[derive(Args, Debug)]
pub struct MemberListArgs {
    /// Output format: json
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Arguments that select a server.
#[derive(Args, Debug)]
pub struct MemberIdArgs {
    /// Name or ID of the server
    member: String,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop member`.
pub fn run(command: &MemberCommand) -> RunningCommand<'_> {
    Box::pin(async move {
        match command {
            MemberCommand::List(arguments) => list(arguments).await,
            MemberCommand::Remove(member) => {
                let done = "removed; before you delete its data directory, move the local volumes of its node";
                change(member, Method::DELETE, "", done).await
            }
            MemberCommand::Promote(member) => {
                change(member, Method::POST, "/promote", "is now a voter").await
            }
            MemberCommand::TransferLeader(member) => {
                change(
                    member,
                    Method::POST,
                    "/transfer-leader",
                    "is now the leader",
                )
                .await
            }
        }
    })
}

async fn members(session: &CliSession) -> Result<Vec<MemberInfo>> {
    session
        .client
        .get_path(MEMBERS)
        .await
        .map_err(|error| session.connection_error(error.into()))
}

async fn list(arguments: &MemberListArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let members = members(&session).await?;
    if arguments.output.is_some() {
        return write_json(&json!(members), &mut std::io::stdout().lock());
    }
    let mut text = "ID\tNAME\tROLE\tLEADER\tADDRESS\tAPPLIED\n".to_owned();
    for member in members {
        let applied = member
            .applied_index
            .map_or("<unreachable>".to_owned(), |index| index.to_string());
        let leader = if member.leader { "yes" } else { "" };
        text.push_str(&format!(
            "{}\t{}\t{}\t{leader}\t{}\t{applied}\n",
            member.id, member.name, member.role, member.address
        ));
    }
    crate::print_table(&text)
}

/// Sends a request about one member. `done` is the end of the message after success.
async fn change(arguments: &MemberIdArgs, method: Method, action: &str, done: &str) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let members = members(&session).await?;
    let matching: Vec<&MemberInfo> = members
        .iter()
        .filter(|member| {
            member.name == arguments.member || member.id.to_string() == arguments.member
        })
        .collect();
    let [member] = matching[..] else {
        let problem = if matching.is_empty() {
            "there is no server"
        } else {
            "several servers are named"
        };
        return Err(Error::Message(format!(
            "{problem} {:?}; see `orlop member list`",
            arguments.member
        )));
    };
    let path = format!("{MEMBERS}/{}{action}", member.id);
    let request = Client::new_request_with_body(method, &path, "application/json", "")?;
    let _: Value = session.client.request(request).await?;
    kubectl::report!("server {} (id {}) {done}", member.name, member.id);
    Ok(())
}
