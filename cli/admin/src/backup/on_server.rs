//! Runs a subcommand on a server, which has the cluster's repository. See [`admin_types::backup_command`].

use std::any::TypeId;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use admin_types::BACKUP;
use admin_types::backup_command::{ARGUMENT, KEEPALIVE_INTERVAL, Output};
use anyhow::{Context as _, ensure};
use api::url_encoding::encode;
use clap::parser::ValueSource;
use clap::{Command, FromArgMatches as _, Subcommand as _};
use client::Client;
use http::Method;
use http_body_util::BodyExt as _;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result, message};
use kubectl::printers::print_line;

use super::settings::Settings;
use super::{BackupCommand, TARGET_VARIABLE};
use crate::local_error;

/// Environment variable of a command whose stdin is a pipe that a server keeps open.
pub const PIPE_VARIABLE: &str = "ORLOP_INTERNAL_BACKUP_PIPE";
/// Time after which a server that sends nothing is given up.
const SILENCE_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(6);
const INTERRUPTED: &str = "the connection to the server was lost or has timed out, which stops the command there; repeat it";

/// Subcommand that a server may run.
pub struct ServerCommand {
    /// Its name, then flags as `--NAME` or `--NAME=VALUE`, then other arguments after `--`.
    pub arguments: Vec<String>,
    /// Whether the permission to take a backup is not enough.
    pub needs_all_permissions: bool,
}

impl ServerCommand {
    /// Parses the arguments after `orlop backup`. Leaves out the flags of the connection, except `--namespace`.
    ///
    /// # Errors
    /// When they are invalid, name a file or a repository, or the subcommand is not for servers.
    pub fn parse(words: Vec<OsString>) -> anyhow::Result<Self> {
        let cli = BackupCommand::augment_subcommands(Command::new("backup")).no_binary_name(true);
        let matches = cli.clone().try_get_matches_from(words)?;
        let command = BackupCommand::from_arg_matches(&matches)?;
        ensure!(
            command.for_server().is_some(),
            "a server does not run this command"
        );

        let (name, given) = matches.subcommand().context("the subcommand is missing")?;
        let mut arguments = vec![name.to_owned()];
        let mut positional = Vec::new();
        for argument in cli
            .find_subcommand(name)
            .into_iter()
            .flat_map(Command::get_arguments)
        {
            let id = argument.get_id().as_str();
            let is_connection = argument.is_global_set() && id != "namespace";
            if is_connection || given.value_source(id) != Some(ValueSource::CommandLine) {
                continue;
            }
            let is_path = argument.get_value_parser().type_id() == TypeId::of::<PathBuf>();
            ensure!(
                !is_path,
                "a command with a file needs --recovery-file, or --repository and --key-file"
            );

            let values = given
                .get_raw(id)
                .into_iter()
                .flatten()
                .map(|value| value.to_string_lossy().into_owned());
            match argument.get_long() {
                None => positional.extend(values),
                Some(flag) if !argument.get_action().takes_values() => {
                    arguments.push(format!("--{flag}"))
                }
                Some(flag) => arguments.extend(values.map(|value| format!("--{flag}={value}"))),
            }
        }

        arguments.extend((!positional.is_empty()).then(|| "--".to_owned()));
        arguments.extend(positional);
        Ok(Self {
            arguments,
            needs_all_permissions: !command.only_reads_or_backs_up(),
        })
    }
}

/// Returns whether a server has started this process for its stored settings.
pub(super) fn is_on_server() -> bool {
    std::env::var_os(TARGET_VARIABLE).is_some()
}

/// Ends this process if its server is killed. The user then repeats the command, and two restores must not run at once.
pub(super) fn exit_with_server() {
    if std::env::var_os(PIPE_VARIABLE).is_some() {
        std::thread::spawn(|| {
            // An error also means that the pipe is gone.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            std::process::exit(1);
        });
    }
}

/// Lets a server run the command line of this process.
pub(super) async fn forward(connection: &GlobalArgs) -> Result<()> {
    let session = CliSession::open(connection, "orlop").await?;
    let words = std::env::args_os().skip(2).collect();
    let mut arguments = ServerCommand::parse(words).map_err(local_error)?.arguments;
    // The server does not know the namespace of the user's context.
    if !session.namespace_given && session.namespace != "default" {
        arguments.insert(1, format!("--namespace={}", session.namespace));
    }
    run(&session, &arguments, None, &mut |_| {}).await
}

/// Lets a server run a subcommand, with `settings` or else with its own, and prints the output. `observe` also gets each
/// line of stderr.
pub(super) async fn run(
    session: &CliSession,
    arguments: &[String],
    settings: Option<&Settings>,
    observe: &mut dyn FnMut(&str),
) -> Result<()> {
    let print = |output: Output| match output {
        // A closed pipe must not stop the command, whose exit status would then be 0.
        Output::Stdout(line) => print_line(&line).or_else(|error| {
            if error.is_broken_pipe() {
                Ok(())
            } else {
                Err(error)
            }
        }),
        Output::Stderr(line) => {
            kubectl::report!("{line}");
            observe(&line);
            Ok(())
        }
        Output::Keepalive | Output::Exit(_) => Ok(()),
    };
    run_with(session, arguments, settings, print).await
}

/// Like [`run`], but passes the output to `handle` instead of printing it.
pub(super) async fn run_with(
    session: &CliSession,
    arguments: &[String],
    settings: Option<&Settings>,
    mut handle: impl FnMut(Output) -> Result<()>,
) -> Result<()> {
    let query = Vec::from_iter(
        arguments
            .iter()
            .map(|word| format!("{ARGUMENT}={}", encode(word))),
    )
    .join("&");
    let body = settings
        .map_or(Ok(Vec::new()), serde_json::to_vec)
        .map_err(local_error)?;
    let request = Client::new_request_with_body(
        Method::POST,
        &format!("{BACKUP}?{query}"),
        "application/json",
        body,
    )?;
    let response = session.client.stream(request).await;
    let mut body = response
        .map_err(|error| session.connection_error(error.into()))?
        .into_body();

    let mut received: Vec<u8> = Vec::new();
    while let Ok(Some(Ok(frame))) = tokio::time::timeout(SILENCE_TIMEOUT, body.frame()).await {
        if let Some(data) = frame.data_ref() {
            received.extend_from_slice(data);
        }
        while let Some(end) = received.iter().position(|byte| *byte == b'\n') {
            let line = Vec::from_iter(received.drain(..=end));
            match serde_json::from_slice::<Output>(&line).map_err(local_error)? {
                Output::Exit(Some(0)) => return Ok(()),
                Output::Exit(Some(code)) => {
                    return Err(Error::Exit(u8::try_from(code).unwrap_or(1)));
                }
                Output::Exit(None) => {
                    return message("the command was killed on the server; check its memory");
                }
                output => handle(output)?,
            }
        }
    }
    message(INTERRUPTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> anyhow::Result<ServerCommand> {
        ServerCommand::parse(line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn server_gets_no_flag_of_the_connection() {
        let line = "restore-namespace --token secret shop --skip-data a --skip-data b --dry-run -ojson --kubeconfig k -n x";
        let expected = "restore-namespace --skip-data=a --skip-data=b --dry-run --output=json --namespace=x -- shop";
        assert_eq!(parse(line).unwrap().arguments.join(" "), expected);
        assert_eq!(parse(expected).unwrap().arguments.join(" "), expected);
        assert_eq!(
            parse("delete -- --key-file=x").unwrap().arguments,
            ["delete", "--", "--key-file=x"]
        );
    }

    #[test]
    fn server_runs_nothing_with_a_file_or_another_repository() {
        for line in [
            "create /etc/passwd",
            "create /etc/passwd --key-file key",
            "list --repository /etc",
            "list --recovery-file /etc/shadow",
            "enable",
            "restore",
            "restore-cluster --recovery-file /etc/shadow root@a",
            "list --help",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn whoever_may_back_up_may_verify_the_latest_backup() {
        assert_eq!(
            parse("verify --latest").unwrap().arguments,
            ["verify", "--latest"]
        );
        assert!(!parse("verify --latest").unwrap().needs_all_permissions);
    }

    #[test]
    fn deletions_and_restores_need_all_permissions() {
        let needs_all = |line| parse(line).unwrap().needs_all_permissions;
        assert_eq!(
            ["create", "list", "inspect --backup a --describe", "verify"].map(needs_all),
            [false; 4]
        );
        assert_eq!(
            [
                "create --keep 1",
                "delete a",
                "restore-volumes --replace-nodes",
                "check --create"
            ]
            .map(needs_all),
            [true; 4]
        );
    }
}
